/** Starts a job's Python code inside its boundary. */
import { randomUUID } from 'node:crypto'
import { constants, tmpdir } from 'node:os'
import { delimiter, join } from 'node:path'
import type { Duplex, Readable } from 'node:stream'
import { finished } from 'node:stream/promises'
import { setTimeout as sleep } from 'node:timers/promises'
import { orTimeout } from '../../common/index.ts'
import { bytes } from '../../common/text/index.ts'
import { type JobCgroup, ProcessTable, proportionalBytes, residentBytes } from '../../native/index.ts'
import { temporaryFolderOf } from '../../system/disk/index.ts'
import type { JobPython } from './interpreter.ts'
import { jobEnvironment } from './node-variables.ts'
import { SecretMask } from './secrets.ts'
import { engineFolder, type JobExit, type PythonCommand, type Supervisor, startSupervisor } from './supervisor.ts'

const MEMORY_CHECK_INTERVAL_MS = 200
/** How long an exit waits for the output before it. A process that could not be killed may keep the pipes open. */
const OUTPUT_TIMEOUT_MS = 1000
/** The supervisor is killed too if it has not ended this long after the code was killed, for example because a process hangs in a driver. */
const KILL_TIMEOUT_MS = 30_000

export interface JobProcessInit extends JobPython {
  /** The arguments of the interpreter. */
  args: string[]
  /** The arguments of the script, if it gets them in another way. */
  scriptArgs?: string[] | undefined
  cwd: string
  /** Variables that those of the node and of the job override. */
  defaults?: NodeJS.ProcessEnv
  /** Whether the code gets a socket as its descriptor 3. */
  hasChannel?: boolean
}

export function commandOf({ python, env: own, memory, args, defaults }: JobProcessInit): PythonCommand {
  const env: NodeJS.ProcessEnv = {
    // The kernels of torch.compile would otherwise be in the temporary folder, and be compiled again after each restart.
    TORCHINDUCTOR_CACHE_DIR: join(tmpdir(), `torchinductor_${process.env['LOGNAME'] ?? process.env['USER'] ?? process.getuid?.()}`),
    PYTHONBREAKPOINT: 'gradmesh_breakpoint.pause',
    PYTHONFAULTHANDLER: '1',
    ...defaults,
    ...jobEnvironment(own)
  }
  if (own['TMPDIR'] === undefined) delete env['TMPDIR']
  env['PYTHONPATH'] = [join(engineFolder(), 'startup'), env['PYTHONPATH'], join(engineFolder(), 'debugger')].filter(Boolean).join(delimiter)
  return { python, args, env, memory }
}

export function temporaryFolderFor({ folder }: JobProcessInit): string {
  return temporaryFolderOf(folder ?? randomUUID())
}

/**
 * A Python process of a job. It gets none of the node's secrets, its output has no secrets, and it has the job's temporary folder.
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
  readonly #supervisor: Supervisor
  readonly #cgroup: JobCgroup | undefined
  readonly #memory: number | undefined
  #isOverLimit = false

  /** @param taken - the supervisor of a spare that has been started in the same way */
  constructor(init: JobProcessInit, taken?: Supervisor) {
    const { env, memory, cwd, hasChannel } = init
    this.mask = new SecretMask(process.env, env, init.scriptArgs ?? init.args)
    this.#memory = memory
    this.#supervisor = taken ?? startSupervisor(commandOf(init), { cwd, temporary: temporaryFolderFor(init), hasChannel })
    this.#cgroup = this.#supervisor.cgroup
    const [, stdout, stderr, channel] = this.#supervisor.pipes
    this.stdout = this.mask.stream(stdout!)
    this.stderr = this.mask.stream(stderr!)
    this.channel = channel!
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
    this.#supervisor.pipes[0]!.write(`${constants.signals[signal]}\n`)
    if (signal === 'SIGKILL') setTimeout(() => this.#supervisor.kill(), KILL_TIMEOUT_MS).unref()
  }

  async #watch(memory: number | undefined): Promise<JobExit> {
    const exited = new AbortController()
    try {
      const enforcing = memory === undefined ? undefined : this.#enforce(memory, exited.signal)
      const exit = await this.#supervisor.exited
      exited.abort()
      await enforcing
      return this.overLimit === undefined ? exit : { code: null, signal: 'SIGKILL' }
    } finally {
      exited.abort()
      await this.#cgroup?.remove()
      await orTimeout<unknown>(Promise.allSettled([finished(this.stdout), finished(this.stderr)]), OUTPUT_TIMEOUT_MS, () => {})
      for (const pipe of this.#supervisor.pipes) pipe.destroy()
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
