// Refuses the options that do not apply to a job's kind, as their declarations say. Those that a release has accepted get a warning
// instead. Commands import this file, so it loads nothing heavy.
import { InvalidParametersError } from '../../common/index.ts'
import { appliesTo, type Declaration, type Declarations, dashed, type ModelKind, refusalOf } from '../../common/options/index.ts'
import { projectOptions } from '../../files/projects/options.ts'
import { parseModelReference } from '../names/model.ts'
import { isKerasFile, isOwnData, PYTORCH_ENGINE } from '../names/pytorch.ts'
import { defaultOptimizer } from '../optimizers/settings.ts'
import { DEFAULT_BATCH, jobOptions } from './options/index.ts'
import type { JobSpec } from './spec.ts'

const specOptions: Declarations = { ...jobOptions, ...projectOptions }

/** The flags that release 0.3.0 accepted, although they had no effect. */
const IGNORED_FLAGS: Partial<Record<ModelKind, string[]>> = {
  script: ['shareData', 'dataOption', 'optimizerOption', 'warmUp', 'warmUpFrom'],
  keras: ['syncBatchNorm']
}

/** Release 0.3.0 required these in every specification, so programs give them arbitrary values for a script. */
const PLACEHOLDERS = ['epochs', 'batch', 'globalBatch', 'lr', 'optimizer', 'schedule']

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

/**
 * Returns the flags without those that this kind of job ignores, and warns about each of them.
 *
 * @throws InvalidParametersError if any other flag does not apply to this kind of job, even if it has its default value
 */
export function applicableFlags<Flags extends object>(
  options: Declarations,
  flags: Flags,
  kind: ModelKind,
  warn: (message: string) => void
): Flags {
  const names = inapplicable(options, flags, kind)
  const refused = names.find(name => name !== 'solver' && !IGNORED_FLAGS[kind]?.includes(name))
  if (refused !== undefined) throw new InvalidParametersError(refusalOf(`--${dashed(refused)}`, options[refused], kind))
  for (const name of names) {
    if (name === 'solver') warn('--solver names no Caffe solver, so it is read as --model')
    else warn(`ignoring --${dashed(name)}: ${refusalOf('it', options[name], kind)}`)
  }
  return Object.fromEntries(Object.entries(flags).filter(([name]) => !names.includes(name))) as Flags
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

/** Whether release 0.3.0 accepted an option that does not apply to this kind of job, if it came in a specification. */
function isIgnoredField(name: string, kind: ModelKind): boolean {
  const others = ['project', ...PLACEHOLDERS, ...(IGNORED_FLAGS[kind] ?? [])]
  return specOptions[name].to === 'optimizer' || others.includes(name)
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
  const refused = names.find(name => !isIgnoredField(name, kind))
  if (refused !== undefined) throw new InvalidParametersError(refusalOf(`--${dashed(refused)}`, specOptions[refused], kind))
  return names.length === 0 ? [] : [`these settings do not apply to this kind of job, and have no effect: ${names.join(', ')}`]
}

/** Returns a specification without the optional fields that {@link checkFieldsApply} warns about, so that no node acts on them. */
export function withoutIgnored<Spec extends JobSpec>(spec: Spec): Spec {
  const ignored = ['shareData', 'syncBatchNorm', 'project'].filter(name => !appliesTo(specOptions[name], kindOf(spec)))
  return Object.fromEntries(Object.entries(spec).filter(([key]) => !ignored.includes(key))) as Spec
}

/** Returns a specification without the fields that do not apply to its kind. A script keeps the URI that stands for its own data. */
export function withoutInapplicable<Spec extends Partial<JobSpec>>(spec: Spec, kind: ModelKind): Partial<Spec> {
  const fields = Object.entries(specOptions).flatMap(([name, option]) => (appliesTo(option, kind) ? [] : [option.storedAs ?? name]))
  return Object.fromEntries(Object.entries(spec).filter(([key]) => key === 'data' || !fields.includes(key))) as Partial<Spec>
}
