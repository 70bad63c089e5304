import { InvalidParametersError } from '../../common/index.ts'
import { hostKernels } from './kernels.ts'
import type { Optimizer, OptimizerLayout } from './optimizer.ts'
import { type OptimizerDefinition, optimizerOf } from './segments.ts'

/** The settings of an optimizer plug-in, by name. */
export type OptimizerSettings = Record<string, number | string | boolean>

/** The default export of a module that defines an optimizer. */
export interface OptimizerPlugin<S extends OptimizerSettings = OptimizerSettings> {
  readonly name: string
  /** Every setting with its default value. A job may give only these settings, each with a value of the same type. */
  readonly defaults: S
  /** Creates the optimizer for one model. @throws InvalidParametersError if a setting is out of range */
  create(settings: S, layout: OptimizerLayout): Optimizer
}

/**
 * Creates a plug-in's optimizer with the settings that a job gives and the defaults of the others.
 *
 * @throws InvalidParametersError for a setting that the plug-in does not declare, or that has another type than its default
 */
export function createFromPlugin(plugin: OptimizerPlugin<any>, given: Record<string, unknown>, layout: OptimizerLayout): Optimizer {
  const { name, defaults } = plugin
  const settings = { ...defaults }
  for (const [key, value] of Object.entries(given)) {
    if (value === undefined) continue
    if (!Object.hasOwn(defaults, key)) {
      const known = Object.keys(defaults).join(', ') || 'no settings'
      throw new InvalidParametersError(`optimizer '${name}' has no setting '${key.slice(0, 100)}'; it takes ${known}`)
    }
    if (typeof value !== typeof defaults[key]) {
      throw new InvalidParametersError(`'${key}' of optimizer '${name}' must be a ${typeof defaults[key]}, not ${String(value)}`)
    }
    settings[key] = value as OptimizerSettings[string]
  }
  return keepingUnused(plugin.create(settings, layout), layout)
}

/** A plug-in need not know about unused parameters, so their values are put back after its update. */
function keepingUnused(optimizer: Optimizer, layout: OptimizerLayout): Optimizer {
  const { name, stateFloats, stateParts } = optimizer
  return {
    name,
    stateFloats,
    stateParts,
    apply(update) {
      const { parameters, usage } = update
      const unused = usage === undefined ? [] : layout.parameters.filter((_, i) => usage[i]!.unused)
      const kept = unused.map(({ offset, size }) => ({ offset, values: parameters.slice(offset, offset + size) }))
      optimizer.apply(update)
      for (const { offset, values } of kept) parameters.set(values, offset)
    }
  }
}

/** Builds an optimizer from its update rule for one segment of the parameters. It lays out the state and applies the rate multipliers. */
export function segmentOptimizer(definition: Omit<OptimizerDefinition<Float32Array>, 'kernels'>): Optimizer {
  return optimizerOf({ ...definition, kernels: hostKernels })
}
