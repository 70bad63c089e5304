import { SGD_FORMS } from '../../native/index.ts'
import type { UpdateKernels } from '../toolkit/kernels.ts'
import type { UpdateRule } from '../toolkit/segments.ts'
import type { SgdSpec } from './settings.ts'

/**
 * Stochastic gradient descent, in any of the forms that the `sgd` kernel implements ({@link SGD_FORMS}).
 *
 * @see Caffe, `src/caffe/solvers/sgd_solver.cpp` and `nesterov_solver.cpp`; Sutskever et al. 2013 for the PyTorch form
 */
export function sgd<T>(spec: SgdSpec, kernels: UpdateKernels<T>): UpdateRule<T> {
  const { momentum = 0, weightDecay = 0, l1 = 0 } = spec
  const form = sgdForm(spec)
  const part = spec.form === 'caffe' ? 'momentum with rate' : 'momentum'
  return {
    parts: momentum === 0 ? [] : [part],
    update: ({ w, g, state: [v], segment: { decayMult }, rate, scale }) =>
      kernels.sgd(form, w, g, v, Float32Array.of(scale, weightDecay * decayMult, l1 * decayMult, rate, momentum, 1 + momentum))
  }
}

function sgdForm({ form = 'pytorch', momentum = 0, nesterov = false }: SgdSpec): number {
  return momentum === 0 ? 0 : SGD_FORMS.indexOf(`${form}${nesterov ? '-nesterov' : ''}`)
}
