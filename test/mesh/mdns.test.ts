// starts processes
import { execFileSync, spawn } from 'node:child_process'
import { createInterface } from 'node:readline'
import { fileURLToPath } from 'node:url'
import t from 'tap'
import { createIdentity } from '../../mesh/index.ts'
import { type Host, Network, networkUnavailable } from '../hosts/index.ts'
import { until } from '../processes/cluster.ts'

const ip = ({ namespace }: Host, command: string) => execFileSync('ip', ['-n', namespace, ...command.split(' ')])

t.test("mDNS works on further interfaces, with public addresses, over IPv6, and with libp2p's", { skip: networkUnavailable() }, async t => {
  const network = new Network(t, { sharedDisk: true })
  const [hub, older, campus, six] = ['hub', 'older', 'campus', 'six'].map(name => network.addHost(name))
  /** Leaves a host only a cable to the hub. */
  function connect(host: Host, near: string, far: string): void {
    ip(host, 'link delete eth0')
    ip(hub, `link add ${host.name} type veth peer name ${host.name} netns ${host.namespace}`)
    for (const end of [hub, host]) {
      ip(end, `address add ${end === hub ? near : far} dev ${host.name}`)
      ip(end, `link set ${host.name} up`)
    }
  }
  function start({ namespace }: Host, kind: string, ...ips: string[]): Set<string> {
    const program = [process.execPath, fileURLToPath(new URL('mdns-peer.ts', import.meta.url)), kind, createIdentity().peer, ...ips]
    const child = spawn('ip', ['netns', 'exec', namespace, ...program], { stdio: ['ignore', 'pipe', 'inherit'] })
    t.teardown(() => void child.kill())
    const found = new Set<string>()
    createInterface({ input: child.stdout }).on('line', line => found.add(line))
    return found
  }
  // libp2p counts the ranges for documentation as private. These namespaces have no route to the outside.
  connect(campus, '11.0.0.1/24', '11.0.0.2/24')
  connect(six, 'fd00::1/64 nodad', 'fd00::2/64 nodad')

  const found = [
    start(hub, 'own', hub.address, '11.0.0.1', 'fd00::1'),
    start(older, 'libp2p', older.address),
    start(campus, 'own', '11.0.0.2'),
    start(six, 'own', 'fd00::2')
  ]
  const expected = [[older.address, '11.0.0.2', 'fd00::2'], [hub.address], ['11.0.0.1'], ['fd00::1']]
  await until('all hosts to find their neighbours', () => found.every((own, i) => own.size >= expected[i].length))
  t.same(
    found.map(own => [...own].sort()),
    expected
  )
})
