import type { UpdateKernels } from '../toolkit/kernels.ts'
import type { UpdateRule } from '../toolkit/segments.ts'
import type { AdadeltaSpec, AdagradSpec, RmspropSpec } from './settings.ts'

/**
 * AdaGrad: h ← h + g'²; w ← w − α·g' ÷ (√h + ε). As in Caffe and PyTorch, ε is outside the square root.
 *
 * @see Duchi, Hazan & Singer 2011
 */
export function adagrad<T>({ epsilon = 1e-10, weightDecay = 0, l1 = 0 }: AdagradSpec, kernels: UpdateKernels<T>): UpdateRule<T> {
  return {
    parts: ['sum of squares'],
    update: ({ w, g, state: [h], segment: { decayMult }, rate, scale }) =>
      kernels.adagrad(w, g, h!, Float32Array.of(scale, weightDecay * decayMult, l1 * decayMult, rate, epsilon))
  }
}

/**
 * AdaDelta: h ← ρh + (1−ρ)g'²; s = √((u+ε) ÷ (h+ε)) · g'; u ← ρu + (1−ρ)s²; w ← w − α·s.
 *
 * @see Zeiler 2012, 1212.5701
 */
export function adadelta<T>(
  { rho = 0.9, epsilon = 1e-6, weightDecay = 0, l1 = 0 }: AdadeltaSpec,
  kernels: UpdateKernels<T>
): UpdateRule<T> {
  return {
    parts: ['square', 'step-square'],
    update: ({ w, g, state: [h, u], segment: { decayMult }, rate, scale }) =>
      kernels.adadelta(w, g, h!, u!, Float32Array.of(scale, weightDecay * decayMult, l1 * decayMult, rate, epsilon, rho, 1 - rho))
  }
}

/**
 * RMSProp: h ← ρh + (1−ρ)g'²; w ← w − α·g' ÷ (√h + ε). With momentum, b ← m·b + g' ÷ (√h + ε); w ← w − α·b.
 *
 * @see Tieleman & Hinton 2012, lecture 6.5; the placement of ε and the momentum follow PyTorch
 */
export function rmsprop<T>(spec: RmspropSpec, kernels: UpdateKernels<T>): UpdateRule<T> {
  const { rho = 0.99, epsilon = 1e-8, momentum = 0, weightDecay = 0, l1 = 0 } = spec
  return {
    parts: momentum === 0 ? ['square'] : ['square', 'momentum'],
    update: ({ w, g, state: [h, b], segment: { decayMult }, rate, scale }) =>
      kernels.rmsprop(w, g, h!, b, Float32Array.of(scale, weightDecay * decayMult, l1 * decayMult, rate, epsilon, rho, 1 - rho, momentum))
  }
}
