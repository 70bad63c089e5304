// Finds the cores that are near each GPU, on a machine with several sockets.
import { execFile } from 'node:child_process'
import { promisify } from 'node:util'
import type { Logger } from '../../common/index.ts'
import { listFolder, readText } from '../system-files.ts'
import { busAddressesOfGpus } from './nvidia.ts'
import type { Device } from './types.ts'

/** Where a GPU is attached. */
export interface NumaPlace {
  node: number
  /** The cores to which its trainer is bound, if it is. */
  cores?: number[]
}

/**
 * Returns the places of a node's NVIDIA GPUs by their UUIDs. It is empty on a machine with one NUMA node.
 *
 * A trainer is bound only if that leaves it its share of the node's cores. The only GPU of two sockets would otherwise lose half of them.
 *
 * @param options.root - the folder that holds `proc` and `sys`
 */
export async function numaPlaces(
  devices: readonly Pick<Device, 'kind' | 'uuid'>[],
  { root = '', env = process.env, command }: { root?: string; env?: NodeJS.ProcessEnv; command?: string } = {}
): Promise<Map<string, NumaPlace>> {
  const places = new Map<string, NumaPlace>()
  const nodes = `${root}/sys/devices/system/node`
  const gpus = devices.flatMap(({ kind, uuid }) => (kind === 'gpu' && uuid !== undefined ? uuid : []))
  if (gpus.length === 0 || listFolder(nodes).filter(name => /^node\d+$/.test(name)).length < 2) return places
  const addresses = await busAddressesOfGpus({ command })
  const allowed = parseCoreList(/^Cpus_allowed_list:(.*)/m.exec(readText(`${root}/proc/self/status`))?.[1] ?? '')
  const nodeOf = (uuid: string) => (addresses.has(uuid) ? numaNodeOf(`${root}/sys/bus/pci/devices/${addresses.get(uuid)}`) : undefined)
  for (const [node, near] of Map.groupBy(gpus, nodeOf)) {
    if (node === undefined) continue
    const cores = parseCoreList(readText(`${nodes}/node${node}/cpulist`)).filter(core => allowed.includes(core))
    const hasShare = cores.length >= near.length * Math.max(1, Math.floor(allowed.length / gpus.length))
    for (const uuid of near) places.set(uuid, hasShare && env['GRADMESH_NUMA_BINDING'] !== '0' ? { node, cores } : { node })
  }
  return places
}

/** Returns the NUMA node of a device's folder in sysfs, unless the firmware does not name one. */
export function numaNodeOf(folder: string): number | undefined {
  const text = readText(`${folder}/numa_node`)
  return /^\d+$/.test(text) ? Number(text) : undefined
}

/** Binds all threads of this process, and with them its later children. Linux then allocates their memory on that node while it has room. */
export async function bindToPlace({ node, cores }: NumaPlace, logger: Logger): Promise<void> {
  if (cores === undefined) return
  try {
    await promisify(execFile)('taskset', ['--all-tasks', '--cpu-list', '--pid', cores.join(), String(process.pid)])
    logger.info(`runs on the ${cores.length} cores of its GPU's NUMA node ${node}`)
  } catch (error) {
    const remedy = 'install util-linux, or set GRADMESH_NUMA_BINDING=0'
    logger.warn(`cannot be bound to its GPU's NUMA node (${(error as Error).message.trim().split('\n').at(-1)}); ${remedy}`)
  }
}

/** @param list - such as `0-15,32-47` */
function parseCoreList(list: string): number[] {
  return [...list.matchAll(/(\d+)(?:-(\d+))?/g)].flatMap(([, first, last = first]) =>
    Array.from({ length: Number(last) - Number(first) + 1 }, (_, i) => Number(first) + i)
  )
}
