import { usageSize } from '../../engines/arenas.ts'
import type { Engine, EngineArenas } from '../../engines/engine.ts'
import {
  createGradientRule,
  createOptimizer,
  type Optimizer,
  type ParameterUsage,
  parseSchedule,
  rateAt,
  type Schedule
} from '../../optimizers/index.ts'
import type { JobSpec } from '../../spec/index.ts'

/** Turns gradients into updates of the parameters and the running statistics. Real and simulated trainers share it. */
export class OptimizerStep {
  readonly optimizer: Optimizer
  /** If it is set, it adds the change that a script has delivered, in the place of {@link apply}. */
  addChange: ((scale: number) => void) | undefined
  readonly #engine: Engine
  readonly #gradientRule: ReturnType<typeof createGradientRule>
  readonly #schedule: Schedule
  readonly #lr: number
  /** For each `parameters` arena: the running statistics from which its current step has started. */
  readonly #started = new WeakMap<Float32Array, Float32Array>()

  constructor(engine: Engine, spec: Pick<JobSpec, 'optimizer' | 'lr'> & { schedule?: Schedule }) {
    this.optimizer = engine.update.optimizer ?? createOptimizer(spec.optimizer, engine.layout)
    this.#engine = engine
    this.#gradientRule = createGradientRule(spec.optimizer, engine.layout)
    this.#schedule = parseSchedule(spec.schedule)
    this.#lr = spec.lr
  }

  /** Returns the learning rate after `step` steps and `epoch` whole epochs. */
  rate(step: number, epoch = 0): number {
    return rateAt(this.#schedule, this.#engine.update.baseRate?.({ step, epoch }) ?? this.#lr, step)
  }

  /** Call it before a forward pass if other trainers can change the parameters until its step is applied. */
  begin(parameters: Float32Array): void {
    this.#started.set(parameters, parameters.slice(this.#engine.layout.total))
  }

  /** Adjusts the gradients before the exchange, for a strategy that applies its own update rule instead of the optimizer. */
  adjustGradients(parameters: Float32Array, gradients: Float32Array, denominator: number): void {
    this.#gradientRule(parameters, gradients, denominator, this.#usage(parameters, gradients))
  }

  /**
   * Applies gradients, divided by the denominator in their step statistics.
   *
   * @param scale - multiplies the learning rate; with 0 the weights do not change, but the running statistics are still updated
   * @param gradientNorm - the norm of the whole model's gradients, if these belong to one part of it
   */
  apply({ parameters, gradients, optimizer: state }: EngineArenas, step: number, scale: number, epoch = 0, gradientNorm?: number): void {
    const denominator = gradients[parameters.length + 1]!
    if (denominator === 0) return
    const usageStart = parameters.length - usageSize(this.#engine)
    if (scale !== 0) {
      const usage = this.#usage(parameters, gradients)
      const toMean = this.#engine.gradients.sumsLoss ? 1 : 1 / denominator
      const factors = { rate: this.rate(step, epoch) * scale, scale: this.#engine.loop.callsOptimizer ? scale : toMean }
      const update = { parameters, gradients, state, ...factors, usage, progress: { step, epoch } }
      if (this.addChange !== undefined) this.addChange(scale)
      else this.optimizer.apply(gradientNorm === undefined ? update : { ...update, gradientNorm })
      for (const [i, { unused }] of usage?.entries() ?? []) if (unused) parameters[usageStart + i]!++
    }
    const { total } = this.#engine.layout
    const started = this.#started.get(parameters)
    for (let i = total; i < usageStart; i++)
      parameters[i] = changedStatistic(parameters[i], gradients[i] / denominator, started?.[i - total] ?? parameters[i])
  }

  /** Reads the statistic of `tracksUsage`. */
  #usage(parameters: Float32Array, gradients: Float32Array): ParameterUsage[] | undefined {
    const start = parameters.length - usageSize(this.#engine)
    // A count can be fractional after the statistics of several trainers were averaged.
    const usage = Array.from(parameters.subarray(start), (missed, i) => ({
      unused: gradients[start + i]! <= 0,
      missed: Math.round(missed)
    }))
    return usage.some(({ unused, missed }) => unused || missed > 0) ? usage : undefined
  }
}

/**
 * Adds a change that was computed from the value `started`. If other trainers have moved the statistic since, the sum could be a negative
 * variance. The result therefore stays between two valid values: the present one, and the one that the step has arrived at.
 */
export function changedStatistic(present: number, change: number, started: number): number {
  const own = started + change
  if (present === started) return own
  // The engine reads its values a moment after `started` was noted, so `own` is only an estimate.
  if (own < 0 && started >= 0 && present >= 0) return present
  return Math.min(Math.max(present + change, Math.min(present, own)), Math.max(present, own))
}
