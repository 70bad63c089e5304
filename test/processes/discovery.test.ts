// starts processes
// Tests mDNS discovery with two network namespaces, which stand for two machines on one network. Each has a private address, which is the
// only kind that mDNS announces, and a public one, which libp2p would not announce by itself.
import { execFileSync } from 'node:child_process'
import { join } from 'node:path'
import t from 'tap'
import { ControlClient } from '../../cli/control/client.ts'
import { createIdentity, keyAuthority, readKeyFile, writeKeyFile } from '../../mesh/index.ts'
import { Cluster, until } from './cluster.ts'

const here = `gm-${process.pid}-a`
const there = `gm-${process.pid}-b`

/** Connects two namespaces with a virtual cable. Returns the reason if that is impossible here. */
function connect(): string | undefined {
  if (process.getuid?.() !== 0) return 'only root may make network namespaces'
  const ip = (...words: string[]) => execFileSync('ip', words, { stdio: ['ignore', 'ignore', 'pipe'] })
  try {
    for (const namespace of [here, there]) ip('netns', 'add', namespace)
    ip('link', 'add', 'lan', 'netns', here, 'type', 'veth', 'peer', 'name', 'lan', 'netns', there)
    for (const [i, namespace] of [here, there].entries()) {
      for (const network of ['10.77.0', '11.77.0']) ip('-n', namespace, 'address', 'add', `${network}.${i + 1}/24`, 'dev', 'lan')
      for (const device of ['lo', 'lan']) ip('-n', namespace, 'link', 'set', device, 'up')
      ip('-n', namespace, 'route', 'add', 'default', 'dev', 'lan')
    }
    return undefined
  } catch (error) {
    return `no network namespaces here: ${(error as Error).message.trim().split('\n').at(-1)}`
  }
}

const skip = connect()
t.teardown(() => {
  for (const namespace of [here, there]) {
    try {
      execFileSync('ip', ['netns', 'delete', namespace], { stdio: 'ignore' })
    } catch {
      // It was never created.
    }
  }
})

t.test('nodes of one network find each other without an address', { skip }, async t => {
  const cluster = await Cluster.create(t)
  const start = (namespace: string, name: string, ...flags: string[]) => {
    const stateDir = join(cluster.folder, name)
    const args = ['join', '--state-dir', stateDir, '--cpus', '1', '--listen', '/ip4/0.0.0.0/tcp/0', ...flags]
    const { output } = cluster.command(args, {}, ['ip', 'netns', 'exec', namespace])
    return { output, client: new ControlClient(join(stateDir, 'control.sock')) }
  }
  const key = join(cluster.folder, 'key')
  writeKeyFile(key)
  const a = start(here, 'a', '--key', key)
  await until('the first to be up', () => /is waiting for other members/.test(a.output()) || undefined)
  const members = async (count: number) =>
    await until(`${count} members`, async () => (await a.client.status()).members.filter(m => m.state === 'alive').length === count)
  start(there, 'b', '--key', key)
  await members(2)
  const invite = keyAuthority(createIdentity(), readKeyFile(key)).invite(['/ip4/11.77.0.99/tcp/9'])
  start(there, 'c', '--invite', invite)
  const stranger = start(there, 'd')
  await members(3)
  const { mesh, addresses } = await a.client.status()
  for (const ip of ['10.77.0.1', '11.77.0.1'])
    t.ok(
      addresses.some(address => address.startsWith(`/ip4/${ip}/`)),
      `${ip} is announced`
    )
  await until(
    'who founds a mesh to hear of the other',
    () => stranger.output().includes(`another mesh (${mesh}) is on this network`) || undefined
  )
})
