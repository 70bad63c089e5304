// Refuses the options that do not apply to a job's kind, as their declarations say.
// Commands import this file, so it loads nothing heavy.
import { InvalidParametersError } from '../../common/index.ts'
import { appliesTo, type Declaration, type Declarations, dashed, type ModelKind, refusalOf } from '../../common/options/index.ts'
import { projectOptions } from '../../files/projects/options.ts'
import { parseModelReference } from '../names/model.ts'
import { isKerasFile, isOwnData, PYTORCH_ENGINE } from '../names/pytorch.ts'
import { defaultOptimizer } from '../optimizers/settings.ts'
import { DEFAULT_BATCH, jobOptions } from './options/index.ts'
import type { JobSpec } from './spec.ts'

const specOptions: Declarations = { ...jobOptions, ...projectOptions }

export function kindOf({ model, engine, scriptArgs }: Pick<JobSpec, 'model' | 'engine' | 'scriptArgs'>): ModelKind {
  if (scriptArgs !== undefined) return 'script'
  const name = engine ?? parseModelReference(model).implied?.engine ?? 'onnx'
  if (name === PYTORCH_ENGINE) return isKerasFile(model) ? 'keras' : 'module'
  if (name !== 'onnx') return 'engine'
  return /\.prototxt$/i.test(model) ? 'caffe' : 'onnx'
}

/** Whether a value asks for anything. A switch that is off does not, nor does the name that stands for a Python file's own data. */
function isUsed(option: Declaration, value: unknown): boolean {
  if (value === undefined || value === false || value === option.implied) return false
  if (option === jobOptions.data) return !isOwnData(String(value))
  return typeof value !== 'object' || Object.keys(value ?? {}).length > 0
}

/** @throws InvalidParametersError if a flag does not apply to this kind of job, even if it has its default value */
export function checkFlagsApply(options: Declarations, flags: object, kind: ModelKind): void {
  const given = flags as Record<string, unknown>
  const refused = Object.keys(options).find(name => !appliesTo(options[name], kind) && isUsed(options[name], given[name]))
  if (refused !== undefined) throw new InvalidParametersError(refusalOf(`--${dashed(refused)}`, options[refused], kind))
}

/** Returns the values of the options that would give this specification, except those that every job gets by default. */
function optionsOf(spec: JobSpec): Record<string, unknown> {
  const { name: optimizer, ...settings } = spec.optimizer
  const { policy, warmUp } = spec.schedule
  const usual: Record<string, unknown> = { ...defaultOptimizer(optimizer) }
  const changed = Object.fromEntries(Object.entries(settings).filter(([key, value]) => value && value !== usual[key]))
  const stored = (name: string, { to, storedAs }: Declaration): unknown => {
    if (to === 'strategy') return spec.strategyOptions?.[storedAs ?? dashed(name)]
    if (to === 'optimizer') return changed[storedAs ?? name]
    return spec[(storedAs ?? name) as keyof JobSpec]
  }
  const values = Object.entries(specOptions).map(([name, option]) => [name, stored(name, option)] as const)
  return {
    ...Object.fromEntries(values.filter(([name, value]) => value !== specOptions[name].default)),
    batch: spec.batch === DEFAULT_BATCH ? undefined : spec.batch,
    optimizer: optimizer === 'sgd' ? undefined : optimizer,
    optimizerOption: changed['groups'],
    schedule: policy === 'fixed' ? undefined : policy,
    warmUp
  }
}

/**
 * Checks a specification as a node receives it, in which a default cannot be told from a value that the user gave.
 *
 * @throws InvalidParametersError if a field does not apply to the job's kind
 */
export function checkFieldsApply(spec: JobSpec): void {
  checkFlagsApply(specOptions, optionsOf(spec), kindOf(spec))
}

/** Returns a specification without the fields that do not apply to its kind. A script keeps the URI that stands for its own data. */
export function withoutInapplicable<Spec extends Partial<JobSpec>>(spec: Spec, kind: ModelKind): Partial<Spec> {
  const fields = Object.entries(specOptions).flatMap(([name, option]) => (appliesTo(option, kind) ? [] : [option.storedAs ?? name]))
  return Object.fromEntries(Object.entries(spec).filter(([key]) => key === 'data' || !fields.includes(key))) as Partial<Spec>
}
