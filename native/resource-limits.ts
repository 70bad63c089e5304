// The memory and CPU time that this process may use. Containers, systemd units and Slurm jobs limit both through cgroups.
// Node.js reads only the process's own cgroup, although every ancestor limits it too. It also counts the page cache as used, although the
// kernel reclaims it.
// The files are described in the Linux kernel's Documentation/admin-guide/cgroup-v2.rst and cgroup-v1/memory.rst.
import { readFileSync } from 'node:fs'
import { availableParallelism, freemem, totalmem } from 'node:os'
import { join } from 'node:path'

/** The tightest limits among this process's cgroup and its ancestors. A resource without a limit has the value Infinity. */
export interface CgroupLimits {
  memoryBytes: number
  /** The memory that can still be allocated below the limits, including what the kernel can reclaim from caches. */
  availableBytes: number
  /** The CPU quota in cores, which may be a fraction. */
  cpus: number
}

/** The folder of one cgroup. */
export interface Cgroup {
  version: 1 | 2
  path: string
}

/** Returns the bytes of memory that this process may use in total: the machine's memory or the cgroup limit, whichever is lower. */
export function memoryLimit(): number {
  return Math.min(totalmem(), cgroupLimits().memoryBytes)
}

/** Returns the bytes of memory that this process can allocate now without being killed or swapped out. */
export function availableMemory(): number {
  return Math.min(freemem(), cgroupLimits().availableBytes)
}

/** Returns the number of cores that this process can keep busy, given its CPU affinity and quota. The result is at least 1. */
export function availableCores(): number {
  return Math.max(1, Math.min(availableParallelism(), Math.floor(cgroupLimits().cpus)))
}

/**
 * Reads the current limits from cgroup v1 or v2.
 *
 * @param root - the folder that holds `proc` and `sys`
 */
export function cgroupLimits(root: string = '/'): CgroupLimits {
  const memory = cgroupsOf('memory', root).map(memoryOf)
  return {
    memoryBytes: Math.min(...memory.map(({ limit }) => limit)),
    availableBytes: Math.min(...memory.map(({ limit, used }) => Math.max(0, limit - used))),
    cpus: Math.min(...cgroupsOf('cpu', root).map(cpuQuotaOf))
  }
}

/** Lists the process's cgroup for one controller, after all ancestors that are visible here. */
export function cgroupsOf(controller: 'memory' | 'cpu', root: string): Cgroup[] {
  // A line is "id:controllers:path". Version 2 names no controllers, and has those that no version 1 hierarchy has.
  const memberships = [...readOrEmpty(root, 'proc/self/cgroup').matchAll(/^\d+:([^:\n]*):(.*)$/gm)]
  const legacy = memberships.find(([, controllers = '']) => controllers.split(',').includes(controller))
  const own = (legacy ?? memberships.find(([, controllers]) => controllers === ''))?.[2]
  if (own === undefined) return []
  const version = legacy === undefined ? 2 : 1
  const ownNames = namesIn(own)
  const mounts = readOrEmpty(root, 'proc/self/mountinfo').matchAll(/^\S+ \S+ \S+ (\S+) (\S+) .* - (cgroup2?) \S+ (\S+)$/gm)
  return [...mounts].flatMap(([, subtree = '', mountPoint = '', type, options = '']): Cgroup[] => {
    if (version === 2 ? type !== 'cgroup2' : !options.split(',').includes(controller)) return []
    // A container often has only its own subtree of the hierarchy mounted.
    const subtreeNames = namesIn(unescapeMountPath(subtree))
    const below = ownNames.slice(subtreeNames.length)
    if (subtreeNames.some((name, i) => name !== ownNames[i]) || below.includes('..')) return []
    const top = join(root, unescapeMountPath(mountPoint))
    return Array.from({ length: below.length + 1 }, (_, depth) => ({ version, path: join(top, ...below.slice(0, depth)) }))
  })
}

/** Returns one cgroup's limit and the memory in it that the kernel cannot reclaim, in bytes. Shared memory is not reclaimable. */
function memoryOf({ version, path }: Cgroup): { limit: number; used: number } {
  const statistics = readOrEmpty(path, 'memory.stat')
  const statistic = (name: string): string | undefined => new RegExp(`^${name} (\\d+)$`, 'm').exec(statistics)?.[1]
  // Above memory.high the kernel throttles a process almost to a halt. The hierarchical limit includes ancestors that are not visible.
  const limits =
    version === 2
      ? [readOrEmpty(path, 'memory.max'), readOrEmpty(path, 'memory.high')]
      : [readOrEmpty(path, 'memory.limit_in_bytes'), statistic('hierarchical_memory_limit')]
  const caches = version === 2 ? ['active_file', 'inactive_file', 'slab_reclaimable'] : ['total_active_file', 'total_inactive_file']
  const reclaimable = caches.reduce((sum, name) => sum + Number(statistic(name) ?? 0), 0)
  const usage = Number(readOrEmpty(path, version === 2 ? 'memory.current' : 'memory.usage_in_bytes')) || 0
  return { limit: Math.min(...limits.map(parseLimit)), used: Math.max(0, usage - reclaimable) }
}

export function cpuQuotaOf({ version, path }: Cgroup): number {
  const [quota, period] =
    version === 2
      ? readOrEmpty(path, 'cpu.max').split(' ')
      : [readOrEmpty(path, 'cpu.cfs_quota_us'), readOrEmpty(path, 'cpu.cfs_period_us')]
  return Number(period) > 0 ? parseLimit(quota) / Number(period) : Infinity
}

/** The kernel writes "no limit" as `max`, as -1 or as a number close to 2^63. */
function parseLimit(text: string = ''): number {
  return /^\d+$/.test(text) && Number.isSafeInteger(Number(text)) ? Number(text) : Infinity
}

function namesIn(path: string): string[] {
  return path.split('/').filter(name => name !== '')
}

/** In mountinfo, spaces and backslashes are octal escapes. */
function unescapeMountPath(path: string): string {
  return path.replace(/\\([0-7]{3})/g, (_, octal: string) => String.fromCharCode(Number.parseInt(octal, 8)))
}

export function readOrEmpty(folder: string, name: string): string {
  try {
    return readFileSync(join(folder, name), 'utf8').trim()
  } catch {
    // A file is missing on other operating systems, in the root cgroup, and where a controller is off. None of these sets a limit.
    return ''
  }
}
