import { GradmeshError } from '../../../common/index.ts'
import type { StateArenas } from '../../engines/arenas.ts'
import { firstNonFinite } from '../../engines/finite.ts'
import { divergenceMessage } from '../../spec/failure-message.ts'

/** Each step checks this many floats of each arena, or a 64th of the arena if that is more. */
const MIN_FLOATS_PER_STEP = 8192
const STEPS_PER_SWEEP = 64
/** A loss has exploded when it is this many times the first loss, or this many times 1 if the first loss was smaller. */
const EXPLOSION_FACTOR = 10_000
/** A script's loss scaler has halved its scale to nothing after this many skipped steps in a row. */
const MAX_SCALER_SKIPS = 50

/**
 * Detects that a run has diverged, which means that its loss, parameters or optimizer state hold a NaN or an infinity, or that
 * its loss has exploded.
 *
 * The loss is checked in every step. It does not reveal everything, because ReLU and max pooling can hide a NaN and Adam turns an infinite
 * second moment into a zero update. Each step therefore also checks a slice of the state, and all of it is checked before it is written.
 *
 * Robust aggregation outvotes a faulty trainer, so one trainer's values must not fail such a job. With allreduce this needs no special
 * case, because the loss and the gradients of a step are already aggregated. With local steps, a step whose loss is not finite is skipped,
 * and the run has diverged only if the round then fails to produce new, finite parameters.
 */
export class DivergenceDetector {
  /** Set when the run has diverged. Nothing may be computed or written after that. */
  error: GradmeshError | undefined
  /** Called once, when the run diverges. */
  onDiverged: ((error: GradmeshError) => void) | undefined
  /** Called for the first step that is skipped because its loss is not finite. */
  onSkipped: ((message: string) => void) | undefined
  readonly #tensors: readonly { name: string; offset: number; size: number }[]
  readonly #outvoted: boolean
  readonly #ownsOptimizer: boolean
  #skippedBefore = false
  /** The loss of the last step that was skipped in the current round. */
  #skippedLoss: number | undefined
  #sweeps = 0
  #scalerSkips = 0
  #lastLoss = 0

  /**
   * @param tensors - the names and places of the tensors in the parameter arena
   * @param outvoted - whether steps are local and their results are combined by robust aggregation
   * @param ownsOptimizer - false for a script, which sets its own rate, and whose attached objects may hold infinities on purpose
   */
  constructor(tensors: readonly { name: string; offset: number; size: number }[], outvoted: boolean, ownsOptimizer = true) {
    this.#ownsOptimizer = ownsOptimizer
    this.#tensors = tensors
    this.#outvoted = outvoted
  }

  get #lowerRate(): string {
    return this.#ownsOptimizer ? 'lower --lr' : "lower the script's learning rate"
  }

  throwIfDiverged(): void {
    if (this.error !== undefined) throw this.error
  }

  /** Records that the run has diverged. The first finding is kept. */
  report(step: number, finding: string, advice = `${this.#lowerRate}, or check the data for NaN and infinite values`): void {
    if (this.error !== undefined) return
    this.error = new GradmeshError(divergenceMessage(step, finding, advice))
    this.onDiverged?.(this.error)
  }

  /** Records that loss scaling cannot prevent overflows. Under robust aggregation, the other trainers may still make progress. */
  reportOverflow(step: number, finding: string, advice: string): void {
    if (this.#outvoted) this.#skippedLoss = Number.POSITIVE_INFINITY
    else this.report(step, finding, advice)
  }

  /**
   * Checks the loss of a step before its update is applied. Returns whether the update may be applied.
   *
   * @param hasScaler - whether a script's loss scaler gets the update, and skips it if it is not finite
   */
  checkLoss(step: number, lossSum: number, denominator: number, hasScaler = false): boolean {
    this.#scalerSkips = hasScaler && !Number.isFinite(lossSum) ? this.#scalerSkips + 1 : 0
    if (this.#scalerSkips === 1 && !this.#skippedBefore) {
      this.#skippedBefore = true
      this.onSkipped?.(`the loss of step ${step} is ${lossSum}; the script's GradScaler skips such steps`)
    }
    if (this.#scalerSkips > 0 && this.#scalerSkips <= MAX_SCALER_SKIPS) return this.error === undefined
    if (Number.isFinite(lossSum) && Number.isFinite(denominator)) {
      this.#lastLoss = lossSum / denominator
      return this.error === undefined
    }
    const loss = Number.isFinite(denominator) ? lossSum : Number.NaN
    if (!this.#outvoted) {
      // Nothing has been trained before the first step, so the learning rate is not to blame.
      const advice = step === 1 ? 'check the data and the initial weights for NaN, infinite and very large values' : undefined
      this.report(step, `the loss is ${loss}`, advice)
      return false
    }
    if (!this.#skippedBefore) this.onSkipped?.(`the loss of step ${step} is ${loss} on this trainer, which skips such steps`)
    this.#skippedBefore = true
    this.#skippedLoss = loss
    return false
  }

  /**
   * Checks the loss of a checkpoint on samples that this trainer began with. Parameters can be finite and still so large that no run could
   * resume from them, and with dead ReLUs the loss may stay huge for ever without overflowing.
   *
   * @param first - the loss of the batch that those samples came from, when it was first computed
   * @param hasStatistics - whether the model has running statistics; these lag behind early on, so the training loss has to agree
   */
  checkProbe(step: number, loss: number, first: number, hasStatistics: boolean): void {
    const limit = EXPLOSION_FACTOR * Math.max(Math.abs(first), 1)
    if (!Number.isFinite(loss)) this.report(step, `the loss is ${loss}`)
    else if (loss > limit && (!hasStatistics || this.#lastLoss > limit)) {
      this.report(step, `the loss has grown from ${first.toPrecision(3)} to ${loss.toPrecision(3)}`, this.#lowerRate)
    }
  }

  /** Checks the next slice of the parameters and of the optimizer state. Call it after each update. */
  checkSlice(step: number, arenas: StateArenas): void {
    if (this.#outvoted) return
    for (const name of ['parameters', 'optimizer'] as const) {
      const { length } = arenas[name]
      const size = Math.max(MIN_FLOATS_PER_STEP, Math.ceil(length / STEPS_PER_SWEEP))
      if (length > 0) this.#check(step, arenas, name, (this.#sweeps % Math.ceil(length / size)) * size, size)
    }
    this.#sweeps++
  }

  /** Checks whole arenas. @throws GradmeshError if the run has diverged, now or earlier */
  checkState(step: number, arenas: Partial<StateArenas>): void {
    for (const name of ['parameters', 'optimizer', 'state'] as const) this.#check(step, arenas, name, 0, Number.POSITIVE_INFINITY)
    this.throwIfDiverged()
  }

  /** Checks the parameters that a round of local steps has agreed on, given those of the round before. */
  checkRound(step: number, parameters: Float32Array, before: Float32Array): void {
    const loss = this.#skippedLoss
    this.#skippedLoss = undefined
    if (loss === undefined) return
    if (firstNonFinite(parameters) >= 0 || parameters.every((value, i) => value === before[i])) this.report(step, `the loss is ${loss}`)
  }

  #check(step: number, arenas: Partial<StateArenas>, name: keyof StateArenas, start: number, size: number): void {
    if (name === 'optimizer' && !this.#ownsOptimizer) return
    const values = arenas[name]?.subarray(start, start + size)
    const at = values === undefined ? -1 : firstNonFinite(values)
    if (values === undefined || at < 0) return
    const tensor = this.#tensors.find(({ offset, size }) => start + at >= offset && start + at < offset + size)
    const places = { parameters: `parameter '${tensor?.name}'`, optimizer: 'the optimizer state', state: "the strategy's state" }
    this.report(step, `${places[name]} holds ${values[at]}`)
  }
}
