import t from 'tap'
import { HostNames } from '../../mesh/host-names.ts'
import type { Capabilities } from '../../mesh/index.ts'
import { failure, node, together, until } from './fixtures.ts'

interface Facts {
  hostname?: string
  node?: string
  addresses?: string[]
  connectedAt?: string
}

function namesOf(nodes: Record<string, Facts>): HostNames {
  const names = new HostNames({
    capabilities: peer => nodes[peer] as Capabilities | undefined,
    addresses: peer => nodes[peer]?.addresses ?? [],
    connectedAt: peer => nodes[peer]?.connectedAt
  })
  for (const peer of Object.keys(nodes)) names.learn(peer)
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

t.test('a node keeps its name after the mesh has forgotten it', async t => {
  const nodes: Record<string, Facts> = { a: { hostname: 'gpu1', addresses: [at('10.0.0.1')] } }
  const names = namesOf(nodes)
  delete nodes['a']
  t.equal(names.name('a'), 'gpu1 (10.0.0.1)')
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
