// Withdrawing invites, limiting them to one node, and rotating the shared key, on real meshes in this process.
import { existsSync, statSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { issueCertificate } from '../../../mesh/admission/certificate.ts'
import { type Authority, parseInvite, writeCertifiedKeyFile } from '../../../mesh/admission/index.ts'
import { createIdentity, keyAuthority, readKeyFile, writeKeyFile } from '../../../mesh/index.ts'
import { Records } from '../../../mesh/records/messages.ts'
import { signRecord, toWire } from '../../../mesh/records/record.ts'
import { failure, folder, node, type TestNode, together, until } from '../fixtures.ts'

type Test = Parameters<typeof folder>[0]

const idOf = (token: string): string => parseInvite(token, Date.now()).id
const REPLACED = /the shared key that has admitted .* has been replaced/

async function rotate(t: Test, { mesh }: TestNode): Promise<{ path: string; warnings: string[] }> {
  const result = { path: join(folder(t), 'key'), warnings: [] as string[] }
  await writeCertifiedKeyFile(result.path, async key => {
    const { certificate, warnings } = await mesh.key.rotate(key)
    result.warnings = warnings
    return certificate
  })
  return result
}

function verdict({ mesh }: TestNode, other: Authority): string {
  try {
    mesh.host.authority.verify(other.chain()!.bytes, other.identity.peer)
    return 'accepted'
  } catch (error) {
    return (error as Error).message
  }
}

t.test('every member lists an invite and refuses it once it is withdrawn, also after a restart and a revocation', async t => {
  let a = await node(t)
  const [shared, other] = [a.mesh.invite(), a.mesh.invite({ ttl: 600_000 })]
  const [b, c] = [await node(t, { invite: shared }), await node(t, { invite: shared })]
  await together(a, b, c)
  await until(() => b.mesh.invites.list().length === 2, 'the invites are known')
  const listed = b.mesh.invites.list().find(({ id }) => id === idOf(other))!
  t.match(listed, { issuer: a.mesh.peer, once: false, state: 'open', expiry: listed.issued + 600_000 })

  t.same(await b.mesh.invites.withdraw(idOf(shared)), { id: idOf(shared), warnings: [] })
  await t.rejects(node(t, { invite: shared }), { exitCode: 2, message: /the invite has been withdrawn/ })
  await t.rejects(b.mesh.invites.withdraw('0123'), { name: 'NotFoundError' })
  c.mesh.revoke(b.mesh.peer)
  await until(() => a.mesh.host.authority.revoked(b.mesh.peer) !== undefined, 'the revocation is known')
  await Promise.all([a.end(), b.end(), c.end()])
  a = await node(t, { directory: a.directory })
  await t.rejects(node(t, { invite: shared }), { message: /the invite has been withdrawn/ })
  await together(a, await node(t, { invite: other }))
  t.match((await a.mesh.invites.withdraw(other)).warnings, [/is not reachable, and accepts the invite until/])
})

t.test('an invite for one node admits exactly one of several that use it at once, and only through its issuer', async t => {
  let a = await node(t)
  const b = await node(t, { invite: a.mesh.invite() })
  await together(a, b)
  const invite = a.mesh.invite({ once: true })
  const outcomes = await Promise.allSettled([1, 2, 3].map(() => node(t, { invite, peers: b.mesh.addresses() })))
  const joined = outcomes.flatMap(outcome => (outcome.status === 'fulfilled' ? [outcome.value.mesh.peer] : []))
  t.equal(joined.length, 1)
  for (const outcome of outcomes) if (outcome.status === 'rejected') t.match(outcome.reason.message, /has been used by another node/)
  t.match(a.mesh.invites.list().at(-1), { once: true, state: 'used', usedBy: joined[0] })

  const unused = a.mesh.invite({ once: true })
  await a.end()
  await t.rejects(node(t, { invite: unused, peers: b.mesh.addresses() }), { name: 'UnreachableError' })
  a = await node(t, { directory: a.directory })
  await t.rejects(node(t, { invite }), { message: /has been used by another node/ })
  t.equal((await node(t, { invite: unused })).mesh.name, a.mesh.name)
})

t.test('after a rotation the members and their records stay, the new key admits nodes, and the old one does not', async t => {
  const first = join(folder(t), 'key')
  writeKeyFile(first)
  const departed = await node(t, { keyFile: first })
  let a = await node(t, { keyFile: first, peers: departed.mesh.addresses() })
  departed.mesh.records.put('job', 'old', Uint8Array.of(1))
  await until(() => a.mesh.records.get('job', 'old') !== undefined, 'the record has arrived')
  await departed.mesh.leave()
  let b = await node(t, { keyFile: first, peers: a.mesh.addresses() })
  await together(a, b)
  await b.mesh.records.compare(a.mesh.peer)
  await a.end()
  await until(() => b.mesh.alive().length === 1, 'the member is down')

  const { path: second, warnings } = await rotate(t, b)
  t.match(warnings, { length: 1, 0: /is not reachable, and accepts the old key/ })
  t.equal(statSync(second).mode & 0o777, 0o600)
  const c = await node(t, { keyFile: second, peers: b.mesh.addresses() })
  a = await node(t, { directory: a.directory, keyFile: first })
  await together(a, b, c)
  t.equal(c.mesh.name, b.mesh.name)
  await until(() => c.mesh.records.get('job', 'old') !== undefined, 'the new node has the record of the node that has left')
  const outsider = await node(t, { keyFile: first, peers: b.mesh.addresses() })
  await until(() => REPLACED.test(outsider.mesh.problems().join()), 'a new node with the old key is told why it is refused')
  await outsider.end()

  const { path: third } = await rotate(t, c)
  a.mesh.revoke(b.mesh.peer)
  a.mesh.revoke(c.mesh.peer)
  await Promise.all([a.end(), b.end(), c.end()])
  a = await node(t, { directory: a.directory, keyFile: first })
  t.match(a.mesh.warnings.join(), /has been replaced by mesh key rotate/)
  t.ok(a.mesh.records.get('job', 'old'))
  const withKey = (path: string) => keyAuthority(createIdentity(), readKeyFile(path))
  t.match(
    [first, second, third].map(path => verdict(a, withKey(path))),
    [REPLACED, REPLACED, /^accepted$/],
    'although the nodes that rotated are revoked'
  )
  const key = readKeyFile(second)
  t.throws(() => a.mesh.host.authority.verify(key.certificate!, key.peer), REPLACED, 'a replaced key is no node itself')
  const { mesh, expiry } = a.mesh.host.authority.chain()!.leaf
  const [root, stranger] = [readKeyFile(first), createIdentity()]
  const link = (peer: string) => ({ mesh, peer, role: 'node' as const, issued: 0, expiry, delegate: true })
  const throughKey = issueCertificate(key, issueCertificate(root, undefined, link(key.peer)), link(stranger.peer))
  t.throws(() => a.mesh.host.authority.verify(throughKey.bytes, stranger.peer), REPLACED, 'two replaced keys do not vouch for each other')
  b = await node(t, { keyFile: third, peers: a.mesh.addresses() })
  await together(a, b)
})

t.test('the records of a node with the old key are dropped and refused, even if a member passes them on', async t => {
  const old = join(folder(t), 'key')
  writeKeyFile(old)
  const a = await node(t, { keyFile: old })
  let b = await node(t, { keyFile: old, peers: a.mesh.addresses() })
  await together(a, b)
  const late = keyAuthority(createIdentity(), readKeyFile(old))
  const relay = (from: TestNode, to: TestNode, key: string, authority: Authority) => {
    const fields = { kind: 'job', key, author: authority.identity.peer, sequence: Date.now(), expiry: Date.now() + 600_000 }
    const record = signRecord({ ...fields, payload: new Uint8Array(0) }, authority)
    from.mesh.notify(to.mesh.peer, '/gradmesh/records/1.0.0', Records.encode({ records: [toWire(record)] }))
  }
  const keysOn = ({ mesh }: TestNode) => mesh.records.list('job').map(({ key }) => key)
  await b.end()
  await rotate(t, a)
  await a.end()

  b = await node(t, { directory: b.directory })
  const uninformed = await node(t, { keyFile: old, peers: b.mesh.addresses() })
  await together(b, uninformed)
  relay(uninformed, b, 'before', late)
  await until(() => keysOn(b).includes('before'), 'a member that has missed the rotation accepts the record')
  const informed = await node(t, { directory: a.directory })
  await until(() => keysOn(b).length === 0 && !b.mesh.connected().includes(uninformed.mesh.peer), 'it drops the record and the node')
  await until(
    () => b.mesh.connected().includes(informed.mesh.peer) && informed.mesh.connected().includes(b.mesh.peer),
    'they are connected'
  )
  for (const [from, to] of [
    [b, informed],
    [informed, b]
  ] as const) {
    relay(from, to, 'after', late)
    relay(from, to, `from ${from.mesh.peer}`, from.mesh.host.authority)
    await until(() => keysOn(to).includes(`from ${from.mesh.peer}`), 'the next record has arrived')
    t.notMatch(keysOn(to).join(), /before|after/)
  }
  t.notOk(b.state.kv(`records/${b.mesh.name}`).get('job\nbefore'))
})

t.test('a rotation that fails leaves no key file, and a file that exists causes no rotation', async t => {
  const a = await node(t)
  const path = join(folder(t), 'key')
  const error = await failure(writeCertifiedKeyFile(path, async () => (await a.mesh.key.rotate(a.mesh.peer)).certificate))
  t.same([error.name, existsSync(path)], ['InvalidParametersError', false])
  writeKeyFile(path)
  await t.rejects(
    writeCertifiedKeyFile(path, async key => (await a.mesh.key.rotate(key)).certificate),
    /already exists/
  )
  t.same(a.mesh.records.list('key-rotation'), [])
})
