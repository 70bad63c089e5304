// Creates memory cgroups beneath this process's own. See the kernel's Documentation/admin-guide/cgroup-v2.rst and cgroup-v1/memory.rst.
import { existsSync, mkdirSync, mkdtempSync, readdirSync, rmdirSync, statSync, writeFileSync } from 'node:fs'
import { basename, dirname, join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import { type Cgroup, cgroupsOf, readOrEmpty } from './resource-limits.ts'

const JOB_PREFIX = 'gradmesh-job-'
/** With cgroup v2, the node's own processes are in this child of its cgroup, and those of its jobs are in the child's siblings. */
const NODE_LEAF = 'gradmesh-node'
/** An empty cgroup of this age was left by a process that has been killed. */
const STALE_AFTER_MS = 60_000
const REMOVE_ATTEMPTS = 100
const REMOVE_INTERVAL_MS = 20

/**
 * Lets this process create memory cgroups under cgroup v2, where only a cgroup without processes can pass a controller on to its children.
 * It does nothing unless the cgroup is writable and holds only this process and its ancestors, as that of a delegated systemd unit does.
 *
 * @param root - the folder that holds `proc` and `sys`
 */
export function delegateMemoryController(root = '/'): void {
  const own = cgroupsOf('memory', root).at(-1)
  if (own?.version !== 2 || basename(own.path) === NODE_LEAF) return
  if (!listsMemory(own.path, 'cgroup.controllers') || listsMemory(own.path, 'cgroup.subtree_control')) return
  const ancestry = new Set<number>()
  for (let pid = process.pid; pid > 0; pid = Number(/^PPid:\s+(\d+)/m.exec(readOrEmpty(root, `proc/${pid}/status`))?.[1] ?? 0)) {
    ancestry.add(pid)
  }
  const members = processesIn(own.path)
  // A login shell would stay in the child after the node has ended.
  const isNode = (pid: number) => pid === process.pid || /node|mesh|init|tini/i.test(readOrEmpty(root, `proc/${pid}/comm`))
  if (!members.every(pid => ancestry.has(pid) && isNode(pid))) return
  try {
    mkdirSync(join(own.path, NODE_LEAF), { recursive: true })
    for (const pid of members) writeFileSync(join(own.path, NODE_LEAF, 'cgroup.procs'), String(pid))
    writeFileSync(join(own.path, 'cgroup.subtree_control'), '+memory')
  } catch {
    // The cgroup has not been delegated to this user, so jobs run without cgroups.
  }
}

/** The cgroup of one process of a job and its descendants. */
export class JobCgroup {
  readonly path: string
  readonly #version: Cgroup['version']

  private constructor({ path, version }: Cgroup) {
    this.path = path
    this.#version = version
  }

  /**
   * Returns undefined if this process may not create memory cgroups.
   *
   * @param root - the folder that holds `proc` and `sys`
   */
  static create(limitBytes: number | undefined, root = '/'): JobCgroup | undefined {
    const own = cgroupsOf('memory', root).at(-1)
    if (own === undefined) return undefined
    const parent = basename(own.path) === NODE_LEAF ? dirname(own.path) : own.path
    if (own.version === 2 && !listsMemory(parent, 'cgroup.subtree_control')) return undefined
    try {
      removeStale(parent)
      const cgroup = new JobCgroup({ version: own.version, path: mkdtempSync(join(parent, JOB_PREFIX)) })
      if (limitBytes !== undefined) cgroup.#limit(limitBytes)
      return cgroup
    } catch {
      // The hierarchy is read-only or belongs to another user, as in most containers and Slurm jobs.
      return undefined
    }
  }

  /** Returns a cgroup that another process has created. */
  static at(path: string): JobCgroup {
    return new JobCgroup({ path, version: existsSync(join(path, 'cgroup.controllers')) ? 2 : 1 })
  }

  /** Whether the kernel has killed a process because this cgroup, and not the machine, was out of memory. */
  hasExceededLimit(): boolean {
    const count = (file: string, name: string) => Number(new RegExp(`^${name} (\\d+)`, 'm').exec(readOrEmpty(this.path, file))?.[1] ?? 0)
    if (this.#version === 2) return count('memory.events', 'oom') > 0 && count('memory.events', 'oom_kill') > 0
    const [peak, limit] = ['max_usage', 'limit'].map(name => Number(readOrEmpty(this.path, `memory.${name}_in_bytes`)))
    return count('memory.oom_control', 'oom_kill') > 0 && peak! >= 0.99 * limit!
  }

  /** Kills the processes that are left, and removes the cgroup. If one cannot be killed in time, a later job removes the cgroup. */
  async remove(): Promise<void> {
    for (let attempt = 0; attempt < REMOVE_ATTEMPTS && !removeIfEmpty(this.path); attempt++) {
      for (const pid of processesIn(this.path)) {
        try {
          process.kill(pid, 'SIGKILL')
        } catch {
          // It has ended since it was listed.
        }
      }
      await sleep(REMOVE_INTERVAL_MS)
    }
  }

  /** Swap counts too, or a job that leaks memory would fill it. The files for swap exist only if the kernel accounts for it. */
  #limit(bytes: number): void {
    const [memory, swap, swapBytes] =
      this.#version === 2 ? ['memory.max', 'memory.swap.max', 0] : ['memory.limit_in_bytes', 'memory.memsw.limit_in_bytes', bytes]
    writeFileSync(join(this.path, memory), String(bytes))
    if (existsSync(join(this.path, swap))) writeFileSync(join(this.path, swap), String(swapBytes))
  }
}

function listsMemory(cgroup: string, file: string): boolean {
  return readOrEmpty(cgroup, file).split(' ').includes('memory')
}

/** A process of another PID namespace is listed as 0, which must never be signalled. */
function processesIn(cgroup: string): number[] {
  return (readOrEmpty(cgroup, 'cgroup.procs').match(/^[1-9]\d*$/gm) ?? []).map(Number)
}

function removeStale(parent: string): void {
  for (const name of readdirSync(parent).filter(name => name.startsWith(JOB_PREFIX))) {
    const created = statSync(join(parent, name), { throwIfNoEntry: false })?.ctimeMs ?? Date.now()
    if (Date.now() - created > STALE_AFTER_MS) removeIfEmpty(join(parent, name))
  }
}

/** Returns whether the cgroup is gone. The kernel refuses to remove one that has processes. */
function removeIfEmpty(cgroup: string): boolean {
  try {
    rmdirSync(cgroup)
    return true
  } catch (error) {
    return (error as NodeJS.ErrnoException).code === 'ENOENT'
  }
}
