// Refuses the options that do not apply to a job's kind, as their declarations say. Commands import this file, so it loads nothing heavy.
import { InvalidParametersError } from '../../../common/index.ts'
import { appliesTo, type Declaration, type Declarations, dashed, type ModelKind, refusalOf } from '../../../common/options/index.ts'
import { projectOptions } from '../../projects/options.ts'
import { isKerasFile, isOwnData, PYTORCH_ENGINE } from '../engines/pytorch/names.ts'
import { parseModelReference } from '../model/reference.ts'
import { defaultOptimizer } from '../optimizers/settings.ts'
import { DEFAULT_BATCH, jobOptions } from './options/index.ts'
import type { JobSpec } from './spec.ts'

const specOptions: Declarations = { ...jobOptions, ...projectOptions }

/** Release 0.3.0 required these in every specification, so programs give them arbitrary values for a script. They get a warning. */
const PLACEHOLDERS = ['epochs', 'batch', 'globalBatch', 'lr', 'optimizer']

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

function inapplicable(options: Declarations, values: object, kind: ModelKind): string[] {
  const given = values as Record<string, unknown>
  return Object.keys(options).filter(name => !appliesTo(options[name], kind) && isUsed(options[name], given[name]))
}

/** @throws InvalidParametersError if one of the flags does not apply to this kind of job, even if it has its default value */
export function checkFlagsApply(options: Declarations, flags: object, kind: ModelKind): void {
  const [name] = inapplicable(options, flags, kind)
  if (name !== undefined) throw new InvalidParametersError(refusalOf(`--${dashed(name)}`, options[name], kind))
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

/** Whether release 0.3.0 accepted an option that has no effect on this kind of job. The runs that it stored may still have it. */
function wasIgnored(name: string, kind: ModelKind): boolean {
  if (kind === 'keras') return name === 'syncBatchNorm'
  const isUpdate = specOptions[name].to === 'optimizer' || ['optimizerOption', 'schedule', 'warmUp'].includes(name)
  return kind === 'script' && isUpdate
}

/**
 * Checks a specification as a node receives it, in which a default cannot be told from a value that the user gave.
 *
 * @returns warnings about the fields that have no effect, but that earlier programs and runs may have
 * @throws InvalidParametersError if any other field does not apply to the job's kind
 */
export function checkFieldsApply(spec: JobSpec): string[] {
  const kind = kindOf(spec)
  const names = inapplicable(specOptions, optionsOf(spec), kind)
  const refused = names.find(name => !PLACEHOLDERS.includes(name) && !(spec.resume !== undefined && wasIgnored(name, kind)))
  if (refused !== undefined) throw new InvalidParametersError(refusalOf(`--${dashed(refused)}`, specOptions[refused], kind))
  return names.length === 0 ? [] : [`these settings do not apply to this kind of job, and have no effect: ${names.join(', ')}`]
}

/** Returns a specification without the fields that do not apply to its kind. A script keeps the URI that stands for its own data. */
export function withoutInapplicable<Spec extends Partial<JobSpec>>(spec: Spec, kind: ModelKind): Partial<Spec> {
  const fields = Object.entries(specOptions).flatMap(([name, option]) => (appliesTo(option, kind) ? [] : [option.storedAs ?? name]))
  return Object.fromEntries(Object.entries(spec).filter(([key]) => key === 'data' || !fields.includes(key))) as Partial<Spec>
}
