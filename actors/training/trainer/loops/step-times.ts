import type { Clock } from '../../../../common/index.ts'

/** Measures the phases of a synchronous trainer's steps, in milliseconds. */
export class StepTimes {
  readonly #clock: Pick<Clock, 'now'>
  /** Whether the strategy exchanges in averaging rounds between steps, and not within each step. */
  readonly #rounds: boolean
  #exchangeStartedAt: number | undefined
  #computedAt = 0
  #appliedAt: number | undefined
  /** The time that an averaging round took before the current step. */
  #roundMs = 0

  constructor(clock: Pick<Clock, 'now'>, rounds: boolean) {
    this.#clock = clock
    this.#rounds = rounds
  }

  /** Call it when the strategy requests the next step. */
  stepRequested(): void {
    this.#roundMs = this.#rounds && this.#appliedAt !== undefined ? this.#clock.now() - this.#appliedAt : 0
  }

  computeStarted(): void {
    this.#exchangeStartedAt = undefined
  }

  /** Only the first call in each step counts. */
  exchangeStarted(): void {
    this.#exchangeStartedAt ??= this.#clock.now()
  }

  computeFinished(): void {
    this.#computedAt = this.#clock.now()
  }

  /** Call it just before the update. Returns how long the exchange ran after the backward pass, and how long it overlapped with it. */
  exchangeFinished(): { exchangeMs: number; aheadMs: number } {
    const now = this.#clock.now()
    this.#appliedAt = now
    const aheadMs = Math.max(0, this.#computedAt - (this.#exchangeStartedAt ?? this.#computedAt))
    return { exchangeMs: now - this.#computedAt + this.#roundMs, aheadMs }
  }

  /** Returns how long the update took. */
  updateFinished(): number {
    const now = this.#clock.now()
    const took = now - this.#appliedAt!
    this.#appliedAt = now
    return took
  }
}
