import { SGD_FORMS } from '../../native/index.ts'
import type { UpdateKernels } from '../toolkit/kernels.ts'
import { power, type UpdateRule } from '../toolkit/segments.ts'
import type { LambSpec, LarsSpec } from './settings.ts'

/**
 * LARS: each parameter tensor has its own learning rate α·r, where r = η·‖w‖ ÷ (‖g‖ + d·‖w‖ + ε). The momentum includes the rate:
 * v ← m·v + α·r·g'; w ← w − v. The trust ratio r is 1 if either norm is 0, and for tensors with a decay_mult of 0, such as biases.
 *
 * @see You, Gitman & Ginsburg 2017, 1708.03888
 */
export function lars<T>(spec: LarsSpec, kernels: UpdateKernels<T>): UpdateRule<T> {
  const { trust = 0.001, momentum = 0.9, nesterov = false, epsilon = 0, weightDecay = 0, l1 = 0 } = spec
  const form = momentum === 0 ? 0 : SGD_FORMS.indexOf(nesterov ? 'caffe-nesterov' : 'caffe')
  return {
    parts: momentum === 0 ? [] : ['momentum with rate'],
    layerwise: true,
    update({ w, g, state: [v], segment: { decayMult }, rate, scale }) {
      const decay = weightDecay * decayMult
      const weights = Math.sqrt(kernels.sumSquares(w))
      const gradients = Math.sqrt(kernels.sumSquares(g)) * scale
      const adapts = decayMult !== 0 && weights > 0 && gradients > 0
      const ratio = adapts ? (trust * weights) / (gradients + decay * weights + epsilon) : 1
      kernels.sgd(form, w, g, v, Float32Array.of(scale, decay, l1 * decayMult, rate * ratio, momentum, 1 + momentum))
    }
  }
}

/**
 * LAMB: Adam's direction with decoupled weight decay, u = m̂ ÷ (√v̂ + ε) + d·w, scaled per parameter tensor: w ← w − α·(‖w‖/‖u‖)·u.
 * The trust ratio is 1 if either norm is 0, and for tensors with a decay_mult of 0.
 *
 * @see You et al. 2019, 1904.00962
 */
export function lamb<T>(spec: LambSpec, kernels: UpdateKernels<T>): UpdateRule<T> {
  const { beta1 = 0.9, beta2 = 0.999, epsilon = 1e-6, weightDecay = 0, l1 = 0 } = spec
  return {
    parts: ['mean', 'square'],
    counts: true,
    layerwise: true,
    update({ w, g, state: [m, v], segment: { decayMult }, rate, scale, step }) {
      const scalars = Float32Array.of(
        ...[scale, 0, l1 * decayMult, rate, epsilon, beta1, 1 - beta1, beta2, 1 - beta2],
        ...[1 / Math.sqrt(1 - power(beta2, step)), 1 / (1 - power(beta1, step)), weightDecay * decayMult]
      )
      const [weights, directions] = kernels.lambMoments(w, g, m!, v!, scalars)
      if (decayMult !== 0 && weights > 0 && directions > 0) scalars[3] = rate * Math.sqrt(weights / directions)
      kernels.lambApply(w, m!, v!, scalars)
    }
  }
}
