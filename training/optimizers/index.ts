/**
 * @packageDocumentation
 *
 * Optimizers on flat arenas, and learning rate schedules. Updates use deterministic float32 and are bit-identical on every machine.
 *
 * @example
 * import { createOptimizer, parseSchedule, rateAt } from './training/optimizers/index.ts'
 * const layout = { total: 2, parameters: [{ offset: 0, size: 2, lrMult: 1, decayMult: 1 }] }
 * const optimizer = createOptimizer({ name: 'sgd', form: 'caffe', momentum: 0.9, clipNorm: 10 }, layout)
 * const parameters = Float32Array.of(1, 2)
 * const state = new Float32Array(optimizer.stateFloats)
 * const rate = rateAt(parseSchedule({ policy: 'step', gamma: 0.1, stepSize: 1000 }), 0.1, 0)
 * optimizer.apply({ parameters, gradients: Float32Array.of(4, 8), state, rate, scale: 1 / 4 })
 * console.log(parameters) // 0.9, 1.8
 */
import { invariant } from '../../common/index.ts'
import { muon } from '../methods/muon.ts'
import { isPlugin, loadedPlugin } from '../names/plugins.ts'
import { type Floats, hostKernels, type UpdateKernels } from '../toolkit/kernels.ts'
import type { Optimizer, OptimizerLayout, Update } from '../toolkit/optimizer.ts'
import { createFromPlugin, type OptimizerPlugin } from '../toolkit/optimizer-plugin.ts'
import { optimizerOf, type UpdateRule } from '../toolkit/segments.ts'
import { adam } from './adam.ts'
import { adadelta, adagrad, rmsprop } from './adaptive.ts'
import { clipped } from './clipping.ts'
import { gradientsOnly } from './gradients.ts'
import { grouped } from './groups.ts'
import { lamb, lars } from './layerwise.ts'
import { type OptimizerSpec, parseOptimizer } from './settings.ts'
import { sgd } from './sgd.ts'

export type { Floats, UpdateKernels } from '../toolkit/kernels.ts'
export * from '../toolkit/optimizer.ts'
export * from './schedules.ts'
export * from './settings.ts'

/**
 * Creates the optimizer that `spec` describes for the parameters in `layout`.
 *
 * @throws InvalidParametersError for an unknown optimizer, an unknown setting or an invalid value
 */
export function createOptimizer(spec: OptimizerSpec, layout: OptimizerLayout): Optimizer {
  return createOptimizerWith(hostKernels, spec, layout)
}

/** Whether the optimizer, or that of a parameter group, has no device kernels, so that the update must run on the host. */
export function needsHost({ name, groups = [] }: OptimizerSpec): boolean {
  return name === 'muon' || isPlugin(name) || groups.some(group => needsHost(group.optimizer))
}

/** Like {@link createOptimizer}, for arenas that other kernels update, such as those on a GPU. The state has the same layout. */
export function createOptimizerWith<T extends Floats<T>>(
  kernels: UpdateKernels<T>,
  spec: OptimizerSpec,
  layout: OptimizerLayout
): Optimizer<T> {
  return composed(spec, layout, kernels, (spec, layout) => single(spec, layout, kernels))
}

/**
 * Returns a function that applies the clipping, weight decay and multipliers of `spec` to gradients, for strategies that replace the
 * optimizer with their own update rule. The gradients are sums over n samples, where n is the denominator. They are changed in place:
 * g ← lr_mult·(clip·g + n·decay_mult·(weight-decay·w + l1·sign(w))).
 */
export function createGradientRule(spec: OptimizerSpec, layout: OptimizerLayout) {
  const optimizer = composed(spec, layout, hostKernels, gradientsOnly)
  const state = new Float32Array(0)
  return (parameters: Float32Array, gradients: Float32Array, denominator: number, usage?: Update['usage']): void => {
    if (denominator > 0) optimizer.apply({ parameters, gradients, state, rate: denominator, scale: 1 / denominator, usage })
  }
}

function composed<T extends Floats<T>>(
  spec: OptimizerSpec,
  layout: OptimizerLayout,
  kernels: UpdateKernels<T>,
  make: (spec: OptimizerSpec, layout: OptimizerLayout) => Optimizer<T>
): Optimizer<T> {
  const { clipNorm, groups } = parseOptimizer(spec)
  const optimizer = groups === undefined ? make(spec, layout) : grouped(spec, groups, layout, make)
  return clipNorm === undefined ? optimizer : clipped(optimizer, layout, clipNorm, kernels)
}

type RuleFactory = <T>(spec: any, kernels: UpdateKernels<T>) => UpdateRule<T>

/** The optimizers that run on any device. */
const rules: Partial<Record<string, RuleFactory>> = { sgd, adagrad, adadelta, rmsprop, adam, adamw: adam, lars, lamb }

function single<T extends Floats<T>>(spec: OptimizerSpec, layout: OptimizerLayout, kernels: UpdateKernels<T>): Optimizer<T> {
  const { name, clipNorm: _clipNorm, groups: _groups, ...settings } = spec
  const rule = rules[name]
  if (rule !== undefined) return optimizerOf({ name, layout, kernels, ...rule(spec, kernels) })
  invariant((kernels as unknown) === hostKernels, 'an optimizer that needs the host is not created for a device')
  const plugin = name === 'muon' ? muon : loadedPlugin<OptimizerPlugin<any>>('optimizer', name)
  return createFromPlugin(plugin, settings, layout) as Optimizer<any>
}
