import type { Engine, EngineArenas } from '../engines/engine.ts'
import { createGradientRule, createOptimizer, type Optimizer, parseSchedule, rateAt, type Schedule } from '../optimizers/index.ts'
import type { JobSpec } from '../service-types.ts'

/** Turns gradients into updates of the parameters and the running statistics. Real and simulated trainers share it. */
export class OptimizerStep {
  readonly optimizer: Optimizer
  /** Adjusts the gradients before the exchange, for a strategy that applies its own update rule instead of the optimizer. */
  readonly adjustGradients: ReturnType<typeof createGradientRule>
  readonly #trainable: number
  readonly #schedule: Schedule
  readonly #lr: number

  constructor({ layout, optimizer }: Engine, spec: Pick<JobSpec, 'optimizer' | 'lr'> & { schedule?: Schedule }) {
    this.optimizer = optimizer ?? createOptimizer(spec.optimizer, layout)
    this.adjustGradients = createGradientRule(spec.optimizer, layout)
    this.#trainable = layout.total
    this.#schedule = parseSchedule(spec.schedule)
    this.#lr = spec.lr
  }

  /** Returns the learning rate after `step` steps. */
  rate(step: number): number {
    return rateAt(this.#schedule, this.#lr, step)
  }

  /**
   * Applies gradients, divided by the denominator in their step statistics.
   *
   * @param scale - multiplies the learning rate; with 0 the weights do not change, but the running statistics are still updated
   */
  apply({ parameters, gradients, optimizer: state }: EngineArenas, step: number, scale: number): void {
    const denominator = gradients[parameters.length + 1]!
    if (denominator === 0) return
    if (scale !== 0) this.optimizer.apply({ parameters, gradients, state, rate: this.rate(step) * scale, scale: 1 / denominator })
    for (let i = this.#trainable; i < parameters.length; i++) parameters[i]! += gradients[i]! / denominator
  }
}
