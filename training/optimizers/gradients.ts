import { combine } from '../../native/index.ts'
import { hostKernels } from '../toolkit/kernels.ts'
import type { Optimizer, OptimizerLayout } from '../toolkit/optimizer.ts'
import { optimizerOf } from '../toolkit/segments.ts'
import type { OptimizerSpec } from './settings.ts'

/**
 * Returns an optimizer that leaves the parameters unchanged, and applies only regularization and multipliers to the gradients in place:
 *
 *     g ← α·(scale·g + weight-decay·decay_mult·w + l1·decay_mult·sign(w))
 *
 * α is the learning rate times lr_mult. The gradients are not touched if the formula would not change them.
 */
export function gradientsOnly({ weightDecay = 0, l1 = 0 }: OptimizerSpec, layout: OptimizerLayout): Optimizer {
  return optimizerOf({
    name: 'gradients',
    layout,
    kernels: hostKernels,
    parts: [],
    update({ w, g, segment: { decayMult }, rate, scale }) {
      const keep = Math.fround(rate * scale)
      const decay = rate * weightDecay * decayMult
      if (keep !== 1 || decay !== 0) combine(g, w, keep, decay)
      const step = rate * l1 * decayMult
      if (step !== 0) for (let i = 0; i < g.length; i++) g[i]! += step * Math.sign(w[i]!)
    }
  })
}
