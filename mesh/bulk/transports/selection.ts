import { closeSync, openSync } from 'node:fs'
import { networkInterfaces } from 'node:os'
import type { Multiaddr } from '@multiformats/multiaddr'
import type { Logger } from '../../../common/index.ts'
import { ucxReport } from '../../../native/index.ts'
import { type Fabric, findFabrics } from '../../capabilities/index.ts'
import { onlyIp } from '../addresses.ts'
import type { FastTransport } from '../channel/transport-upgrade.ts'
import { interfacesOfPort, numaNodeOfPort, withStandbyPorts } from '../network-devices.ts'
import { shortOfLockedMemory } from './rdma/locked-memory.ts'
import { ipOf } from './rdma/rails.ts'
import { createRdmaTransport, lockedBytesPerChannel, type RdmaOptions } from './rdma/rdma.ts'
import { createShmTransport } from './shm.ts'

/**
 * `infiniband` and `roce` mean `rdma`, but override the link layer that the system reports. Without any choice, RDMA is used only on
 * InfiniBand, which is a closed fabric. RoCE would put unencrypted gradients and access to memory on the ordinary Ethernet.
 */
export type FabricChoice = 'shm' | 'rdma' | 'infiniband' | 'roce' | 'stream'

/** How long an RDMA link with outstanding work may make no progress before it fails, on hardware and on an emulated device. */
const WATCHDOG_MS = 700
const EMULATED_WATCHDOG_MS = 8_000
/** How long a channel stays on its stream after RDMA has first failed. */
const RETRY_AFTER_MS = 30_000

const NO_ADDRESS = 'its network interface has no IP address, which rdma_cm needs'

/** Datagram transports (ud, dc) accept packets from any host on the fabric, and UCX executes those packets. */
const CONNECTED_TRANSPORTS = 'rc_mlx5,rc_verbs'

/**
 * Returns this machine's transports that are faster than the stream, fastest first: shared memory, then RDMA.
 *
 * @param allowed - the transports that the user allows. A warning is logged if a named one is unavailable or a device is unusable.
 * @param listening - the trainer's listen addresses. If they have a single IP address and it is on the fabric, RDMA uses only that one.
 * @param numaNode - that of the trainer's GPU. RDMA prefers its ports.
 */
export async function availableTransports(
  allowed?: readonly FabricChoice[],
  logger?: Logger,
  listening: readonly Multiaddr[] = [],
  numaNode?: number
): Promise<FastTransport[]> {
  const transports: FastTransport[] = []
  const stated = (['infiniband', 'roce'] as const).filter(kind => allowed?.includes(kind))
  const rdma = async () => {
    const options = await detectRdma({ stated, allowsRoce: allowed !== undefined }, logger, onlyIp(listening), numaNode)
    return 'absent' in options ? options : createRdmaTransport(options)
  }
  const found = { shm: async () => createShmTransport(), rdma }
  for (const name of ['shm', 'rdma'] as const) {
    const named = allowed?.includes(name) || (name === 'rdma' && stated.length > 0)
    if (allowed !== undefined && !named) continue
    const transport = await found[name]()
    if (!('absent' in transport)) transports.push(transport)
    else if ('device' in transport) logger?.warn(`the device ${transport.device} is not used for RDMA: ${transport.absent}`)
    else if (named)
      logger?.warn(
        `--fabric names ${name === 'rdma' && stated.length > 0 ? stated.join(', ') : name}, which is not available: ${transport.absent}`
      )
    else logger?.debug(`${name} is not available: ${transport.absent}`)
  }
  return transports
}

/** Returns the choice of a node whose operator has made none, but has declared its network trusted. */
export function trustedChoices(fabrics: readonly Fabric[]): FabricChoice[] | undefined {
  if (!fabrics.some(({ kind }) => kind === 'roce')) return undefined
  return fabrics.some(({ kind }) => kind === 'shm') ? ['shm', 'rdma'] : ['rdma']
}

/** Returns the fabrics of a machine that `--fabric` allows, as they are announced to other nodes. */
export function allowedFabrics(fabrics: readonly Fabric[], choices: readonly FabricChoice[] | undefined): Fabric[] {
  const stated = (['infiniband', 'roce'] as const).find(kind => choices?.includes(kind))
  return fabrics.flatMap(fabric => {
    const { kind } = fabric
    if (choices === undefined && kind === 'roce') return []
    if (choices === undefined || kind === 'tcp' || (kind === 'shm' && choices.includes('shm'))) return [fabric]
    if (kind === 'shm') return []
    return stated !== undefined ? [{ ...fabric, kind: stated }] : choices.includes('rdma') ? [fabric] : []
  })
}

/** Returns the settings with which this machine's trainers would use RDMA over `port` (`device:port`) alone, or why they cannot. */
export async function rdmaOverPort(port: string): Promise<RdmaOptions | { absent: string }> {
  const found = await detectRdma({ stated: [], allowsRoce: true })
  if ('absent' in found) return found
  if (openedByUcx([{ device: port }], process.env['UCX_NET_DEVICES']).length === 0) return { absent: 'UCX_NET_DEVICES excludes it' }
  const addresses = addressesOf(port)
  return addresses.length === 0
    ? { absent: NO_ADDRESS }
    : { ...found, ports: [addresses], devices: [...new Set([port, ...found.devices!.split(',')])].join() }
}

/** Returns the settings of the RDMA transport if this machine has UCX and an active InfiniBand or RoCE device with an IP address. */
async function detectRdma(
  { stated, allowsRoce }: { stated: readonly string[]; allowsRoce: boolean },
  logger?: Logger,
  only?: string,
  numaNode?: number
): Promise<RdmaOptions | { absent: string; device?: string }> {
  const fabrics = (await findFabrics()).filter(fabric => fabric.kind === 'infiniband' || (allowsRoce && fabric.kind === 'roce'))
  if (fabrics.length === 0) return { absent: `no InfiniBand ${allowsRoce ? 'or RoCE ' : ''}device is up` }
  const device = fabrics.map(fabric => fabric.device).join(', ')
  const report = ucxReport()
  if ('problem' in report) return { absent: report.problem, device }
  const unknown = unknownToUcx(fabrics, report.version, process.env['UCX_NET_DEVICES'])
  if (unknown !== undefined) return { absent: unknown, device }
  const opened = openedByUcx(fabrics, process.env['UCX_NET_DEVICES'])
  if (opened.length === 0) return { absent: `UCX_NET_DEVICES excludes ${device}`, device }
  const usable = withAddress(opened, addressesOf, logger)
  const addressed = fastest(restrictToAddress(only, usable, logger))
  if (addressed.length === 0) return { absent: `${device}: no IP address, which rdma_cm needs`, device }
  const missing = connectionManagerProblem() ?? shortOfLockedMemory(lockedBytesPerChannel())
  if (missing !== undefined) return { absent: missing, device }
  const ports = addressed.map(port => port.addresses)
  const emulated = addressed.every(({ device }) => /^(rxe|siw)/.test(device))
  return {
    kinds: (stated.length > 0 ? stated : [...new Set(addressed.map(({ kind }) => kind))]).join(','),
    transports: CONNECTED_TRANSPORTS,
    priority: 'rdmacm',
    // With a single address, the kernel may still route a connection through another port.
    devices: withStandbyPorts([...addressed, ...fastest(usable)].map(({ device }) => device)).join(),
    ports,
    near: addressed.flatMap(({ device }, i) => (numaNode !== undefined && numaNodeOfPort(device) === numaNode ? i : [])),
    listen: ports.flat().some(address => isAt(only, address)) ? only : undefined,
    watchdog: emulated ? EMULATED_WATCHDOG_MS : WATCHDOG_MS,
    retryAfterMs: RETRY_AFTER_MS
  }
}

/** Returns why the kernel's rdma_cm device cannot be opened, if so. A container can see the adapters without having this device. */
export function connectionManagerProblem(path = '/dev/infiniband/rdma_cm'): string | undefined {
  try {
    closeSync(openSync(path, 'r+'))
    return undefined
  } catch (error) {
    return `${(error as Error).message}: load the kernel module rdma_ucm, and give a container the devices in /dev/infiniband`
  }
}

/**
 * Returns the ports that UCX opens. A rail over any other port would fail, and the channel's other rails with it.
 *
 * @param listed - the value of UCX_NET_DEVICES: `all`, a comma-separated list of ports or adapters, or `^` followed by those to exclude
 */
export function openedByUcx<T extends Pick<Fabric, 'device'>>(ports: readonly T[], listed = 'all'): T[] {
  const names = listed.replace(/^\^/, '').split(',')
  const isListed = (port: string) => names.some(name => isNamed(port, name) || isNamed(port.split(':')[0]!, name))
  return ports.filter(({ device }) => listed === 'all' || isListed(device) !== listed.startsWith('^'))
}

/** Says what to set instead if UCX_NET_DEVICES names adapters or ranges, which UCX understands only from version 1.21 on. */
export function unknownToUcx(ports: readonly Pick<Fabric, 'device'>[], version: string, listed = 'all'): string | undefined {
  if (listed === 'all' || version.localeCompare('1.21', 'en', { numeric: true }) >= 0) return undefined
  const meant = openedByUcx(ports, listed).map(({ device }) => device)
  // An exclusion that UCX misses only opens further ports.
  if (listed.startsWith('^') || meant.every(port => listed.split(',').includes(port))) return undefined
  return `UCX ${version} needs the full name of each port; set UCX_NET_DEVICES=${meant.join()}`
}

/** @param name - may contain a range, as in `mlx5_[0-3]` */
function isNamed(device: string, name: string): boolean {
  const range = /^(.*)\[(\d+)-(\d+)\](.*)$/.exec(name)
  if (range === null) return device === name
  const [, before, first, last, after] = range
  const number = Number.parseInt(device.slice(before!.length), 10)
  return device === `${before}${number}${after}` && number >= Number(first) && number <= Number(last)
}

/** Returns the ports that have an IP address. If there are any, a warning is logged for each of the others. */
export function withAddress<T extends Pick<Fabric, 'device'>>(
  fabrics: readonly T[],
  find: (device: string) => string[],
  logger?: Logger
): (T & { addresses: string[] })[] {
  const all = fabrics.map(fabric => ({ ...fabric, addresses: find(fabric.device) }))
  const [found, missing] = [all.filter(({ addresses }) => addresses.length > 0), all.filter(({ addresses }) => addresses.length === 0)]
  if (found.length > 0) for (const { device } of missing) logger?.warn(`the port ${device} is not used for RDMA: ${NO_ADDRESS}`)
  return found
}

/** Returns the fastest ports, so that gradients stay off slower ones such as a management port. */
export function fastest<T extends Pick<Fabric, 'rate'>>(ports: T[]): T[] {
  const most = Math.max(...ports.map(({ rate = 0 }) => rate))
  return ports.filter(({ rate = 0 }) => rate === most)
}

/** Returns just the port that has the address `only`, reduced to that address. If there is no such port, it returns all ports. */
export function restrictToAddress<T extends { addresses: string[] }>(only: string | undefined, ports: T[], logger?: Logger): T[] {
  const port = ports.find(({ addresses }) => addresses.some(address => isAt(only, address)))
  if (port === undefined) return ports
  if (ports.length > 1)
    logger?.info(`RDMA uses only ${only}, the only address in --listen; add the addresses of the other ports to use them`)
  return [{ ...port, addresses: port.addresses.filter(address => isAt(only, address)) }]
}

/** @param address - includes the prefix length */
function isAt(ip: string | undefined, address: string): boolean {
  return ipOf(address) === ip
}

/** Returns the IP addresses, with prefix lengths, of the network interfaces of `device:port`. */
function addressesOf(device: string): string[] {
  const interfaces = networkInterfaces()
  const all = interfacesOfPort(device)
    .flatMap(entry => interfaces[entry] ?? [])
    .filter(info => !info.internal)
  // Link-local addresses need a scope, which another host cannot know.
  const usable = all.map(info => info.cidr ?? info.address).filter(address => !address.startsWith('fe80:'))
  return usable.toSorted((a, b) => Number(a.includes(':')) - Number(b.includes(':')))
}
