import { resolve } from 'node:path'
import { withPluginPaths } from '../actors/training/plugins/references.ts'
import type { JobSpec } from '../actors/training/service-types.ts'
import { InvalidParametersError } from '../common/index.ts'
import { type DataFlags, dataUri } from './data-uri.ts'
import { isSameAlgorithm, optimizerOf, scheduleOf, type UpdateFlags } from './update-settings.ts'

/** The flags of `mesh train` that describe the job. */
export interface JobFlags extends UpdateFlags, DataFlags {
  model?: string
  /** A Caffe solver, given instead of a model. */
  solver?: string
  engine?: string
  loss?: string
  freeze?: string[]
  weights?: string
  replaceHead?: boolean
  lora?: number
  loraAlpha?: number
  loraTarget?: string[]
  labelSmoothing?: number
  precision?: 'fp32' | 'fp16' | 'bf16'
  deterministic?: boolean
  syncBatchNorm?: boolean
  threads?: number
  data?: string
  shareData?: boolean
  strategy?: string
  strategyOption?: Record<string, string | number | boolean>
  codec?: string
  aggregate?: string
  stages?: number
  backupWorkers?: number
  trainers?: JobSpec['trainers']
  priority?: number
  slice?: number
  where?: Record<string, string>
  after?: JobSpec['after']
  epochs?: number
  steps?: number
  /** The batch size of each trainer. With `balance`, it is the most samples that a trainer computes at once. */
  batch?: number
  globalBatch?: number
  /** Splits `globalBatch` in proportion to the measured speed of the trainers. */
  balance?: boolean
  lr?: number
  accumulate?: number
  seed?: number
  onSplit?: 'wait' | 'continue'
  wait?: boolean
  logEvery?: number
  scaleLr?: boolean
  /** Restarts a trainer that takes more than this many milliseconds for its own part of a step. 0 turns off a resumed run's timeout. */
  stepTimeout?: number
  checkpointEvery?: number
  evaluateEvery?: number
  keepBest?: JobSpec['keepBest']
  earlyStop?: number
  name?: string
  /** With `resume`, begins the checkpoint's unfinished epoch again, so that the data and the seed may change. */
  restartEpoch?: boolean
}

/** The epoch limit of a job that is limited only by `--steps`. */
const MAX_EPOCHS = 1_000_000

/** The values of flags that neither the command line nor the resumed run specifies. */
export const defaults = {
  strategy: 'allreduce',
  trainers: 'all',
  epochs: 3,
  batch: 32,
  lr: 0.01,
  seed: 1,
  onSplit: 'wait',
  wait: false,
  logEvery: 10,
  scaleLr: false
} as const satisfies Partial<JobSpec>

/**
 * Builds the job that `flags` describe.
 *
 * @param cwd - the base of relative paths in `data`, `weights` and plug-ins
 * @param earlier - the job that is resumed, or the settings in the model file; it supplies every flag that is not given
 * @throws InvalidParametersError if a flag is missing or contradicts another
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
  const spec: JobSpec & Pick<JobFlags, 'restartEpoch'> = {
    ...defaults,
    ...earlier,
    ...defined({
      strategy: flags.strategy,
      trainers: flags.trainers,
      priority: flags.priority,
      slice: flags.slice,
      where: flags.where,
      after: flags.after,
      epochs: flags.epochs ?? (flags.steps === undefined ? undefined : MAX_EPOCHS),
      steps: flags.steps,
      lr: flags.lr,
      accumulate: flags.accumulate,
      seed: flags.seed,
      onSplit: flags.onSplit,
      wait: flags.wait,
      logEvery: flags.logEvery,
      scaleLr: flags.scaleLr,
      stepTimeout: flags.stepTimeout,
      checkpointEvery: flags.checkpointEvery,
      evaluateEvery: flags.evaluateEvery,
      keepBest: flags.keepBest,
      earlyStop: flags.earlyStop,
      name: flags.name,
      engine: flags.engine,
      loss: flags.loss,
      freeze: flags.freeze,
      lora: flags.lora,
      loraAlpha: flags.loraAlpha,
      loraTargets: flags.loraTarget,
      ignoreLabel: flags.ignoreLabel,
      labelSmoothing: flags.labelSmoothing,
      threads: flags.threads,
      weights: flags.weights === undefined ? undefined : resolve(cwd, flags.weights)
    }),
    model,
    data: dataUri(data, flags, cwd),
    optimizer: optimizerOf(flags, earlier?.optimizer),
    schedule: scheduleOf(flags, earlier?.schedule)
  }
  // A setting that is turned off is absent, so that nodes of an earlier release can take part in the job.
  for (const key of ['replaceHead', 'deterministic', 'syncBatchNorm', 'balance'] as const) {
    if (flags[key] ?? spec[key]) spec[key] = true
    else delete spec[key]
  }
  if (flags.precision === 'fp32') delete spec.precision
  else if (flags.precision !== undefined) spec.precision = flags.precision
  if (spec.labelSmoothing === 0) delete spec.labelSmoothing
  if (spec.stepTimeout === 0) delete spec.stepTimeout
  // If the learning rate decayed until the old last step, it now decays until the new one.
  const { schedule } = spec
  if (flags.steps !== undefined && flags.maxSteps === undefined && 'maxSteps' in schedule && schedule.maxSteps === earlier?.steps)
    spec.schedule = { ...schedule, maxSteps: flags.steps }
  // --epochs replaces the step limit of a model file or an earlier run.
  if (flags.epochs !== undefined && flags.steps === undefined) delete spec.steps
  // Options belong to the strategy they were given for.
  if (flags.strategy !== undefined && !isSameAlgorithm(earlier?.strategy, flags.strategy)) delete spec.strategyOptions
  if (flags.strategyOption !== undefined) spec.strategyOptions = { ...spec.strategyOptions, ...flags.strategyOption }
  const named = defined({
    codec: flags.codec,
    aggregate: flags.aggregate,
    stages: flags.stages,
    'backup-workers': flags.backupWorkers
  }) as Record<string, string | number>
  if (Object.keys(named).length > 0) spec.strategyOptions = { ...spec.strategyOptions, ...named }
  delete spec.resume
  if (flags.restartEpoch) spec.restartEpoch = true
  else delete spec.restartEpoch
  // Files are shared only if this command asks for it, never because a run folder says so.
  if (flags.shareData) spec.shareData = true
  else delete spec.shareData
  // The dependencies of a run have already finished when it is resumed.
  if (flags.after === undefined) delete spec.after
  if (!spec.balance) delete spec.maxBatch
  else if (flags.batch !== undefined) spec.maxBatch = flags.batch
  if (flags.batch !== undefined && !spec.balance) {
    spec.batch = flags.batch
    delete spec.globalBatch
  } else if (flags.globalBatch !== undefined || spec.globalBatch !== undefined) {
    spec.globalBatch = flags.globalBatch ?? (spec.globalBatch as number)
    delete spec.batch
  }
  if (spec.scaleLr && spec.globalBatch !== undefined) {
    throw new InvalidParametersError(
      '--scale-lr has no effect with --global-batch, because the total batch size never changes; omit one of them'
    )
  }
  return withPluginPaths(spec, path => resolve(cwd, path))
}

function defined<T extends object>(values: T): { [K in keyof T]?: Exclude<T[K], undefined> } {
  return Object.fromEntries(Object.entries(values).filter(([, value]) => value !== undefined)) as {
    [K in keyof T]?: Exclude<T[K], undefined>
  }
}
