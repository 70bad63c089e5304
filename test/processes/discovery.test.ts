// starts processes
// Tests mDNS discovery with two network namespaces, which stand for two machines on one network. Each has a private address, and a
// public one, which libp2p would not announce by itself.
import { join } from 'node:path'
import t from 'tap'
import { ControlClient } from '../../cli/control/client.ts'
import { createIdentity, keyAuthority, readKeyFile, writeKeyFile } from '../../mesh/index.ts'
import { type Host, Network, networkUnavailable } from '../hosts/index.ts'
import { ip } from '../hosts/ip.ts'
import { Cluster, until } from './cluster.ts'

t.test('nodes of one network find each other without an address', { skip: networkUnavailable() }, async t => {
  const network = new Network(t, { sharedDisk: true })
  const [here, there] = [network.addHost('here'), network.addHost('there')]
  for (const [i, host] of [here, there].entries()) ip(`-n ${host.namespace} address add 11.77.0.${i + 1}/24 dev eth0`)
  const cluster = await Cluster.create(t)
  const start = (host: Host, name: string, ...flags: string[]) => {
    const stateDir = join(cluster.folder, name)
    const args = ['join', '--state-dir', stateDir, '--cpus', '1', '--listen', '/ip4/0.0.0.0/tcp/0', ...flags]
    const { output } = cluster.command(args, {}, host.enter)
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
