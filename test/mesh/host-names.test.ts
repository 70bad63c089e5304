import t from 'tap'
import { silentLogger } from '../../common/index.ts'
import { HostNames } from '../../mesh/host-names.ts'
import { createIdentity, type KeyValue } from '../../mesh/index.ts'
import { failure, node, recorder, together, until } from './fixtures.ts'

interface Facts {
  hostname?: string
  node?: string
  trainers?: string[]
  addresses?: string[]
  connectedAt?: string
}

function namesOf(nodes: Record<string, Facts>): HostNames {
  const names = new HostNames({ entries: () => [], put() {} } as unknown as KeyValue, silentLogger)
  for (const [peer, facts] of Object.entries(nodes)) {
    names.learnCapabilities({ peer, ...facts })
    names.learnMember(peer, facts.addresses ?? [], facts.connectedAt)
  }
  return names
}

const at = (ip: string) => `/ip4/${ip}/tcp/4001`

t.test('a node is named by hostname and address, with less if less is known', async t => {
  const names = namesOf({
    a: { hostname: 'gpu1', node: 'node', addresses: [at('127.0.0.1'), at('10.0.0.1')] },
    b: { hostname: 'gpu2', addresses: [at('172.17.0.1'), at('10.0.0.2')], connectedAt: at('10.0.0.2') },
    c: { node: 'node', addresses: [at('10.0.0.3')] },
    d: { hostname: 'x\u001b[2Jy' }
  })
  t.equal(names.name('a'), 'gpu1 (10.0.0.1)')
  t.equal(names.name('b'), 'gpu2 (10.0.0.2)')
  t.equal(names.name('c'), '10.0.0.3')
  t.equal(names.name('d'), 'x__2Jy')
  t.equal(names.name('12D3KooWabcdefgh12345678'), '…12345678')
})

t.test('nodes that share a host get different names', async t => {
  const host = { hostname: 'gpu1', addresses: [at('10.0.0.1')] }
  const names = namesOf({ a: { ...host, node: 'node' }, b: { ...host, node: 'node-1' }, c: { ...host, node: 'node-1' } })
  t.same(
    ['a', 'b', 'c'].map(peer => names.name(peer)),
    ['gpu1/node (10.0.0.1)', 'gpu1/b (10.0.0.1)', 'gpu1/c (10.0.0.1)']
  )
})

t.test('a replacement gets the plain name once the mesh has forgotten the node before it', async t => {
  const host = { hostname: 'gpu1', node: 'node', addresses: [at('10.0.0.1')] }
  const names = namesOf({ old: host, new: host })
  names.forgetMember('old')
  t.same([names.name('old'), names.name('new')], ['gpu1/old (10.0.0.1)', 'gpu1 (10.0.0.1)'])
})

t.test('ids of nodes, trainers and slots in a message become names, but a multiaddr stays usable', async t => {
  const [a, trainer, unknown] = [1, 2, 3].map(() => createIdentity().peer) as [string, string, string]
  const names = namesOf({ [a]: { hostname: 'gpu1', addresses: [at('10.0.0.1')], trainers: [trainer] } })
  const named = `trainer …${trainer.slice(-8)} on gpu1 (10.0.0.1)`
  t.equal(names.rewrite(`missing ${a}, ${unknown}`), `missing gpu1 (10.0.0.1), …${unknown.slice(-8)}`)
  t.equal(names.rewrite(`trainer ${trainer} lost ${trainer}`), `${named} lost ${named}`)
  t.equal(names.rewrite(`no trainer runs in ${a}/gpu:1`), 'no trainer runs in gpu:1 on gpu1 (10.0.0.1)')
  t.equal(names.rewrite(`trainer/j/${a}/cpu:0.status did not answer`), 'trainer/j/gpu1/cpu:0.status did not answer')
  t.equal(names.rewrite(`dial ${at('10.0.0.1')}/p2p/${a}`), `dial ${at('10.0.0.1')}/p2p/${a}`)
})

t.test('the log names hosts, other nodes can name a trainer, and names outlast a restart', async t => {
  const logger = recorder()
  const a = await node(t, { hostname: 'alpha', logger })
  const b = await node(t, { hostname: 'beta', invite: a.mesh.invite() })
  const trainer = createIdentity().peer
  b.mesh.certifyTrainer(trainer)
  await until(() => a.mesh.withHostNames(trainer).endsWith(' on beta (127.0.0.1)'), 'the trainer has a name')
  await until(() => logger.lines.length > 0, 'the new member is logged')
  // On a very busy machine the line is written before the hostname arrives.
  t.match(logger.lines, [/^info (beta \(127\.0\.0\.1\)|127\.0\.0\.1) is a member$/])
  await b.mesh.leave()
  await until(() => logger.lines.includes('info beta (127.0.0.1) is gone: it left'), 'the departure is logged')
  await a.end()
  const again = await node(t, { directory: a.directory })
  t.equal(again.mesh.hostName(b.mesh.peer), 'beta (127.0.0.1)')
})

t.test('members see the hostname, release and features of each other', async t => {
  const a = await node(t, { hostname: 'alpha' })
  const b = await node(t, { hostname: 'beta', release: '1.2.3', features: ['x', 'y'], invite: a.mesh.invite() })
  await together(a, b)
  await until(() => a.mesh.capabilities(b.mesh.peer) !== undefined, 'the capabilities have arrived')
  t.match(a.mesh.capabilities(b.mesh.peer), { hostname: 'beta', release: '1.2.3', features: ['x', 'y'] })
  t.equal(a.mesh.hostName(a.mesh.peer), 'alpha (127.0.0.1)')
  await b.mesh.leave()
  await until(() => a.mesh.alive().length === 1, 'the node has left')
  t.equal(a.mesh.hostName(b.mesh.peer), 'beta (127.0.0.1)')
  t.match(await failure(node(t, { features: ['x'.repeat(65)] })), { name: 'InvalidParametersError', message: /longer than 64/ })
})
