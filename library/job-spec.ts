import { resolve } from 'node:path'
import { InvalidParametersError } from '../common/index.ts'
import { dashed, type OptionValues, optionsFor, valuesFor, withoutImplied } from '../common/options/index.ts'
import type { JobSpec } from '../node/service-types.ts'
import { withPluginPaths } from '../training/names/plugins.ts'
import { isKerasFile, PYTORCH_ENGINE } from '../training/names/pytorch.ts'
import {
  COMPILED_SETTINGS,
  checkFlagsApply,
  DEFAULT_BATCH,
  EXPLICIT_FIELDS,
  jobOptions,
  kindOf,
  MAX_EPOCHS,
  withoutInapplicable
} from '../training/spec/index.ts'
import { dataUri } from './data-uri.ts'
import { trainOptions } from './run-options.ts'
import { isSameAlgorithm, optimizerOf, scheduleOf } from './update-settings.ts'

/** The flags of `mesh train` that describe the job. */
export type JobFlags = OptionValues<typeof jobOptions> & Pick<JobSpec, 'scriptArgs'>

/** The node fills in the other defaults. A sweep finds its finished trials by a hash of these specifications, so the list must not grow. */
const defaults = { ...Object.fromEntries(EXPLICIT_FIELDS.map(name => [name, jobOptions[name].default])), batch: DEFAULT_BATCH }

/**
 * Builds the job that `flags` describe.
 *
 * @param cwd - the base of relative paths in `data`, `weights` and plug-ins
 * @param earlier - the job that is resumed, or the settings in the model file; it supplies every flag that is not given
 * @throws InvalidParametersError if a flag is missing, contradicts another or does not apply to this kind of job
 */
export function jobSpec(flags: JobFlags, cwd: string, earlier?: Partial<JobSpec>): JobSpec {
  if (flags.batch !== undefined && flags.globalBatch !== undefined && !(flags.balance ?? earlier?.balance)) {
    throw new InvalidParametersError('--batch is per trainer and --global-batch is the total: give one of the two')
  }
  if (flags.solver !== undefined && flags.model !== undefined) {
    throw new InvalidParametersError('--solver already names a net: omit --model, or pass only the net with --model')
  }
  const model = flags.solver ?? flags.model ?? earlier?.model
  const data = flags.data ?? earlier?.data
  if (model === undefined) throw new InvalidParametersError('--model is missing; for example --model lenet')
  if (data === undefined) throw new InvalidParametersError('--data is missing; for example --data digits')
  const kind = kindOf({ model, engine: flags.engine ?? earlier?.engine, scriptArgs: flags.scriptArgs ?? earlier?.scriptArgs })
  checkFlagsApply(trainOptions, flags, kind)
  // A stored run may have options that do not apply, such as the epochs that its script has chosen.
  earlier &&= withoutInapplicable(earlier, kind)
  const spec = withoutImplied(jobOptions, {
    ...defaults,
    ...inherited(flags, earlier),
    ...valuesFor(jobOptions, 'spec', flags),
    model,
    data: dataUri(data, flags, cwd),
    optimizer: optimizerOf(flags, earlier?.optimizer),
    schedule: scheduleOf(flags, earlier?.schedule)
  } as JobSpec)
  if (flags.scriptArgs !== undefined) spec.scriptArgs = flags.scriptArgs
  if (kind === 'script') chooseScriptSeed(spec, flags, earlier)
  applyOwnResults(spec, flags, earlier)
  if (spec.engine === PYTORCH_ENGINE && isKerasFile(model)) spec.compiled = compiledSettings(flags, earlier)
  else delete spec.compiled
  if (flags.weights !== undefined) spec.weights = resolve(cwd, flags.weights)
  if (flags.steps !== undefined && flags.epochs === undefined && kind !== 'script') spec.epochs = MAX_EPOCHS
  // If the learning rate decayed until the old last step, it now decays until the new one.
  const { schedule } = spec
  if (flags.steps !== undefined && flags.maxSteps === undefined && 'maxSteps' in schedule && schedule.maxSteps === earlier?.steps)
    spec.schedule = { ...schedule, maxSteps: flags.steps }
  // --epochs replaces the step limit of a model file or an earlier run.
  if (flags.epochs !== undefined && flags.steps === undefined) delete spec.steps
  // Options belong to the strategy they were given for.
  const keepsStrategy = flags.strategy === undefined || isSameAlgorithm(earlier?.strategy, flags.strategy)
  const given = { ...flags.strategyOption, ...valuesFor(jobOptions, 'strategy', flags) } as JobSpec['strategyOptions']
  spec.strategyOptions = { ...(keepsStrategy && earlier?.strategyOptions), ...given }
  if (Object.keys(spec.strategyOptions).length === 0) delete spec.strategyOptions
  if (!spec.balance) delete spec.maxBatch
  else if (flags.batch !== undefined) spec.maxBatch = flags.batch
  if (kind !== 'script' && (flags.batch ?? earlier?.batch) === undefined) spec.globalBatch ??= defaultGlobalBatch(spec)
  if (spec.globalBatch === undefined || (flags.batch !== undefined && !spec.balance)) {
    delete spec.globalBatch
  } else {
    delete spec.batch
  }
  if (spec.scaleLr && spec.globalBatch !== undefined) {
    throw new InvalidParametersError(
      '--scale-lr has no effect with --global-batch, because the total batch size never changes; omit one of them'
    )
  }
  return withPluginPaths(spec, path => resolve(cwd, path))
}

/** Returns the batch of the fewest trainers, which those that join then share. Some methods are defined by a batch for each trainer. */
function defaultGlobalBatch(spec: JobSpec): number | undefined {
  const { trainers = 'all', strategy = 'allreduce', accumulate = 1 } = spec
  if (typeof trainers === 'number' || strategy !== 'allreduce' || spec.scaleLr || spec.strategyOptions?.['backup-workers']) return undefined
  const parts = spec.shard ?? spec.pipeline ?? 1
  const replicas = trainers === 'all' || parts === 'auto' ? 1 : Math.ceil(trainers.min / parts)
  return DEFAULT_BATCH * accumulate * replicas
}

/** `--own-results` includes `--skip-model`, so a resumed run gives up both if either is negated. */
function applyOwnResults(spec: JobSpec, flags: JobFlags, earlier: Partial<JobSpec> = {}): void {
  if (flags.ownResults && flags.skipModel === false) {
    throw new InvalidParametersError("--own-results leaves out the run's model, and --no-skip-model asks for it: give one of the two")
  }
  if (flags.skipModel === false) delete spec.ownResults
  if (spec.ownResults) spec.skipModel = true
  else if (earlier.ownResults && !flags.skipModel) delete spec.skipModel
}

/**
 * Removes the default seed from a script's specification, which tells the node that the script's own seed counts.
 *
 * @throws InvalidParametersError if `--seed` is given for a resumed run that has used the script's own
 */
function chooseScriptSeed(spec: Partial<JobSpec>, { seed }: JobFlags, earlier: Partial<JobSpec> = {}): void {
  const hasOwnSeed = earlier.ownSeed || earlier.seed === undefined
  if (seed === undefined && hasOwnSeed) delete spec.seed
  if (seed === undefined || !hasOwnSeed || earlier.model === undefined) return
  throw new InvalidParametersError("the run was trained with the script's own seed; omit --seed, or start a new run")
}

/**
 * Returns the settings that neither the flags nor the resumed run have replaced, and that a Keras model therefore supplies.
 *
 * @throws InvalidParametersError if a flag would change a setting of the compiled optimizer
 */
function compiledSettings(flags: JobFlags, earlier: Partial<JobSpec> = {}): NonNullable<JobSpec['compiled']> {
  const before = earlier.model === undefined ? COMPILED_SETTINGS : (earlier.compiled ?? [])
  const compiled = before.filter(name => flags[name] === undefined)
  const settings = ['optimizerOption', ...optionsFor(jobOptions, 'optimizer').map(({ name }) => name)]
  const setting = settings.find(name => name !== 'clipNorm' && flags[name as keyof JobFlags] !== undefined)
  if (setting === undefined || !compiled.includes('optimizer')) return compiled
  throw new InvalidParametersError(`--${dashed(setting)} does not change the optimizer of a Keras model; replace that with --optimizer too`)
}

/** Returns the fields that a job takes over from the run that it resumes. */
function inherited(flags: JobFlags, { resume: _, ...earlier }: Partial<JobSpec> = {}): Partial<JobSpec> {
  const reset = optionsFor(jobOptions, 'spec').flatMap(({ key, onResume }) => (onResume === 'reset' ? key : []))
  // Either flag replaces the whole split. The cuts still fit if the number of stages stays.
  if ((flags.shard ?? flags.pipeline) !== undefined)
    reset.push('shard', 'pipeline', ...(flags.pipeline === earlier.pipeline ? [] : ['cuts']))
  return Object.fromEntries(Object.entries(earlier).filter(([key]) => !reset.includes(key)))
}
