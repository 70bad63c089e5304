import type { Floats, UpdateKernels } from '../toolkit/kernels.ts'
import type { Optimizer, OptimizerLayout } from '../toolkit/optimizer.ts'

/**
 * Adds gradient clipping to an optimizer. If the global L2 norm of the mean gradient exceeds `limit`, the gradient is scaled down to that
 * norm before weight decay. Clipping uses the gradient after the allreduce, so every rank computes the same norm.
 *
 * @see Pascanu, Mikolov & Bengio 2012; Caffe's `clip_gradients`
 */
export function clipped<T extends Floats<T>>(
  optimizer: Optimizer<T>,
  layout: OptimizerLayout,
  limit: number,
  kernels: UpdateKernels<T>
): Optimizer<T> {
  return {
    ...optimizer,
    apply(update) {
      const norm = (update.gradientNorm ?? Math.sqrt(kernels.sumSquares(update.gradients.subarray(0, layout.total)))) * update.scale
      optimizer.apply(norm > limit ? { ...update, scale: update.scale * (limit / norm) } : update)
    }
  }
}
