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

/** What a trainer knows between two steps. */
export interface Boundary {
  /** The step of the previous boundary that was handled, and the present one. */
  before: number
  step: number
  /** Whether an epoch has ended in these steps. */
  epochEnded: boolean
  /** Whether a checkpoint that has failed should be tried again, and whether the job's interval has passed since the last one. */
  isRetryDue: boolean
  isOverdue: boolean
  /** For a script that keeps its best model: whether it has just reported a better score. That takes the place of an evaluation. */
  hasBetterScore?: boolean | undefined
}

/** Decides what is due between two steps, by the job's schedule and by what has happened. */
export function planBoundary(spec: Schedule, { before, step, epochEnded, isRetryDue, isOverdue, hasBetterScore }: Boundary): Due {
  const scheduled = dueAt(spec, before, step, epochEnded)
  const checkpoint = scheduled.checkpoint || isRetryDue
  const evaluate = hasBetterScore ?? scheduled.evaluate
  return isOverdue && !checkpoint ? { checkpoint: true, evaluate, timed: true } : { checkpoint, evaluate }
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
  after(step: number, isRetryDue = false, isOverdue = false): void {
    if (this.#running !== undefined) return
    const endedEpoch = this.#endedEpoch
    const due = planBoundary(this.#spec, { before: this.#checkedStep, step, epochEnded: endedEpoch !== undefined, isRetryDue, isOverdue })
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
