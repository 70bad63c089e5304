import { multiaddr } from '@multiformats/multiaddr'
import t from 'tap'
import { ipOf } from '../../../mesh/bulk/addresses.ts'
import { fastestFirst, interfacesOfPort, portsOfInterface, withStandbyPorts } from '../../../mesh/bulk/network-devices.ts'
import { writeSysfs } from './sysfs.ts'

const root = writeSysfs(t.testdir())

/** Gives each name an address, and returns the names in the order of their addresses. No interface has the address of `nat`. */
function ordered(list: string): string {
  const all = list.split(' ').map((name, i) => ({ name, address: `10.0.${i}.1`, internal: name === 'lo' }))
  const { nat: _, ...interfaces } = Object.groupBy(all, ({ name }) => name)
  const addresses = all.map(({ address }) => multiaddr(`/ip4/${address}/tcp/1`))
  const sorted = fastestFirst(addresses, interfaces as never, root)
  return sorted.map(found => all.find(({ address }) => address === ipOf(found))!.name).join(' ')
}

t.test('peers try the fastest adapter first, and bridges and tunnels last', async t => {
  t.equal(ordered('docker0 tun0 wlan0 eno1 bond0.7 bond1'), 'bond1 bond0.7 eno1 wlan0 docker0 tun0')
  t.equal(ordered('nat lo eno1 ens1:1'), 'nat lo ens1:1 eno1')
  t.equal(ordered('eno1 bond0 bond0 bond0'), 'bond0 eno1 bond0 bond0')
  t.equal(ordered('en1 en0'), 'en1 en0', 'without sysfs, the order stays')
})

t.test('bonds and VLANs belong to the RDMA ports under them', async t => {
  for (const name of ['bond0', 'bond0.7', 'bond0:1']) t.same(portsOfInterface(name, root), ['mlx5_bond_0:1'])
  t.same(portsOfInterface('bond1', root), ['mlx4_0:1', 'mlx4_0:2'])
  t.same(portsOfInterface('ib0', root), ['mlx4_0:1'])
  t.same(portsOfInterface('eno1', root), [])
  t.same(interfacesOfPort('mlx4_0:1', root), ['ib0'])
  t.same(interfacesOfPort('mlx4_0:2', root), ['ib1', 'bond1'])
})

t.test('UCX also opens the port to which a bond fails over', async t => {
  t.same(withStandbyPorts(['mlx4_0:2'], root), ['mlx4_0:2', 'mlx4_0:1'])
  t.same(withStandbyPorts(['mlx5_bond_0:1'], root), ['mlx5_bond_0:1'])
})
