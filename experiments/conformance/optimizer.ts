import type { Optimizer } from '../../training/index.ts'
import { createFromPlugin, Guard, guardedOptimizer, type OptimizerPlugin, type OptimizerSettings } from '../../training/plugins/index.ts'
import { lossAt, MINIMUM, SIZE, TENSORS } from './quadratic.ts'

export interface CheckOptimizerOptions {
  /** The settings that differ from the plug-in's defaults. */
  settings?: OptimizerSettings
  /** The learning rate on the test problem, which is a quadratic with a curvature of 1. @default 0.02 */
  lr?: number
}

const STEPS = 100
/** A trainer's arenas continue after the trainable parameters, with running statistics and step statistics. */
const EXTRA = [3, 5, 7, 11]
const LAYOUT = { total: SIZE, parameters: TENSORS.map(tensor => ({ ...tensor, lrMult: 1, decayMult: 1 })) }

/**
 * Checks that an optimizer lowers the loss of a small problem, leaves the gradients and the rest of the arenas alone, applies `scale`, and
 * keeps all of its state in the `state` array, which is what checkpoints and joining trainers receive.
 *
 * @throws InvalidParametersError that describes the first violation
 */
export function checkOptimizer(plugin: OptimizerPlugin<any>, { settings = {}, lr = 0.02 }: CheckOptimizerOptions = {}): void {
  const guard = new Guard('the optimizer')
  const guarded = guardedOptimizer(guard, plugin)
  const create = () => createFromPlugin(guarded, settings, LAYOUT)

  /** @param optimizerOfStep - returns the optimizer for the next step. @param samples - the number of samples that the gradients sum */
  function train(optimizerOfStep: () => Optimizer, samples = 1): Float32Array {
    // Layer-wise optimizers need weights that are not zero.
    const parameters = Float32Array.of(...MINIMUM.map(x => -x), ...EXTRA)
    const state = new Float32Array(create().stateFloats)
    for (let step = 0; step < STEPS; step++) {
      const gradients = Float32Array.of(...MINIMUM.map((x, i) => samples * (parameters[i]! - x)), ...EXTRA)
      const given = gradients.slice()
      optimizerOfStep().apply({ parameters, gradients: given, state, rate: lr, scale: 1 / samples })
      if (!parameters.every(Number.isFinite)) guard.fail(`makes a parameter infinite or NaN in step ${step + 1}`)
      if (given.some((x, i) => x !== gradients[i])) guard.fail('changes the gradients, which other trainers may still be reading')
      if (EXTRA.some((x, i) => parameters[SIZE + i] !== x)) guard.fail('changes floats after the first layout.total parameters')
    }
    return parameters
  }

  const reused = (optimizer: Optimizer) => () => optimizer
  const trained = train(reused(create()))
  const [initial, final] = [lossAt(MINIMUM.map(x => -x)), lossAt(trained)]
  if (!(final < 0.9 * initial)) guard.fail(`does not learn: the loss went from ${initial.toFixed(3)} to ${final.toFixed(3)}`)
  if (train(create).some((x, i) => x !== trained[i])) {
    guard.fail("gives other results when it is created again; keep all state in 'state', and use no random numbers")
  }
  // Multiplying by a power of two is exact.
  if (train(reused(create()), 64).some((x, i) => Math.abs(x - trained[i]!) > 1e-4)) guard.fail("must multiply the gradients by 'scale'")
}
