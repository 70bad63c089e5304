/** Runs the jobs of `mesh verify` on an embedded node. python/gradmesh_engine/verify/observer.py is their side. */
import { readdirSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import { DeadlineError } from '../../common/index.ts'
import { time } from '../../common/text/index.ts'
import { prepareRun, type RunContext, type RunFlags, RunRecorder } from '../../library/commands.ts'
import type { JobStatus, NodeService } from '../../node/service-types.ts'
import { causeOf } from '../../training/spec/index.ts'

const FOLDER_VARIABLE = 'GRADMESH_VERIFY'
const POLL_INTERVAL_MS = 50

/** What python/gradmesh_engine/verify/records.py reads. */
export interface Plan {
  role: 'port' | 'reference' | 'first' | 'resumed'
  steps: number
  killAfter?: number
  pauses?: number[]
  /** The port trains on for this long after its `steps`. */
  seconds?: number
  /** The port's micro-batches get this size instead of their own. */
  microBatchSize?: number
}

export interface RunsInit {
  node: NodeService
  context: RunContext
  /** The folder for the records and the runs. */
  folder: string
  signal: AbortSignal
}

/** A job that is being followed into its run folder. */
export class ObservedRun {
  /** Resolves once the job has ended and its files are saved. A failure is in the status, whose message then ends with the traceback. */
  readonly ended: Promise<JobStatus>
  /** The values of the job's environment variables. */
  readonly variables: Record<string, string>
  readonly #init: RunsInit
  readonly #job: string
  #hasEnded = false

  /** @throws InvalidParametersError if the script fails before its first step */
  static async start(init: RunsInit, flags: RunFlags, plan: Plan): Promise<ObservedRun> {
    const { node, context, signal } = init
    writeFileSync(join(init.folder, 'plan.json'), JSON.stringify({ ...plan, trainers: flags.trainers }))
    const env = [...(flags.env ?? []), `${FOLDER_VARIABLE}=${init.folder}`, 'PYTHONBREAKPOINT=0']
    const { spec, folder, resumed } = await prepareRun(context, { ...flags, env, ...(plan.role !== 'port' && { steps: plan.steps }) })
    spec.privateFolder = true
    spec.joinsAtOnce = true
    // The runs of a script without a seed must agree too. python/gradmesh_engine/verify/original.py has the same one.
    spec.drawnSeed = 1
    const { job, settings } = await node.submit(spec, { signal }).catch(error => {
      folder!.abandon()
      throw error
    })
    folder!.begin({ job, spec, settings }, context.date(), resumed)
    const recorder = new RunRecorder(folder!, { service: node }, job, { signal, warn: context.warn, isDiscarded: true })
    return new ObservedRun(init, job, spec.env ?? {}, recorder, () => folder!.close())
  }

  private constructor(init: RunsInit, job: string, variables: Record<string, string>, recorder: RunRecorder, close: () => void) {
    this.#init = init
    this.#job = job
    this.variables = variables
    this.ended = this.#follow(recorder).finally(() => {
      this.#hasEnded = true
      close()
    })
    // Whoever waits for the job gets this error.
    this.ended.catch(() => {})
  }

  /**
   * Waits for a condition, or for the end of the job.
   *
   * @returns false if the job has ended first
   * @throws DeadlineError if no trainer has written a record for `patienceMs`
   */
  async until(condition: () => boolean | Promise<boolean>, patienceMs: number): Promise<boolean> {
    const { folder, signal } = this.#init
    let last = { records: 0, at: performance.now() }
    while (!this.#hasEnded) {
      if (await condition()) return true
      const records = readdirSync(join(folder, 'records')).length
      if (records !== last.records) last = { records, at: performance.now() }
      if (performance.now() - last.at > patienceMs) throw new DeadlineError(`the trainers have done nothing for ${time(patienceMs)}`)
      await sleep(POLL_INTERVAL_MS, undefined, { signal })
    }
    return false
  }

  /** Returns the number of trainers that have run the code after a step. */
  countPaused(step: number): number {
    return readdirSync(this.#init.folder).filter(name => name.startsWith(`reached-${step}-`)).length
  }

  /** Releases the trainers that wait after a step, or the one that waits to join. */
  release(pause: number | 'joining'): void {
    writeFileSync(join(this.#init.folder, `continue-${pause}`), '')
  }

  async hasTrainer(state: 'frozen' | 'stopped'): Promise<boolean> {
    return (await this.#init.node.status()).trainers.some(trainer => trainer.job === this.#job && trainer.state === state)
  }

  stop(): Promise<void> {
    return this.#init.node.stop(this.#job, { signal: this.#init.signal })
  }

  async #follow(recorder: RunRecorder): Promise<JobStatus> {
    const { node, signal } = this.#init
    // Several trainers may report the same traceback.
    const errors = new Set<string>()
    for await (const event of node.follow(this.#job, { signal })) {
      recorder.record(event)
      if (event.type === 'log' && event.level === 'error' && !event.message.includes('(SIGKILL)')) errors.add(event.message)
    }
    signal.throwIfAborted()
    const status = await node.job(this.#job, { signal })
    await recorder.finish(status.state === 'done')
    if (status.state !== 'failed') return status
    const cause = causeOf(status.message ?? 'no reason was given')
    return { ...status, message: [cause, ...[...errors].filter(line => !cause.includes(line))].join('\n  | ') }
  }
}
