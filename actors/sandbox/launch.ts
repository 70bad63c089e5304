import { type ChildProcess, spawn, spawnSync } from 'node:child_process'
import { accessSync, constants } from 'node:fs'
import { join } from 'node:path'
import type { Duplex } from 'node:stream'
import { OverloadedError } from '../../common/index.ts'
import type { StartedProcess } from '../process/index.ts'
import { framedPort } from './frames.ts'
import type { Grants } from './grants.ts'

export interface LaunchOptions {
  /** Module to run. */
  entry: string
  /** Folders and files that it may read. */
  read: string[]
  /** The folder that it may write to. */
  scratch: string
  /** Its limit on resident memory, in bytes. */
  memory: number
  grants: Grants
  /** Called if the process sends a malformed message. */
  broken(reason: string): void
}

/** The fraction of the memory limit that the JavaScript heap may use. The rest is for buffers, code and stacks. */
const HEAP_FRACTION = 0.75
/** V8 would size the two halves of its young generation by the machine's memory, and they count toward the limit. */
const SEMI_SPACE_FRACTION = 1 / 32
const MAX_SEMI_SPACE_MIB = 64
/** Writable address space that a process may map beyond its limit, because Node reserves more than it uses. */
const RESERVED_BYTES = 1024 * 1024 * 1024

/** glibc would keep the memory of freed arrays of up to 32 MiB each, which counts toward the limit. It must return those of 256 KiB. */
const GLIBC_TUNABLES = `glibc.malloc.mmap_threshold=${2 ** 18}:glibc.malloc.trim_threshold=${2 ** 23}`

/** How long the output of a process is still read after it exits. */
const OUTPUT_DRAIN_MS = 1000

/** Returns a warning for each documented restriction that this machine cannot enforce on deployed actors. */
export function gaps(): string[] {
  const found: string[] = []
  if (process.platform !== 'linux') found.push('the memory and CPU limits of deployed actors are not enforced, because they require Linux')
  else if (usableCommand('setpriv', ['--pdeathsig', 'KILL', '--']) === undefined) {
    found.push('a deployed actor that never yields keeps running if this node is killed; install setpriv (util-linux) to prevent that')
  }
  return found
}

/** Starts a process under Node's permission model and opens a pipe to it. */
export function launch({ entry, read, scratch, memory, grants, broken }: LaunchOptions): StartedProcess {
  const { network, childProcesses, addons } = grants
  const write = [scratch, ...grants.write]
  const node = [
    process.execPath,
    '--permission',
    ...[...new Set([...read, ...grants.read, ...write])].map(path => `--allow-fs-read=${path}`),
    ...[...new Set(write)].map(path => `--allow-fs-write=${path}`),
    // The process needs this to open its pipe. It then gives it up, unless it has the grant.
    '--allow-net',
    ...(childProcesses ? ['--allow-child-process'] : []),
    addons ? '--allow-addons' : '--no-addons',
    `--max-old-space-size=${Math.max(16, Math.floor((memory * HEAP_FRACTION) / 1048576))}`,
    `--max-semi-space-size=${Math.min(MAX_SEMI_SPACE_MIB, Math.ceil((memory * SEMI_SPACE_FRACTION) / 1048576))}`,
    // With these, the process can free the arrays of earlier calls at once.
    '--expose-gc',
    '--no-concurrent-array-buffer-sweeping',
    '--disable-warning=ExperimentalWarning',
    '--disable-warning=SecurityWarning',
    entry,
    ...(network ? ['network'] : [])
  ]
  const [command, ...args] = [...confine(memory), ...node] as [string, ...string[]]
  const child = spawn(command, args, {
    stdio: ['ignore', 'pipe', 'pipe', 'pipe'],
    cwd: scratch,
    // Its own process group lets the node kill its children.
    detached: childProcesses,
    // The node's environment is not inherited, because it may hold keys.
    env: {
      GLIBC_TUNABLES,
      TMPDIR: scratch,
      HOME: scratch,
      TZ: process.env['TZ'] ?? 'UTC',
      ...(childProcesses && { PATH: process.env['PATH'] })
    }
  })
  if (childProcesses) child.once('exit', () => endChildren(child))
  // If file descriptors have run out, the child has no pipes and emits its error later, after this function has thrown.
  child.on('error', () => {})
  const pipe = child.stdio?.[3] as unknown as Duplex | undefined
  if (pipe === undefined) throw new OverloadedError('this node has no file descriptors left for the process of a deployed actor')
  // The exit of the process is reported instead.
  pipe.on('error', () => {})
  return { child, port: framedPort(pipe, broken) }
}

function endChildren({ pid, stdio }: ChildProcess): void {
  try {
    process.kill(-pid!, 'SIGKILL')
  } catch {
    // The process group is already empty.
  }
  // A child that has left the group may hold the pipes open, and the supervisor waits for them to close.
  setTimeout(() => {
    for (const stream of stdio) stream?.destroy()
  }, OUTPUT_DRAIN_MS).unref()
}

/** Returns a chain of wrapper commands. Each applies one restriction and executes the next in the same process; Node comes last. */
function confine(memory: number): string[] {
  return [
    // Bounds what the process can allocate between two checks by the watchdog.
    ...(usableCommand('prlimit', [`--data=${memory + RESERVED_BYTES}`, '--core=0', '--']) ?? []),
    // A process that never yields cannot notice that its node has exited.
    ...(usableCommand('setpriv', ['--pdeathsig', 'KILL', '--']) ?? [])
  ]
}

const tried = new Map<string, boolean>()

/** Returns the command line if a trial run succeeds. A program may be installed although the system forbids what it does. */
function usableCommand(name: string, args: string[]): string[] | undefined {
  const path = process.platform === 'linux' ? pathOf(name) : undefined
  if (path === undefined) return undefined
  const command = [path, ...args]
  const key = command.join(' ')
  const known = tried.get(key)
  if (known !== undefined) return known ? command : undefined
  const { status } = spawnSync(path, [...args, process.execPath, '--version'], { stdio: 'ignore', timeout: 5000 })
  // A trial that timed out or could not start is repeated next time.
  if (status !== null) tried.set(key, status === 0)
  return status === 0 ? command : undefined
}

/** Resolves a program on the node's PATH, because the sandbox process has none. */
function pathOf(name: string): string | undefined {
  for (const folder of (process.env['PATH'] ?? '').split(':')) {
    if (folder === '') continue
    try {
      const path = join(folder, name)
      accessSync(path, constants.X_OK)
      return path
    } catch {}
  }
  return undefined
}
