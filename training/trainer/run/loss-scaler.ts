import type { LossScaleState } from '../../checkpoint/loss-scale.ts'
import { TAIL } from '../../engines/arenas.ts'
import type { Batch, Engine, Outcome, StepOptions } from '../../engines/engine.ts'
import { firstNonFinite } from '../../engines/finite.ts'
import type { JobSpec } from '../../spec/index.ts'
import type { DivergenceDetector } from './divergence.ts'

/** The initial scale and the growth interval are the defaults of PyTorch's `GradScaler`. All scales are powers of two. */
const INITIAL_SCALE = 2 ** 16
const GROWTH_INTERVAL = 2000
const MIN_SCALE = 1
const MAX_SCALE = 2 ** 24
/** A run has diverged when this many steps in a row overflow at the smallest scale. */
const MAX_OVERFLOWS_AT_MIN_SCALE = 5
const ADVICE = 'lower --lr, check the data for NaN and very large values, or train with --precision fp32'

/** The places of the scaler's numbers in {@link LossScaler.state}. */
const [SCALE, GOOD_STEPS, SKIPPED_STEPS, OVERFLOWS_AT_MIN_SCALE] = [0, 1, 2, 3]
/** The place in the step statistics that marks an overflow. It normally counts correct predictions, which training does not use. */
const OVERFLOW_MARK = 2

/** What the scaler knows of a forward and backward pass. */
interface Pass {
  overflowed: boolean
  /** Whether it handed out gradient buckets before they were checked. */
  bucketed: boolean
  /** Whether its gradients stayed on a device, so that those in the arena are out of date. */
  onDevice: boolean
}

const NO_PASS: Pass = { overflowed: false, bucketed: false, onDevice: false }

/**
 * Dynamic loss scaling for training in float16, for any engine. The engine multiplies the loss by the scale so that small gradients do not
 * round to zero, and divides the gradients by it again. If they overflow, the step is skipped and the scale is halved.
 *
 * An infinity must not reach a strategy: a codec could round it away, error feedback would keep it for ever, and a parameter server would
 * apply it. A trainer therefore replaces a result that overflowed with that of an empty batch, which every strategy handles, and marks the
 * overflow in the step statistics. These are summed without compression, so all ranks of an allreduce see the mark and skip the same step.
 * With local steps, only the trainer that overflowed skips. Under robust aggregation it has no vote, so it cannot veto the step.
 *
 * Gradient buckets are the exception, because they are sent before the pass has ended. They are never compressed, so an infinity in one
 * reaches every rank through the sum.
 *
 * @see Micikevicius et al. 2018, Mixed precision training, arXiv 1710.03740
 */
export class LossScaler {
  /** The numbers that a joining rank receives along with the parameters, so that all ranks of an allreduce keep the same scale. */
  readonly state: Float32Array<ArrayBuffer> = Float32Array.of(INITIAL_SCALE, 0, 0, 0)
  readonly #divergence: DivergenceDetector
  /** Whether the gradients are exchanged in buckets, so that their sum has to be checked. */
  readonly #hasBuckets: boolean
  #pass = NO_PASS
  #skippedLastStep = false
  #lastFiniteLoss = Number.NaN
  #warnedOfLoss = false

  constructor({ buckets = [0] }: { buckets?: number[] }, divergence: DivergenceDetector) {
    this.#hasBuckets = buckets.length > 1
    this.#divergence = divergence
  }

  /** Returns a scaler if the job needs one. bfloat16 does not, because it has the range of float32. */
  static of({ precision }: Pick<JobSpec, 'precision'>, engine: Engine, divergence: DivergenceDetector): LossScaler | undefined {
    return precision === 'fp16' ? new LossScaler(engine.gradients, divergence) : undefined
  }

  /**
   * Runs a pass at the current scale, and discards its result if it overflowed.
   *
   * @param gradients - the arena that the pass fills
   * @param pass - runs the pass with `options`, to which the scale was added
   */
  async compute(
    batch: Batch,
    gradients: Float32Array,
    options: StepOptions,
    pass: (options: StepOptions) => Promise<Outcome>
  ): Promise<Outcome> {
    // The scale applies to the mean loss, as in PyTorch, but engines differentiate the sum over the labels.
    const labels = Math.max(1, batch.count, batch.labels.data instanceof Float32Array ? 0 : batch.labels.data.length)
    const { count } = batch
    const { onReady } = options
    let bucketed = false
    const onBucket = (from: number) => {
      // A device group sums the step statistics last, so they can still carry the mark.
      bucketed = options.keepGradients !== true
      onReady?.(from)
    }
    const lossScale = this.state[SCALE]! / 2 ** Math.round(Math.log2(labels))
    const outcome = await pass({ ...options, lossScale, onReady: onReady && onBucket })
    return this.screen(outcome, gradients, count, bucketed)
  }

  /**
   * Checks the result of a pass over `count` samples. If it overflowed, it is replaced with an empty result that carries the mark.
   *
   * @param bucketed - whether parts of `gradients` are being exchanged already, so that they can be neither checked nor replaced
   */
  screen(outcome: Outcome, gradients: Float32Array, count: number, bucketed = false): Outcome {
    const finiteLoss = Number.isFinite(outcome.lossSum) && Number.isFinite(outcome.denominator)
    if (!finiteLoss) this.#warnOfLoss(outcome.lossSum)
    else if (outcome.denominator > 0) this.#lastFiniteLoss = outcome.lossSum / outcome.denominator
    const overflowed = !finiteLoss || (outcome.overflow ?? (!bucketed && firstNonFinite(gradients) >= 0))
    this.#pass = { overflowed, bucketed, onDevice: outcome.overflow !== undefined }
    if (!overflowed || bucketed) return outcome
    this.discard(gradients, count)
    return { ...outcome, lossSum: 0, denominator: 0, correct: 0 }
  }

  /** Whether the last pass has overflowed. */
  get overflowed(): boolean {
    return this.#pass.overflowed
  }

  /** Treats the last pass as one that overflowed. The parts of a split model do so if any of them did. */
  discard(gradients: Float32Array, count = gradients.at(-1)!): void {
    this.#pass = { ...this.#pass, overflowed: true }
    // Gradients that stayed on a device have no pages on the host, which writing would allocate.
    const tail = gradients.fill(0, this.#pass.onDevice ? -TAIL : 0).subarray(-TAIL)
    tail[OVERFLOW_MARK] = Number.POSITIVE_INFINITY
    tail[TAIL - 1] = count
  }

  /**
   * Decides whether a step must be skipped, and adjusts the scale. Call it once per step, after the exchange.
   *
   * @param gradients - the gradients to apply, followed by their step statistics
   */
  skips(step: number, gradients: Float32Array): boolean {
    const { state } = this
    const tail = gradients.subarray(-TAIL)
    const [, denominator] = tail
    const { overflowed, bucketed, onDevice } = this.#pass
    const skipped = firstNonFinite(this.#hasBuckets && !onDevice ? gradients : tail) >= 0 || (overflowed && (bucketed || denominator === 0))
    this.#pass = NO_PASS
    this.#skippedLastStep = skipped
    if (skipped) state[SKIPPED_STEPS]!++
    state[OVERFLOWS_AT_MIN_SCALE] = skipped && state[SCALE] === MIN_SCALE ? state[OVERFLOWS_AT_MIN_SCALE]! + 1 : 0
    if (state[OVERFLOWS_AT_MIN_SCALE]! >= MAX_OVERFLOWS_AT_MIN_SCALE) {
      this.#divergence.reportOverflow(step, `float16 overflows in every step, even with a loss scale of ${MIN_SCALE}`, ADVICE)
    }
    if (skipped || overflowed) this.#rescale(1 / 2)
    else if (++state[GOOD_STEPS]! >= GROWTH_INTERVAL) this.#rescale(2)
    return skipped
  }

  /** The fields that a metrics event gets. A skipped step has no loss of its own, so it shows this trainer's latest finite loss. */
  metrics(): { lossScale: number; skippedSteps: number; loss?: number } {
    const { scale: lossScale, skippedSteps } = this.save()
    return { lossScale, skippedSteps, ...(this.#skippedLastStep && { loss: this.#lastFiniteLoss }) }
  }

  /** @throws GradmeshError if a run that ends after `steps` steps has skipped them all, so that its model is untrained */
  checkTrained(steps: number): void {
    if (steps === 0 || this.state[SKIPPED_STEPS]! < steps) return
    const advice = 'train for more steps so that the loss scale can adapt, or train with --precision fp32'
    this.#divergence.report(steps, 'float16 overflowed in every step, so the model is untrained', advice)
    this.#divergence.throwIfDiverged()
  }

  save(): LossScaleState {
    return { scale: this.state[SCALE]!, goodSteps: this.state[GOOD_STEPS]!, skippedSteps: this.state[SKIPPED_STEPS]! }
  }

  /** Continues from a checkpoint. Without a saved state, the scaler starts as in a new run. */
  restore({ scale, goodSteps, skippedSteps }: LossScaleState = { scale: INITIAL_SCALE, goodSteps: 0, skippedSteps: 0 }): void {
    this.state.set([bounded(scale), goodSteps, skippedSteps, 0])
  }

  #rescale(factor: number): void {
    this.state[SCALE] = bounded(this.state[SCALE]! * factor)
    this.state[GOOD_STEPS] = 0
  }

  #warnOfLoss(loss: number): void {
    if (this.#warnedOfLoss) return
    this.#warnedOfLoss = true
    this.#divergence.onSkipped?.(`the loss of a batch is ${loss} in float16, so its step is skipped; if that happens often, ${ADVICE}`)
  }
}

function bounded(scale: number): number {
  return Math.min(MAX_SCALE, Math.max(MIN_SCALE, scale))
}
