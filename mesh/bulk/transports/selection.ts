import { closeSync, openSync, readdirSync, readFileSync } from 'node:fs'
import { networkInterfaces } from 'node:os'
import type { Multiaddr } from '@multiformats/multiaddr'
import type { Logger } from '../../../common/index.ts'
import { ucxReport } from '../../../native/index.ts'
import { type Fabric, findFabrics } from '../../capabilities/index.ts'
import { onlyIp } from '../addresses.ts'
import type { FastTransport } from '../channel/transport-upgrade.ts'
import { shortOfLockedMemory } from './rdma/locked-memory.ts'
import { ipOf } from './rdma/rails.ts'
import { lockedBy, rdmaWay } from './rdma/rdma.ts'
import { shmWay } from './shm.ts'

/** `infiniband` and `roce` are `rdma`, with the link layer stated in place of what the system reports. */
export type FabricChoice = 'shm' | 'rdma' | 'infiniband' | 'roce' | 'stream'

/** A link on which something is owed and nothing moves has failed after so long, ms: on hardware, and where software plays the part. */
const WATCHDOG = 700
const WATCHDOG_EMULATED = 8_000

const NO_ADDRESS = 'its network interface has no IP address, which rdma_cm needs'

/** Datagram transports (ud, dc) take packets of anybody on the fabric, and UCX does what these say: see docs/rdma.md. */
const CONNECTED = 'rc_mlx5,rc_verbs'

/**
 * The faster ways than a stream that this machine has, the fastest first: the memory of one host, then RDMA.
 *
 * @param allowed - what the user allows. What was named and is absent is logged as a warning, and so is a device that cannot be used
 * @param listening - where the trainer listens: if that is one address alone, and on the fabric, RDMA keeps to it
 */
export async function availableTransports(
  allowed?: readonly FabricChoice[],
  logger?: Logger,
  listening: readonly Multiaddr[] = []
): Promise<FastTransport[]> {
  const ways: FastTransport[] = []
  const stated = (['infiniband', 'roce'] as const).filter(kind => allowed?.includes(kind))
  const found = { shm: async () => shmWay(), rdma: () => rdmaHere(stated, logger, onlyIp(listening)) }
  for (const name of ['shm', 'rdma'] as const) {
    const named = allowed?.includes(name) || (name === 'rdma' && stated.length > 0)
    if (allowed !== undefined && !named) continue
    const way = await found[name]()
    if (!('absent' in way)) ways.push(way)
    else if (named)
      logger?.warn(`--fabric names ${name === 'rdma' && stated.length > 0 ? stated.join(', ') : name}, which is absent: ${way.absent}`)
    else if ('device' in way) logger?.warn(`the device ${way.device} is not used for RDMA: ${way.absent}`)
    else logger?.debug(`no ${name} here: ${way.absent}`)
  }
  return ways
}

/** Those of a machine's fabrics that gradients may take, as the others are told. */
export function allowedFabrics(fabrics: readonly Fabric[], choices: readonly FabricChoice[] | undefined): Fabric[] {
  const stated = (['infiniband', 'roce'] as const).find(kind => choices?.includes(kind))
  return fabrics.flatMap(fabric => {
    const { kind } = fabric
    if (choices === undefined || kind === 'tcp' || (kind === 'shm' && choices.includes('shm'))) return [fabric]
    if (kind === 'shm') return []
    return stated !== undefined ? [{ ...fabric, kind: stated }] : choices.includes('rdma') ? [fabric] : []
  })
}

/** Why trainers of this machine do not exchange by RDMA over a port, `device:port`, where they do not. */
export async function rdmaProblem(port: string): Promise<string | undefined> {
  const found = await rdmaHere([])
  if ('absent' in found) return found.absent
  if (openedByUcx([{ device: port }], process.env['UCX_NET_DEVICES']).length === 0) return 'UCX_NET_DEVICES leaves it out'
  return addressesOf(port).length === 0 ? NO_ADDRESS : undefined
}

/** RDMA as this machine has it: InfiniBand or RoCE devices that are up, with an address, and UCX. */
async function rdmaHere(
  stated: readonly string[],
  logger?: Logger,
  only?: string
): Promise<FastTransport | { absent: string; device?: string }> {
  const fabrics = (await findFabrics()).filter(fabric => fabric.kind === 'infiniband' || fabric.kind === 'roce')
  if (fabrics.length === 0) return { absent: 'no InfiniBand or RoCE device is up' }
  const device = fabrics.map(fabric => fabric.device).join(', ')
  const report = ucxReport()
  if ('problem' in report) return { absent: report.problem, device }
  const opened = openedByUcx(fabrics, process.env['UCX_NET_DEVICES'])
  if (opened.length === 0) return { absent: `UCX_NET_DEVICES leaves out ${device}`, device }
  const addressed = fastest(keepTo(only, withAddress(opened, addressesOf, logger), logger))
  if (addressed.length === 0) return { absent: `${device}: no network address, which rdma_cm needs`, device }
  const lacking = closedConnector() ?? shortOfLockedMemory(lockedBy())
  if (lacking !== undefined) return { absent: lacking, device }
  const ports = addressed.map(port => port.addresses)
  const emulated = addressed.every(({ device }) => /^(rxe|siw)/.test(device))
  return rdmaWay({
    kinds: (stated.length > 0 ? stated : [...new Set(addressed.map(({ kind }) => kind))]).join(','),
    transports: CONNECTED,
    priority: 'rdmacm',
    ports,
    listen: ports.flat().some(address => isAt(only, address)) ? only : undefined,
    watchdog: emulated ? WATCHDOG_EMULATED : WATCHDOG
  })
}

/** Why connections cannot be made, which go through a device of the kernel's: containers see the adapters without it. */
export function closedConnector(path = '/dev/infiniband/rdma_cm'): string | undefined {
  try {
    closeSync(openSync(path, 'r+'))
    return undefined
  } catch (error) {
    return `${(error as Error).message}: load the kernel module rdma_ucm, and give a container the devices in /dev/infiniband`
  }
}

/**
 * Those of the ports that UCX opens: a rail over another would fail, and with it all of its channel.
 *
 * @param listed - UCX_NET_DEVICES: `all`, ports with commas between them, or `^` before those to leave out
 */
export function openedByUcx<T extends Pick<Fabric, 'device'>>(ports: readonly T[], listed = 'all'): T[] {
  const names = listed.replace(/^\^/, '').split(',')
  return ports.filter(({ device }) => listed === 'all' || names.includes(device) !== listed.startsWith('^'))
}

/** Those of the ports that have an address. Where there are some, the others are logged as a warning. */
export function withAddress<T extends Pick<Fabric, 'device'>>(
  fabrics: readonly T[],
  find: (device: string) => string[],
  logger?: Logger
): (T & { addresses: string[] })[] {
  const all = fabrics.map(fabric => ({ ...fabric, addresses: find(fabric.device) }))
  const [found, lacking] = [all.filter(({ addresses }) => addresses.length > 0), all.filter(({ addresses }) => addresses.length === 0)]
  if (found.length > 0) for (const { device } of lacking) logger?.warn(`the port ${device} is not used for RDMA: ${NO_ADDRESS}`)
  return found
}

/** Gradients keep off a slower port beside the fabric, such as that of management. */
export function fastest<T extends Pick<Fabric, 'rate'>>(ports: T[]): T[] {
  const most = Math.max(...ports.map(({ rate = 0 }) => rate))
  return ports.filter(({ rate = 0 }) => rate === most)
}

/** The port that has the address `only`, with that one alone, where there is such a port. */
export function keepTo<T extends { addresses: string[] }>(only: string | undefined, ports: T[], logger?: Logger): T[] {
  const port = ports.find(({ addresses }) => addresses.some(address => isAt(only, address)))
  if (port === undefined) return ports
  if (ports.length > 1)
    logger?.info(`RDMA keeps to ${only}, the one address that --listen names; name those of the other ports to use them`)
  return [{ ...port, addresses: port.addresses.filter(address => isAt(only, address)) }]
}

/** @param address - with the length of its prefix */
function isAt(ip: string | undefined, address: string): boolean {
  return ipOf(address) === ip
}

/** IP addresses of the network interfaces behind `device:port`, with the lengths of their prefixes. */
function addressesOf(device: string): string[] {
  const [name, port] = device.split(':')
  const root = `/sys/class/infiniband/${name}`
  const names = new Set<string>()
  const ndevs = `${root}/ports/${port}/gid_attrs/ndevs`
  // entries without an interface cannot be read
  for (const entry of list(ndevs)) names.add(read(`${ndevs}/${entry}`))
  for (const entry of list(`${root}/device/net`)) {
    // An adapter with several ports has the interfaces of all; they count from 0, its ports from 1.
    const own = list(`${root}/ports`).length === 1 || Number(read(`${root}/device/net/${entry}/dev_port`)) + 1 === Number(port)
    if (own) names.add(entry)
  }
  const interfaces = networkInterfaces()
  const all = [...names].flatMap(entry => interfaces[entry] ?? []).filter(info => !info.internal)
  // link-local ones need a scope, which another host cannot know
  const usable = all.map(info => info.cidr ?? info.address).filter(address => !address.startsWith('fe80:'))
  return usable.toSorted((a, b) => Number(a.includes(':')) - Number(b.includes(':')))
}

function list(folder: string): string[] {
  try {
    return readdirSync(folder)
  } catch {
    return []
  }
}

function read(file: string): string {
  try {
    return readFileSync(file, 'utf8').trim()
  } catch {
    return ''
  }
}
