// starts processes
// Nodes with a shared key find each other by mDNS alone, and the packets that this takes are counted.
import { execFileSync } from 'node:child_process'
import { join } from 'node:path'
import t from 'tap'
import { ControlClient } from '../../../../cli/control/client.ts'
import { writeKeyFile } from '../../../../mesh/index.ts'
import { type Host, Network, networkUnavailable } from '../../../hosts/index.ts'
import { Cluster, until } from '../../../processes/cluster.ts'

t.setTimeout(360_000)

/** Starts counting the mDNS queries that a host sends, and returns a function that reads the count. */
function countQueries({ namespace }: Host): () => number {
  const nft = (input: string) => execFileSync('ip', ['netns', 'exec', namespace, 'nft', '-f', '-'], { input, encoding: 'utf8' })
  // The first bit of a DNS message's third byte is 0 in a query.
  nft('table ip mdns {\nchain out { type filter hook output priority 0; udp dport 5353 @th,80,1 0 counter; }\n}\n')
  return () => Number(/packets (\d+)/.exec(nft('list table ip mdns\n'))?.[1])
}

t.test('members query rarely, yet a node that was cut off and a late joiner find them', { skip: networkUnavailable() }, async t => {
  const network = new Network(t, { sharedDisk: true })
  const cluster = await Cluster.create(t)
  const key = join(cluster.folder, 'key')
  writeKeyFile(key)
  const [a, b, c, d] = ['a', 'b', 'c', 'd'].map(name => network.addHost(`host-${name}`)) as [Host, Host, Host, Host]
  const start = (host: Host) => {
    const stateDir = join(cluster.folder, host.name)
    const { output } = cluster.command(['join', '--state-dir', stateDir, '--cpus', '1', '--key', key], {}, host.enter)
    const prints = (text: string) => until(`${host.name} to print '${text}'`, () => output().includes(text))
    return { output, prints, client: new ControlClient(join(stateDir, 'control.sock')) }
  }

  network.drop(c)
  const [first, second, cutOff] = [start(a), start(b), start(c)]
  await Promise.all([
    first.prints('has joined the mesh'),
    second.prints('has joined the mesh'),
    cutOff.prints('is waiting for other members')
  ])
  t.notMatch(cutOff.output(), /has joined/, 'a node that no member sees has not joined')
  network.heal(c)
  await cutOff.prints('has joined the mesh')

  // At a fixed ten seconds, three nodes send twelve queries in forty seconds. The bound grows if this process is late.
  const counters = [a, b, c].map(countQueries)
  const queries = () => counters.reduce((sum, read) => sum + read(), 0)
  const began = performance.now()
  await until('a query and the end of the measurement', () => performance.now() - began > 40_000 && queries() > 0, 200_000)
  const [count, seconds] = [queries(), (performance.now() - began) / 1000]
  t.ok(count <= 1 + seconds / 10, `three members sent ${count} queries in ${Math.round(seconds)} s`)

  await start(d).prints('has joined the mesh')
  const hosts = [a, b, c, d].map(host => `${host.name} (${host.address})`).join()
  const seen = async () => (await first.client.status()).members.map(member => member.host).sort()
  await until('the first node to name all four hosts', async () => (await seen()).join() === hosts)
})
