// What Linux says about a machine's network interfaces and RDMA ports. Tests pass another folder for `root`.
import { existsSync } from 'node:fs'
import { networkInterfaces } from 'node:os'
import type { Multiaddr } from '@multiformats/multiaddr'
import { numaNodeOf } from '../capabilities/index.ts'
import { listFolder, readText } from '../system-files.ts'
import { ipOf } from './addresses.ts'

const SYSFS_CLASSES = '/sys/class'

interface LinkSpeed {
  /** Whether an adapter lies under the interface. None does under a tunnel or a bridge for containers, whose speeds are made up. */
  isPhysical: boolean
  /** It is 0 if the driver does not say. */
  megabits: number
}

/** Returns an interface's speed. A VLAN or a bridge has that of its fastest adapter, and a bond reports its own. */
export function speedOf(name: string, root = SYSFS_CLASSES): LinkSpeed {
  const folder = `${root}/net/${withoutAlias(name)}`
  const megabits = Math.max(0, Number(readText(`${folder}/speed`)) || 0)
  if (existsSync(`${folder}/device`) || existsSync(`${folder}/bonding`)) return { isPhysical: true, megabits }
  const lower = listFolder(folder).flatMap(entry => (entry.startsWith('lower_') ? speedOf(entry.slice('lower_'.length), root) : []))
  return lower.sort(bySpeed)[0] ?? { isPhysical: false, megabits }
}

function bySpeed(a: LinkSpeed, b: LinkSpeed): number {
  return Number(b.isPhysical) - Number(a.isPhysical) || b.megabits - a.megabits
}

/**
 * Orders this machine's addresses by the speed of their interfaces, because a peer takes the first that answers. Loopback addresses and
 * those of a NAT or a relay keep their places. An interface's further addresses come last, so that a shortened list still has each network.
 */
export function fastestFirst(addresses: readonly Multiaddr[], interfaces = networkInterfaces(), root = SYSFS_CLASSES): Multiaddr[] {
  const nameOf = (ip: string | undefined) =>
    Object.keys(interfaces).find(name => interfaces[name]!.some(({ address, internal }) => address === ip && !internal))
  const names = addresses.map(address => nameOf(ipOf(address)))
  const own = names.flatMap((name, i) =>
    name === undefined ? [] : { address: addresses[i]!, isFurther: names.indexOf(name) < i, ...speedOf(name, root) }
  )
  own.sort((a, b) => Number(a.isFurther) - Number(b.isFurther) || bySpeed(a, b))
  return addresses.map((address, i) => (names[i] === undefined ? address : own.shift()!.address))
}

/** Returns the interfaces of an RDMA port such as `mlx5_0:1`, including its bonds and VLANs. */
export function interfacesOfPort(device: string, root = SYSFS_CLASSES): string[] {
  const [name, port] = device.split(':')
  const adapter = `${root}/infiniband/${name}`
  const ndevs = `${adapter}/ports/${port}/gid_attrs/ndevs`
  // Entries without an interface cannot be read.
  const ofRoce = listFolder(ndevs).flatMap(entry => readText(`${ndevs}/${entry}`) || [])
  // A multi-port adapter lists the interfaces of all its ports. Interfaces are numbered from 0 and ports from 1.
  const isOfPort = (entry: string) => Number(readText(`${adapter}/device/net/${entry}/dev_port`)) + 1 === Number(port)
  const direct = listFolder(`${adapter}/device/net`).filter(entry => listFolder(`${adapter}/ports`).length === 1 || isOfPort(entry))
  // InfiniBand's GIDs name no interface. Its bonds have one active member, which is the only one that rdma_cm uses.
  const bonds = listFolder(`${root}/net`).filter(bond => direct.includes(readText(`${root}/net/${bond}/bonding/active_slave`)))
  return [...new Set([...ofRoce, ...direct, ...bonds])]
}

/** Returns the RDMA ports to which an interface belongs. For a bond, they include those of its members on standby. */
export function portsOfInterface(name: string, root = SYSFS_CLASSES): string[] {
  // The interface of an InfiniBand partition names that of its port as its parent.
  const names = withBondMembers(name, root).flatMap(own => [own, readText(`${root}/net/${own}/parent`)])
  const portsOf = (adapter: string) => listFolder(`${root}/infiniband/${adapter}/ports`).map(port => `${adapter}:${port}`)
  const ports = listFolder(`${root}/infiniband`).flatMap(portsOf)
  return ports.filter(port => interfacesOfPort(port, root).some(other => names.includes(other)))
}

/** Returns the key of an interface's InfiniBand partition, and its index if that is the same in the tables of all its ports. */
export function partitionOf(name: string, root = SYSFS_CLASSES): { key: string; index: string | undefined } | undefined {
  const key = withBondMembers(name, root)
    .map(own => readText(`${root}/net/${own}/pkey`))
    .find(Boolean)
  const tables = portsOfInterface(name, root).map(port => `${root}/infiniband/${port.replace(':', '/ports/')}/pkeys`)
  if (key === undefined || tables.length === 0) return undefined
  const indexOf = (wanted: number) =>
    listFolder(tables[0]).find(index => tables.every(table => Number(readText(`${table}/${index}`)) === wanted))
  // The highest bit distinguishes a full member from a limited one.
  return { key, index: indexOf(Number(key) | 0x8000) ?? indexOf(Number(key) & 0x7fff) }
}

function withBondMembers(name: string, root: string): string[] {
  return [withoutAlias(name), ...readText(`${root}/net/${withoutAlias(name)}/bonding/slaves`).split(' ')]
}

/** Adds the ports that can take over the addresses of these ones, because they are in the same bond. */
export function withStandbyPorts(ports: readonly string[], root = SYSFS_CLASSES): string[] {
  const interfaces = ports.flatMap(port => interfacesOfPort(port, root))
  const bonds = interfaces.filter(name => existsSync(`${root}/net/${name}/bonding`))
  return [...new Set([...ports, ...bonds.flatMap(bond => portsOfInterface(bond, root))])]
}

export function numaNodeOfPort(device: string, root = SYSFS_CLASSES): number | undefined {
  return numaNodeOf(`${root}/infiniband/${device.split(':')[0]}/device`)
}

/** An alias such as eth0:1 has no folder of its own. */
function withoutAlias(name: string): string {
  return name.split(':')[0]!
}
