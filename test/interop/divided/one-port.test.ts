// starts processes
// The recipes of docs/deploy/nat.md with `mesh python`. The reference is plain Python on the script's host.
import t, { type Test } from 'tap'
import { Command } from '../../hosts/command.ts'
import { type Host, type HostNode, Network, networkUnavailable, startNode } from '../../hosts/index.ts'
import { ip } from '../../hosts/ip.ts'
import { until } from '../../processes/cluster.ts'
import { findPython } from '../support/programs.ts'

const python = findPython('torch', 'cloudpickle')
const skip = networkUnavailable() ?? python.skip
const SCRIPT = new URL('../fixtures/scripts/own-loop.py', import.meta.url)
const JOIN_TIMEOUT_MS = 120_000

const numbersOf = (text: string): number[] => Array.from(text.matchAll(/^(?:loss|weights) (\S+)$/gm), ([, value]) => Number(value))
const announcing = (address: string, port: number): string[] =>
  `--python --listen /ip4/0.0.0.0/tcp/4001 --announce /ip4/${address}/tcp/${port}`.split(' ')

/** Runs a script on the first node's host, and checks that the second has computed half of the rows of every call. */
async function checkTraining(t: Test, { host, client }: HostNode, other: HostNode): Promise<void> {
  await until('both devices', async () => (await client.status()).members.flatMap(({ devices }) => devices).length === 2)
  host.write({ 'train.py': SCRIPT })
  const expected = numbersOf(await host.output('python train.py'))
  const script = host.start('mesh python --trainers 2 train.py')
  await script.waitFor(/has joined/, JOIN_TIMEOUT_MS)
  const { code, text } = await script.ended
  t.equal(code, 0, text)
  t.match(text, `6 of 12 rows here, 6 on cpu:0 of ${other.host.name}`)
  t.match(text, /^mesh: divided 12 of 12 calls/m)
  const errors = numbersOf(text).map((value, i) => Math.abs(value / expected[i]! - 1))
  t.ok(errors.length === 13 && errors.every(error => error < 1e-10), `the relative errors are ${errors}`)
}

/** Returns the output of `mesh invite` in a mount namespace in which the kernel has the name of WSL2's. */
async function inviteInWsl(host: Host): Promise<string> {
  host.write({ '/tmp/osrelease': '5.15.167.4-microsoft-standard-WSL2\n' })
  const rename = ['unshare', '--mount', 'sh', '-c', 'mount --bind /tmp/osrelease /proc/sys/kernel/osrelease && exec "$@"', 'sh']
  return (await new Command([...host.login().toSpliced(host.enter.length, 0, ...rename), 'mesh', 'invite']).ended).text
}

// Random source ports rule out hole punching.
t.test('one mapped port for each host', { skip }, async t => {
  const network = new Network(t, { python: python.path })
  const a = network.addHome('a', '172.20.1', { randomPorts: true, forwards: { from: 40_101, to: 4001 } })
  const b = network.addHome('b', '172.20.2', { randomPorts: true, forwards: { from: 40_102, to: 4001 } })
  const first = await startNode(a, announcing('10.77.0.1', 40_101))
  const second = await startNode(b, announcing('10.77.0.2', 40_102), { invitedBy: first })
  await checkTraining(t, first, second)
  t.match(await a.run('mesh doctor --mesh'), { code: 0, text: /training works without these ports.*--bulk-ports/ })
})

t.test('two hosts in WSL2, of which one follows the advice to map a port', { skip }, async t => {
  const network = new Network(t, { python: python.path })
  const a = network.addHome('a', '172.20.1', { randomPorts: true, forwards: { from: 4001, to: 4001 } })
  const b = network.addHome('b', '172.20.2', { randomPorts: true })
  const hidden = await startNode(a)
  const invitation = await inviteInWsl(a)
  t.match(invitation, /^warning: this node runs in WSL2.*connectaddress=172\.20\.1\.2 /m)
  const { code, text } = await b.run(['mesh', 'join', '--cpus=1', '--no-mdns', '--invite', /^gm\S+/m.exec(invitation)![0]])
  t.equal(code, 1, text)
  t.match(text, /^error: no member answers.*; they are private/m)

  await hidden.command.interrupt()
  const advised = /--listen \S+ --announce [^\s,]+/.exec(text)![0].replace('OUTER_ADDRESS', '10.77.0.1').replace('OUTER_PORT', '4001')
  const first = await startNode(a, ['--python', ...advised.split(' ')])
  t.match(await inviteInWsl(a), /^gm\S+\n$/)
  const second = await startNode(b, ['--python'], { invitedBy: first })
  await checkTraining(t, first, second)
  await checkTraining(t, second, first)
})

t.test('a tunnel with an MTU of 1280', { skip }, async t => {
  const network = new Network(t, { python: python.path })
  const [a, b] = [network.addHost('a'), network.addHost('b')]
  const connect = (host: Host, other: Host, address: string): string[] => {
    ip(`-n ${host.namespace} link add vpn up mtu 1280 type vxlan id 1 remote ${other.address} dstport 4789`)
    ip(`-n ${host.namespace} address add ${address}/24 dev vpn`)
    network.drop(host, 'meta l4proto tcp')
    return ['--python', '--listen', `/ip4/${address}/tcp/4001`]
  }
  const first = await startNode(a, connect(a, b, '100.64.0.1'))
  await checkTraining(t, first, await startNode(b, connect(b, a, '100.64.0.2'), { invitedBy: first }))
})
