// All nodes of a mesh restart with new addresses, and one of them stays down.
import { join } from 'node:path'
import t from 'tap'
import { ControlClient } from '../../../cli/control/client.ts'
import { writeKeyFile } from '../../../mesh/index.ts'
import { prometheusMetrics } from '../../../web/prometheus.ts'
import { type Host, Network, networkUnavailable } from '../../hosts/index.ts'
import { Cluster, ended, until } from '../../processes/cluster.ts'

t.setTimeout(360_000)

t.test('nodes with new addresses find each other by mDNS, and list the one that stays down', { skip: networkUnavailable() }, async t => {
  const network = new Network(t, { sharedDisk: true })
  const cluster = await Cluster.create(t)
  const key = join(cluster.folder, 'key')
  writeKeyFile(key)
  const hosts = ['a', 'b', 'c'].map(name => network.addHost(name))
  const start = (host: Host) =>
    cluster.command(['join', '--state-dir', join(cluster.folder, host.name), '--cpus', '1', '--key', key], {}, host.enter)
  const client = new ControlClient(join(cluster.folder, 'a', 'control.sock'))
  async function lists(expected: string): Promise<void> {
    const states = async () => (await client.status()).members.map(({ host, state }) => `${host} ${state}`).sort()
    await until(`the first node to list ${expected}`, async () => (await states()).join(', ') === expected)
  }
  const joined = (nodes: { output(): string }[]) => until('the nodes to join', () => nodes.every(node => /has joined/.test(node.output())))

  const first = hosts.map(start)
  await joined(first)
  await lists('a (10.77.0.1) alive, b (10.77.0.2) alive, c (10.77.0.3) alive')
  for (const { child } of first) child.kill('SIGKILL')
  await Promise.all(first.map(({ child }) => ended(child)))

  for (const [i, host] of hosts.entries()) host.renumber(`10.77.0.${101 + i}`)
  await joined(hosts.slice(0, 2).map(start))
  await lists('a (10.77.0.101) alive, b (10.77.0.102) alive, c (10.77.0.3) dead')
  const { text } = await prometheusMetrics(await client.status())
  t.match(text, /^gradmesh_member_up\{peer="\w+",host="c \(10\.77\.0\.3\)"\} 0$/m)
  t.match(text, /^gradmesh_member_down\{peer="\w+",host="c \(10\.77\.0\.3\)"\} 1$/m)
})
