/** Starts a job's Python code inside its boundary. python/gradmesh_engine/tools/supervisor.py is the other side. */
import { type ChildProcess, spawn } from 'node:child_process'
import { randomUUID } from 'node:crypto'
import { once } from 'node:events'
import { createRequire } from 'node:module'
import { constants, tmpdir } from 'node:os'
import { delimiter, dirname, join } from 'node:path'
import type { Duplex, Readable } from 'node:stream'
import { finished } from 'node:stream/promises'
import { setTimeout as sleep } from 'node:timers/promises'
import { orTimeout } from '../../common/index.ts'
import { bytes } from '../../common/text/index.ts'
import { JobCgroup, ProcessTable, proportionalBytes, residentBytes } from '../../native/index.ts'
import { temporaryFolderOf } from '../../system/disk/index.ts'
import type { JobPython } from './interpreter.ts'
import { jobEnvironment, SecretMask } from './secrets.ts'

const MEMORY_CHECK_INTERVAL_MS = 200
/** How long an exit waits for the output before it. A process that could not be killed may keep the pipes open. */
const OUTPUT_TIMEOUT_MS = 1000
/** The supervisor is killed too if it has not ended this long after the code was killed, for example because a process hangs in a driver. */
const KILL_TIMEOUT_MS = 30_000

export interface JobProcessInit extends JobPython {
  /** The arguments of the interpreter. */
  args: string[]
  cwd: string
  /** Variables that those of the node and of the job override. */
  defaults?: NodeJS.ProcessEnv
  /** Whether the code gets a socket as its descriptor 3. */
  hasChannel?: boolean
}

export interface JobExit {
  code: number | null
  signal: NodeJS.Signals | null
}

/**
 * A Python process of a job. It gets none of the node's credentials, its output has no secrets, and it has the job's temporary folder.
 * The processes that it starts end with it, and it ends with this process.
 */
export class JobProcess {
  readonly stdout: Readable
  readonly stderr: Readable
  /** It exists with `hasChannel`. What arrives through it is not masked. */
  readonly channel: Duplex
  readonly mask: SecretMask
  /** Resolves once all processes have ended and their output has been read. It rejects if the interpreter cannot be started. */
  readonly ended: Promise<JobExit>
  readonly #supervisor: ChildProcess
  readonly #cgroup: JobCgroup | undefined
  readonly #memory: number | undefined
  #isOverLimit = false

  constructor({ python, env: own, folder, memory, args, cwd, defaults, hasChannel }: JobProcessInit) {
    const root = dirname(createRequire(import.meta.url).resolve('gradmesh/package.json'))
    const temporary = temporaryFolderOf(folder ?? randomUUID())
    const env: NodeJS.ProcessEnv = {
      // The kernels of torch.compile would otherwise be in the temporary folder, and be compiled again after each restart.
      TORCHINDUCTOR_CACHE_DIR: join(tmpdir(), `torchinductor_${process.env['LOGNAME'] ?? process.env['USER'] ?? process.getuid?.()}`),
      PYTHONBREAKPOINT: 'gradmesh_breakpoint.pause',
      PYTHONFAULTHANDLER: '1',
      ...defaults,
      ...jobEnvironment({ TMPDIR: temporary, ...own })
    }
    const [startup, debug] = ['startup', 'debugger'].map(name => join(root, 'python/gradmesh_engine', name))
    env['PYTHONPATH'] = [startup, env['PYTHONPATH'], debug].filter(Boolean).join(delimiter)
    this.mask = new SecretMask(process.env, own)
    this.#memory = memory
    this.#cgroup = JobCgroup.create(memory)
    const command = ['-S', join(root, 'python/gradmesh_engine/tools/supervisor.py'), temporary, this.#cgroup?.path ?? '', ...args]
    // The supervisor gets a process group of its own, which Ctrl-C in the node's terminal does not reach.
    this.#supervisor = spawn(python, command, { cwd, env, detached: true, stdio: Array(hasChannel ? 4 : 3).fill('pipe') })
    this.stdout = this.mask.stream(this.#supervisor.stdout!)
    this.stderr = this.mask.stream(this.#supervisor.stderr!)
    this.channel = this.#supervisor.stdio[3] as Duplex
    // A broken pipe means that the process has ended, which `ended` reports.
    for (const pipe of this.#supervisor.stdio) pipe?.on('error', () => {})
    this.ended = this.#watch(memory)
  }

  /** Set if the code has exceeded its memory limit. It is the rest of a sentence whose subject is the process. */
  get overLimit(): string | undefined {
    if (this.#memory === undefined) return undefined
    this.#isOverLimit ||= this.#cgroup?.hasExceededLimit() === true
    if (!this.#isOverLimit) return undefined
    return `used more than its ${bytes(this.#memory)} of memory and was killed; raise --memory, or make the code use less`
  }

  /** Sends a signal to the code's first process. */
  kill(signal: NodeJS.Signals): void {
    this.#supervisor.stdin!.write(`${constants.signals[signal]}\n`)
    if (signal === 'SIGKILL') setTimeout(() => this.#supervisor.kill('SIGKILL'), KILL_TIMEOUT_MS).unref()
  }

  async #watch(memory: number | undefined): Promise<JobExit> {
    const exited = new AbortController()
    try {
      const enforcing = memory === undefined ? undefined : this.#enforce(memory, exited.signal)
      const [code, signal] = await once(this.#supervisor, 'exit')
      exited.abort()
      await enforcing
      return this.overLimit === undefined ? { code, signal } : { code: null, signal: 'SIGKILL' }
    } finally {
      exited.abort()
      await this.#cgroup?.remove()
      await orTimeout<unknown>(Promise.allSettled([finished(this.stdout), finished(this.stderr)]), OUTPUT_TIMEOUT_MS, () => {})
      for (const pipe of this.#supervisor.stdio) pipe?.destroy()
    }
  }

  /** Kills the code once it exceeds its limit. In a cgroup the kernel kills only the largest process, for which the others might wait. */
  async #enforce(limit: number, exited: AbortSignal): Promise<void> {
    const table = new ProcessTable()
    const isOverLimit = async (): Promise<boolean> => {
      if (this.#cgroup !== undefined) return this.#cgroup.hasExceededLimit()
      const [[, ...pids] = []] = await table.families([this.#supervisor.pid ?? -1])
      return (await residentBytes(pids)) > limit && (await proportionalBytes(pids)) > limit
    }
    while (!exited.aborted && !this.#isOverLimit) {
      // The only error is the abort, which ends the loop.
      await sleep(MEMORY_CHECK_INTERVAL_MS, undefined, { signal: exited }).catch(() => {})
      if (!exited.aborted && (await isOverLimit())) this.#isOverLimit = true
    }
    if (this.#isOverLimit) this.kill('SIGKILL')
  }
}
