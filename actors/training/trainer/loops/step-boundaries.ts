import type { Progress } from '../../job/records.ts'
import type { JobSpec } from '../../service-types.ts'

/** A checkpoint, and a score on the test data. */
export interface Due {
  saved: boolean
  scored: boolean
}

/**
 * What is due after `step` steps, where what was due until after `before` steps has been dealt with.
 *
 * @param over - whether an epoch has ended between the two
 */
export function dueAt(
  { checkpointEvery, evaluateEvery, evaluateFirst = false }: Pick<JobSpec, 'checkpointEvery' | 'evaluateEvery' | 'evaluateFirst'>,
  before: number,
  step: number,
  over: boolean
): Due {
  const passed = (every: number) => Math.floor(step / every) > Math.floor(before / every)
  return {
    saved: checkpointEvery === undefined ? over : step > 0 && passed(checkpointEvery),
    scored: evaluateEvery === undefined ? over : (step > 0 || evaluateFirst) && passed(evaluateEvery)
  }
}

/**
 * The epoch that a score between two steps belongs to.
 *
 * @param over - the last one that has ended since the border before; where trainers agree every few steps, the next has begun by then
 */
export function scoredEpoch({ epoch, position }: Progress, over?: number): number {
  return over ?? (position === 0 && epoch > 0 ? epoch - 1 : epoch)
}

/**
 * What falls due in a run that halts for nothing: dealt with beside it, one after the other. What falls due meanwhile is due together,
 * after the next step.
 */
export class Borders {
  readonly #spec: JobSpec
  readonly #deal: (due: Due, epoch: number | undefined) => Promise<void>
  /** Steps after which it was last looked. */
  #looked: number
  #over: number | undefined
  #dealing: Promise<void> | undefined

  /**
   * @param looked - steps after which all that was due has been dealt with; −1 where the run begins here
   * @param deal - must not fail; `epoch` is the last one that has ended since the time before, if any has
   */
  constructor(spec: JobSpec, looked: number, deal: (due: Due, epoch: number | undefined) => Promise<void>) {
    this.#spec = spec
    this.#looked = looked
    this.#deal = deal
  }

  epochOver(epoch: number): void {
    this.#over = epoch
  }

  after(step: number): void {
    if (this.#dealing !== undefined) return
    const over = this.#over
    const due = dueAt(this.#spec, this.#looked, step, over !== undefined)
    this.#over = undefined
    this.#looked = step
    if (!due.saved && !due.scored) return
    this.#dealing = this.#deal(due, over).finally(() => {
      this.#dealing = undefined
    })
  }

  /** Waits for what is being dealt with. */
  async idle(): Promise<void> {
    await this.#dealing
  }
}
