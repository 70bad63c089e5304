/**
 * Runs a list of jobs on a mesh, in a way that survives the death of this process.
 *
 * Before a job is submitted, a unique name for it is written to disk. The entry is deleted only after the caller has stored the job's
 * result. A later process therefore finds every job that may exist, by its id or else by that name, and follows it instead of submitting
 * it again.
 */
import { randomBytes } from 'node:crypto'
import { join } from 'node:path'
import { checkFormatVersion, GradmeshError, InUseError, InvalidParametersError, NotFoundError, orTimeout } from '../common/index.ts'
import { trainersOf } from '../jobs/records.ts'
import { type KeyValue, openState, type State } from '../mesh/state/index.ts'
import { isFinal, type JobSpec, type JobStatus, type NodeService, type OtherJobSpec } from '../node/service-types.ts'
import { deviceCount } from './mesh-devices.ts'
import { releaseJob } from './release-job.ts'

const FORMAT_VERSION = 1
/** The subfolder that holds the list of unfinished jobs. */
const PENDING_FOLDER = '.jobs'
/** While all devices are in use, the mesh is checked for new ones at this interval. */
const DEVICE_CHECK_INTERVAL_MS = 5000
/** A job's name has at most 64 characters, and ends in a space and eight random digits. */
const MAX_LABEL_LENGTH = 55

/** One job to run. */
export interface JobTask {
  /** Identifies the work. It must be the same in every process that asks for the same work. */
  key: string
  /** The start of the job's name in `mesh jobs`. */
  label: string
  spec: JobSpec | OtherJobSpec
  /** Checks the node's answer to the submission. If it throws an InvalidParametersError, the job is stopped and counts as refused. */
  check?(submitted: Awaited<ReturnType<NodeService['submit']>>): void | Promise<void>
  /** @param adopted - whether an earlier process submitted the job */
  onStart?(job: string, adopted: boolean): void
  /** Follows the job and stores its outcome. When this returns, the job is stopped if it still runs, and the mesh may delete it. */
  collect(job: string, signal: AbortSignal): Promise<void>
  /** Called if the job was refused, or if the mesh has lost its results. It may throw to end the whole run. */
  onError(error: GradmeshError, job?: string): void
}

export interface JobRunnerOptions {
  /** A node on this machine. */
  service: NodeService
  /** Whether the node's mesh ends with this process, so that its jobs do too. */
  temporary?: boolean
  /** The most jobs at a time. @default as many as the mesh has devices for */
  parallel?: number
  /** Receives each distinct warning once. */
  warn?(message: string): void
  /** Receives the ids of the jobs that continue on the mesh after an interruption or an error. */
  onDetach?(jobs: string[]): void
}

/** A job that was submitted, or that may have been. */
interface Pending {
  formatVersion: number
  mesh: string
  name: string
  /** The job's id, once the node has answered. */
  job?: string
}

export class JobRunner {
  readonly #options: JobRunnerOptions
  readonly #state: State
  readonly #stored: KeyValue
  readonly #mesh: string
  readonly #pending = new Map<string, Pending>()
  readonly #warned = new Set<string>()

  private constructor(folder: string, mesh: string, options: JobRunnerOptions) {
    this.#options = options
    this.#mesh = mesh
    this.#state = lock(folder)
    this.#stored = this.#state.kv('pending')
  }

  /**
   * Locks an output folder while `work` runs jobs for it. If `work` succeeds, the jobs of earlier processes that it did not ask for are
   * stopped. If it throws, all jobs continue.
   *
   * @throws InUseError if another process uses the folder
   * @throws InvalidParametersError if the folder has unfinished jobs on another mesh
   */
  static async use<T>(folder: string, options: JobRunnerOptions, signal: AbortSignal, work: (runner: JobRunner) => Promise<T>): Promise<T> {
    const runner = new JobRunner(folder, (await options.service.status({ signal })).mesh, options)
    try {
      runner.#load(folder)
      const result = await work(runner)
      await runner.stopOthers(new Set(), signal)
      return result
    } finally {
      runner.#state.close()
      const jobs = [...runner.#pending.values()].flatMap(({ job }) => job ?? [])
      if (jobs.length > 0 && !options.temporary) options.onDetach?.(jobs)
    }
  }

  /**
   * Runs the tasks in order. It submits only as many jobs as the mesh has devices for, because more would preempt each other.
   */
  async run(tasks: readonly JobTask[], signal: AbortSignal): Promise<void> {
    const failure = new AbortController()
    const either = AbortSignal.any([signal, failure.signal])
    /** The number of devices of each job that is being followed. */
    const active = new Map<Promise<void>, number>()
    const follow = (task: JobTask, job: string, adopted: boolean) => {
      task.onStart?.(job, adopted)
      const finished: Promise<void> = this.#finish(task, job, either)
        .catch(error => failure.abort(error))
        .finally(() => active.delete(finished))
      active.set(finished, devicesOf(task))
    }
    try {
      const missing: JobTask[] = []
      for (const task of tasks) {
        const job = await this.#adopt(task.key, either)
        if (job === undefined) missing.push(task)
        else follow(task, job, true)
      }
      for (const task of missing) {
        while (!(await this.#hasRoom(task, active, either))) {
          if (active.size > 0) await orTimeout(Promise.race(active.keys()), DEVICE_CHECK_INTERVAL_MS, () => {})
        }
        const job = await this.#submit(task, either)
        if (job !== undefined) follow(task, job, false)
      }
    } catch (error) {
      failure.abort(error)
    }
    await Promise.all(active.keys())
    either.throwIfAborted()
  }

  /** Stops the jobs that an earlier process submitted for other tasks than these, as happens when the user has changed the settings. */
  async stopOthers(keys: ReadonlySet<string>, signal: AbortSignal): Promise<void> {
    for (const [key, pending] of this.#pending) {
      if (keys.has(key)) continue
      const status = await this.#lookUp(pending, signal)
      if (status !== undefined && !isFinal(status.state)) {
        this.#warn(`stopping job ${status.job} of an earlier command, because the current settings do not need it`)
        await this.#options.service.stop(status.job, { signal })
      }
      this.#forget(key)
    }
  }

  #load(folder: string): void {
    const path = join(folder, PENDING_FOLDER)
    const entries = this.#stored.entries().map(([key, value]) => [key, JSON.parse(new TextDecoder().decode(value)) as Pending] as const)
    for (const [key, pending] of entries) {
      checkFormatVersion(path, pending.formatVersion, FORMAT_VERSION)
      if (pending.mesh !== this.#mesh) {
        throw new InvalidParametersError(
          `${folder} has unfinished jobs on another mesh; start a node of that mesh or select one with --node, or delete ${path} to give them up`
        )
      }
      this.#pending.set(key, pending)
    }
  }

  /** Returns the job that an earlier process submitted for a task, if it is still of use. */
  async #adopt(key: string, signal: AbortSignal): Promise<string | undefined> {
    const pending = this.#pending.get(key)
    if (pending === undefined) return undefined
    const status = await this.#lookUp(pending, signal)
    // A node stops a job whose submitter goes away before it has received the job's id. The user may have stopped the job, too.
    if (status !== undefined && status.state !== 'stopping' && status.state !== 'stopped') {
      this.#remember(key, { ...pending, job: status.job })
      return status.job
    }
    if (pending.job !== undefined) {
      this.#warn(`job ${pending.job} ${status === undefined ? 'is no longer known to the mesh' : 'was stopped'}, so it is submitted again`)
    }
    this.#forget(key)
    return undefined
  }

  async #lookUp({ job, name }: Pending, signal: AbortSignal): Promise<JobStatus | undefined> {
    try {
      return await this.#options.service.job(job ?? name, { signal })
    } catch (error) {
      if (error instanceof NotFoundError) return undefined
      throw error
    }
  }

  /** A single job is always submitted, so that the node can explain if the mesh is too small for it. */
  async #hasRoom(task: JobTask, active: ReadonlyMap<unknown, number>, signal: AbortSignal): Promise<boolean> {
    signal.throwIfAborted()
    if (active.size === 0) return true
    const { service, parallel = Number.POSITIVE_INFINITY } = this.#options
    if (active.size >= parallel) return false
    const { members } = await service.status({ signal })
    const { spec } = task
    const needed = devicesOf(task)
    // The queue gives a job only GPUs if there are enough of them.
    const gpus = spec.where?.['device'] === undefined ? deviceCount(members, { ...spec.where, device: 'gpu' }) : 0
    const devices = gpus >= needed ? gpus : deviceCount(members, spec.where)
    return [...active.values()].reduce((sum, own) => sum + own, needed) <= devices
  }

  /** @returns undefined if the job was refused */
  async #submit(task: JobTask, signal: AbortSignal): Promise<string | undefined> {
    const { service } = this.#options
    const name = `${task.label.slice(0, MAX_LABEL_LENGTH).toWellFormed()} ${randomBytes(4).toString('hex')}`
    const pending: Pending = { formatVersion: FORMAT_VERSION, mesh: this.#mesh, name }
    this.#remember(task.key, pending)
    let job: string | undefined
    try {
      const submitted = await service.submit({ ...task.spec, name }, { signal })
      job = submitted.job
      this.#remember(task.key, { ...pending, job })
      await task.check?.(submitted)
      for (const warning of submitted.warnings) this.#warn(warning)
      return job
    } catch (error) {
      // After any error but a refusal the job may exist, so its entry stays.
      if (!(error instanceof GradmeshError) || error.exitCode !== 2) throw error
      if (job !== undefined) await service.stop(job, { signal })
      this.#forget(task.key)
      task.onError(error)
      return undefined
    }
  }

  async #finish(task: JobTask, job: string, signal: AbortSignal): Promise<void> {
    const { service } = this.#options
    let isCollected = false
    try {
      await task.collect(job, signal)
      isCollected = true
    } catch (error) {
      if (!(error instanceof NotFoundError)) throw error
      task.onError(error, job)
    }
    const status = await this.#lookUp(this.#pending.get(task.key)!, signal)
    if (status !== undefined && !isFinal(status.state)) await service.stop(job, { signal })
    if (isCollected) await releaseJob(service, job, { signal, warn: message => this.#warn(message) })
    this.#forget(task.key)
  }

  #remember(key: string, pending: Pending): void {
    if (!this.#options.temporary) this.#stored.put(key, new TextEncoder().encode(JSON.stringify(pending)))
    this.#pending.set(key, pending)
  }

  #forget(key: string): void {
    this.#stored.delete(key)
    this.#pending.delete(key)
  }

  #warn(message: string): void {
    if (!this.#warned.has(message)) this.#options.warn?.(message)
    this.#warned.add(message)
  }
}

/** A script that runs as plain Python would has no number of trainers. */
function devicesOf({ spec: { trainers = 1 } }: JobTask): number {
  return trainersOf({ trainers }).min
}

/** The kernel releases the lock however the process ends. */
function lock(folder: string): State {
  try {
    return openState(join(folder, PENDING_FOLDER))
  } catch (cause) {
    if (cause instanceof InUseError)
      throw new InUseError(`another command is using ${folder}; wait for it, or give another --out`, { cause })
    if (!(cause instanceof InvalidParametersError)) throw cause
    throw new InvalidParametersError(`cannot write to the output folder ${folder}: ${((cause.cause ?? cause) as Error).message}`, { cause })
  }
}
