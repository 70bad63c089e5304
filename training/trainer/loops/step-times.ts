import type { Clock } from '../../../common/index.ts'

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
  readonly #sumsWaitMs: () => number
  /** When the current step was requested, and what `sumsWaitMs` has returned at the marks of that step. */
  #requestedAt = 0
  #waited = { requested: 0, started: 0 }
  /** How long the previous update went on in the background. */
  #lateUpdateMs = 0
  /** Whether any computation has waited for other ranks. */
  hasSums = false

  /** @param sumsWaitMs - returns how long the rank has waited so far for sums other than the gradients, which counts as exchange */
  constructor(clock: Pick<Clock, 'now'>, rounds: boolean, sumsWaitMs = () => 0) {
    this.#sumsWaitMs = sumsWaitMs
    this.#clock = clock
    this.#rounds = rounds
  }

  /** Call it when the strategy requests the next step. */
  stepRequested(): void {
    this.#roundMs = this.#rounds && this.#appliedAt !== undefined ? this.#clock.now() - this.#appliedAt : 0
    this.#requestedAt = this.#clock.now()
    this.#waited.requested = this.#sumsWaitMs()
  }

  /** Call it when a script has run its optimizer and its code between two steps. */
  updateAwaited(): void {
    this.#lateUpdateMs = Math.max(0, this.#clock.now() - this.#requestedAt - (this.#sumsWaitMs() - this.#waited.requested))
  }

  computeStarted(): void {
    this.#exchangeStartedAt = undefined
    this.#waited.started = this.#sumsWaitMs()
  }

  /** Only the first call in each step counts. */
  exchangeStarted(): void {
    this.#exchangeStartedAt ??= this.#clock.now()
  }

  /** Returns how long the computation has waited for other ranks. */
  computeFinished(): number {
    const waitMs = this.#sumsWaitMs() - this.#waited.started
    this.#computedAt = this.#clock.now()
    this.hasSums ||= waitMs > 0
    return waitMs
  }

  /** Call it just before the update. Returns how long the exchange ran after the backward pass, and how long it overlapped with it. */
  exchangeFinished(): { exchangeMs: number; aheadMs: number } {
    const now = this.#clock.now()
    this.#appliedAt = now
    const aheadMs = Math.max(0, this.#computedAt - (this.#exchangeStartedAt ?? this.#computedAt))
    return { exchangeMs: now - this.#computedAt + this.#roundMs + this.#sumsWaitMs() - this.#waited.requested, aheadMs }
  }

  /** Returns how long the update took. */
  updateFinished(): number {
    const now = this.#clock.now()
    const took = now - this.#appliedAt! + this.#lateUpdateMs
    this.#appliedAt = now
    return took
  }
}
