// runs long
// Every format that the mesh stores or sends has a version. A missing version means 1, and a newer one is refused with the reason.
import { chmodSync, readdirSync, readFileSync, statSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { DatabaseSync } from 'node:sqlite'
import { decode, encode } from '@ipld/dag-cbor'
import t from 'tap'
import { CAPABILITIES, decodeCapabilities, newKey, openFirstFree, openState, parseInvite, readKeyFile } from '../../mesh/index.ts'
import { Record as Wire } from '../../mesh/records/messages.ts'
import { folder, newAuthority, node, recorder, together, until } from './fixtures.ts'

const newer = { exitCode: 2, message: /has format version 2, but this release reads up to version 1; upgrade gradmesh/ }

/** Runs one statement on the state file in `directory` and returns its first row. */
function sql(directory: string, statement: string): unknown {
  const database = new DatabaseSync(join(directory, 'state.sqlite'))
  try {
    return database.prepare(statement).get()
  } finally {
    database.close()
  }
}

t.test('a state folder without a version opens whole and gets one', async t => {
  const directory = folder(t)
  const state = openState(directory)
  state.kv('x').put('key', new Uint8Array([7]))
  state.close()
  sql(directory, 'PRAGMA user_version = 0')
  const again = openState(directory)
  t.same([...again.kv('x').get('key')!], [7])
  again.close()
  t.match(sql(directory, 'PRAGMA user_version'), { user_version: 1 })
})

t.test('a state folder gets the current version once its mesh has accepted the node, and not before', async t => {
  const a = await node(t)
  const b = await node(t, { invite: a.mesh.invite() })
  await together(a, b)
  await Promise.all([a.end(), b.end()])
  t.match(sql(a.directory, 'PRAGMA user_version'), { user_version: 2 })
  sql(b.directory, 'PRAGMA user_version = 1')
  await (await node(t, { directory: b.directory })).end()
  t.match(sql(b.directory, 'PRAGMA user_version'), { user_version: 1 })
  const again = [await node(t, { directory: a.directory }), await node(t, { directory: b.directory })]
  await together(...again)
  await again[1]!.end()
  t.match(sql(b.directory, 'PRAGMA user_version'), { user_version: 2 })
})

t.test('a newer state folder is refused and left as it is', async t => {
  const base = folder(t)
  const directory = join(base, 'node')
  openState(directory).close()
  sql(directory, 'PRAGMA user_version = 3')
  chmodSync(directory, 0o750)
  const contents = () => [statSync(directory).mode, readdirSync(directory).map(name => [name, readFileSync(join(directory, name), 'hex')])]
  const before = contents()
  const refusal = { exitCode: 2, message: /has format version 3, but this release reads up to version 2; upgrade gradmesh/ }
  t.throws(() => openState(directory), refusal)
  t.throws(() => openFirstFree(base), refusal, 'the node does not start under a new identity beside it')
  t.same(contents(), before)
})

t.test('newer key files, invites and certificates are refused, even if they have more fields', async t => {
  const path = join(folder(t), 'key')
  writeFileSync(path, newKey().replace('-1:', '-3:'))
  const third = { exitCode: 2, message: /has format version 3, but this release reads up to version 2; upgrade gradmesh/ }
  t.throws(() => readKeyFile(path), third)

  const raised = (payload: Uint8Array, version = 2) => encode([version, ...decode<unknown[]>(payload).slice(1), 'a new field'])
  const authority = newAuthority()
  const token = authority.invite([])
  t.throws(() => parseInvite(token.replace('gm1', 'gm3'), Date.now()), third)
  const [grant, ...rest] = decode<Uint8Array[]>(Buffer.from(token.slice(3), 'base64url'))
  const [payload, ...signed] = decode<Uint8Array[]>(grant!)
  const edited = `gm1${Buffer.from(encode([encode([raised(payload!, 3), ...signed]), ...rest])).toString('base64url')}`
  t.throws(() => parseInvite(edited, Date.now()), third)

  const [[link, signature]] = decode<[Uint8Array[]]>(authority.chain()!.bytes)
  t.throws(() => authority.verify(encode([[raised(link!), signature]]), authority.identity.peer), newer)
})

t.test('a node with newer capabilities is listed with its release but offers no devices, and that is logged once', async t => {
  t.match(decodeCapabilities('p', encode({ devices: [], fabrics: [], labels: { a: 'b' }, free: [] })), { labels: { a: 'b' } })
  const logger = recorder()
  const a = await node(t, { logger })
  const b = await node(t, { invite: a.mesh.invite() })
  await together(a, b)
  const put = b.mesh.records.put.bind(b.mesh.records)
  for (const release of ['9.0.0', '9.0.1']) {
    // A node also publishes by itself, for example when its machine gets busy.
    const capabilities = encode({ format: 2, hostname: 'beta', release, devices: 'in a new form' })
    b.mesh.records.put = (kind, key, payload, options) => put(kind, key, kind === CAPABILITIES ? capabilities : payload, options)
    b.mesh.publishCapabilities({})
    await until(() => a.mesh.capabilities(b.mesh.peer)?.release === release, 'the record has arrived')
  }
  t.same(a.mesh.capabilities(b.mesh.peer)?.devices, [])
  t.equal(logger.lines.filter(line => newer.message.test(line)).length, 1)
})

t.test('a saved record without a version is read, and a newer one is reported and kept', async t => {
  const first = await node(t)
  const saved = first.state.kv(`records/${first.mesh.name}`)
  for (const [key, format] of [['old', undefined] as const, ['new', 2] as const]) {
    first.mesh.records.put('job', key, new Uint8Array(0))
    const record = Wire.decode(saved.get(`job\n${key}`)!)
    t.equal(record.format, 1)
    saved.put(`job\n${key}`, Wire.encode({ ...record, format }))
  }
  await first.end()
  const logger = recorder()
  const { mesh, state } = await node(t, { directory: first.directory, logger })
  t.same(
    mesh.records.list('job').map(record => record.key),
    ['old']
  )
  t.match(logger.lines, [newer.message])
  t.ok(state.kv(`records/${mesh.name}`).get('job\nnew'))
})
