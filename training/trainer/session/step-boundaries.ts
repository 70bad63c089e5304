import type { Progress } from '../../../jobs/records.ts'
import type { JobSpec } from '../../spec/index.ts'

const DEFAULT_CHECKPOINT_INTERVAL_MS = 15 * 60_000

type Schedule = Pick<JobSpec, 'checkpointEvery' | 'evaluateEvery' | 'evaluateFirst' | 'ownResults'>

/** The tasks that are due at a step boundary. */
export interface Due {
  checkpoint: boolean
  evaluate: boolean
  /** Whether the checkpoint is due only because its interval has passed. */
  timed?: true
}

/** Makes a checkpoint due because its interval has passed, unless it is due anyway. */
export function addTimedCheckpoint(due: Due): void {
  if (!due.checkpoint) due.timed = true
  due.checkpoint = true
}

/**
 * Returns the tasks that became due after step `before`, up to and including step `step`.
 *
 * @param epochEnded - whether an epoch ended in these steps
 */
export function dueAt(
  { checkpointEvery, evaluateEvery, evaluateFirst = false, ownResults }: Schedule,
  before: number,
  step: number,
  epochEnded: boolean
): Due {
  const passed = (every: number) => Math.floor(step / every) > Math.floor(before / every)
  return {
    checkpoint: checkpointEvery === undefined ? epochEnded && !ownResults : step > 0 && passed(checkpointEvery),
    evaluate: evaluateEvery === undefined ? epochEnded : (step > 0 || evaluateFirst) && passed(evaluateEvery)
  }
}

/** Returns the longest time between two checkpoints. Without it, a job with one long epoch would have none until its end. */
export function checkpointIntervalMs({
  checkpointInterval,
  checkpointEvery
}: Pick<JobSpec, 'checkpointInterval' | 'checkpointEvery'>): number {
  return checkpointInterval ?? (checkpointEvery === undefined ? DEFAULT_CHECKPOINT_INTERVAL_MS : Number.POSITIVE_INFINITY)
}

/**
 * Returns the epoch that an evaluation at a step boundary belongs to.
 *
 * @param endedEpoch - the last epoch that ended since the previous boundary; with averaging rounds, the next may already have begun
 */
export function evaluatedEpoch({ epoch, position }: Progress, endedEpoch?: number): number {
  return endedEpoch ?? (position === 0 && epoch > 0 ? epoch - 1 : epoch)
}

/**
 * Runs the checkpoints and evaluations of an asynchronous job in the background, one at a time, while training continues. Tasks that become
 * due in the meantime are merged and start at the first step boundary after that.
 */
export class BoundaryTasks {
  readonly #spec: JobSpec
  readonly #perform: (due: Due, epoch: number | undefined) => Promise<void>
  #checkedStep: number
  #endedEpoch: number | undefined
  #running: Promise<void> | undefined

  /**
   * @param checkedStep - the step up to which all tasks are done, or -1 for a new run
   * @param perform - runs the tasks and must not reject; `epoch` is the last epoch that ended since the previous check, if any
   */
  constructor(spec: JobSpec, checkedStep: number, perform: (due: Due, epoch: number | undefined) => Promise<void>) {
    this.#spec = spec
    this.#checkedStep = checkedStep
    this.#perform = perform
  }

  epochOver(epoch: number): void {
    this.#endedEpoch = epoch
  }

  /** Starts the tasks that are due after `step`, unless earlier ones are still running. Either flag forces a checkpoint. */
  after(step: number, retries = false, isOverdue = false): void {
    if (this.#running !== undefined) return
    const endedEpoch = this.#endedEpoch
    const due = dueAt(this.#spec, this.#checkedStep, step, endedEpoch !== undefined)
    due.checkpoint ||= retries
    if (isOverdue) addTimedCheckpoint(due)
    this.#endedEpoch = undefined
    this.#checkedStep = step
    if (!due.checkpoint && !due.evaluate) return
    this.#running = this.#perform(due, endedEpoch).finally(() => {
      this.#running = undefined
    })
  }

  /** Waits for the running tasks. */
  async idle(): Promise<void> {
    await this.#running
  }
}
