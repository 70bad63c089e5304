import type { Clock } from '../../../../common/index.ts'

/** What the parts of a synchronous trainer's steps take. */
export class StepTimes {
  readonly #clock: Pick<Clock, 'now'>
  /** Whether the strategy exchanges between steps, and not in them. */
  readonly #rounds: boolean
  /** When the first floats of the step's gradients went to the exchange. */
  #begun: number | undefined
  #computed = 0
  #applied: number | undefined
  #between = 0

  constructor(clock: Pick<Clock, 'now'>, rounds: boolean) {
    this.#clock = clock
    this.#rounds = rounds
  }

  /** The strategy has done with the last step. */
  next(): void {
    this.#between = this.#rounds && this.#applied !== undefined ? this.#clock.now() - this.#applied : 0
  }

  /** The gradients of a step are begun. */
  computes(): void {
    this.#begun = undefined
  }

  exchanges(): void {
    this.#begun ??= this.#clock.now()
  }

  computed(): void {
    this.#computed = this.#clock.now()
  }

  /** The step is about to be applied. @returns how long its exchange took after its gradients were there, and before, ms */
  exchanged(): { exchangeMs: number; aheadMs: number } {
    const now = this.#clock.now()
    this.#applied = now
    return { exchangeMs: now - this.#computed + this.#between, aheadMs: Math.max(0, this.#computed - (this.#begun ?? this.#computed)) }
  }

  /** It has been. @returns how long that took, ms */
  applied(): number {
    const now = this.#clock.now()
    const took = now - this.#applied!
    this.#applied = now
    return took
  }
}
