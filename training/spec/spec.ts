/**
 * The forms of a training job's specification. A caller submits a {@link JobSpec}, and {@link resolveSpec} applies the defaults to it. The
 * code that runs the job sees only the {@link ResolvedSpec}. Commands import this file, so it loads nothing heavy.
 */
import { InvalidParametersError } from '../../common/index.ts'
import { type SpecDefaults, type SpecFields, specDefaults, withoutImplied } from '../../common/options/index.ts'
import type { EnvironmentSpec } from '../../files/projects/options.ts'
import type { Schedule } from '../optimizers/schedules.ts'
import type { OptimizerSpec } from '../optimizers/settings.ts'
import { loopOf } from './loop-owner.ts'
import { jobOptions } from './options/index.ts'

/** The fields that a {@link JobSpec} always has, although they have defaults. */
export const EXPLICIT_FIELDS = ['strategy', 'trainers', 'epochs', 'lr', 'seed', 'onSplit', 'wait', 'logEvery', 'scaleLr'] as const

/** The settings that a job can take from the `compile` call of a Keras model. */
export const COMPILED_SETTINGS = ['loss', 'optimizer', 'lr'] as const

type DeclaredFields = SpecFields<typeof jobOptions>
type RequiredField = (typeof EXPLICIT_FIELDS)[number] | 'model' | 'data'

/**
 * Describes a training job. Most fields are the flags of `mesh train` in camel case, with times in milliseconds. Exactly one of `batch` and
 * `globalBatch` must be set.
 */
export interface JobSpec
  extends Omit<DeclaredFields, RequiredField | 'shareData'>,
    Required<Pick<DeclaredFields, RequiredField>>,
    EnvironmentSpec {
  optimizer: OptimizerSpec
  schedule: Schedule
  /** With `balance`: the most samples that a trainer computes at once. @default as many as with an even split */
  maxBatch?: number
  /** Whether to evaluate before the first step too. It applies only with `evaluateEvery`. */
  evaluateFirst?: boolean
  /** Limits each evaluation to this many samples from the start of the test set. @default all */
  evaluateSamples?: number
  /** Whether the submitting node serves the local files of `data` to trainers on other nodes while the job runs. @default false */
  shareData?: boolean
  /** The folder of an earlier run, or of one of its checkpoints, to resume from. */
  resume?: string
  /** The arguments of a script that calls `gradmesh.attach`. If this is set, `model` is that script, which also sets the epochs and the batch. */
  scriptArgs?: string[]
  /** Whether that script's own seed decides its random numbers instead of `seed`. A node sets this if the script is submitted without one. */
  ownSeed?: true
  /** The seed with which such a script starts, and which counts if it sets none. A node draws it for each new run. */
  drawnSeed?: number
  /** The GPUs that the script would find under plain Python. A framework gives a batch to each. @default those of the submitting node */
  localGpus?: number
  /** The absolute path of the folder that travels with that script. @default the script's folder */
  project?: string
  /** Whether that script's files go only to its run folder, so that the project and the folders around it stay as they are. */
  privateFolder?: true
  /** A trainer joins without waiting for the end of a step. `mesh verify` needs that, because it holds the others until the vote. */
  joinsAtOnce?: true
  /** Whether that script only takes enough steps for a verdict on its speed, under `allreduce`. The job then has no results. */
  timingOnly?: true
  /** The settings that are taken from a compiled Keras model or a module's file, instead of the fields of these names. @default none */
  compiled?: ('loss' | 'optimizer' | 'lr')[]
}

/** The fields that decide how many samples a step has. */
export type BatchSize = { accumulate: number } & ({ batch: number; globalBatch?: undefined } | { batch?: undefined; globalBatch: number })

/** A specification with all defaults applied. If a field is absent, the job does not use that feature or has no such limit. */
export type ResolvedSpec = JobSpec & SpecDefaults<typeof jobOptions> & BatchSize & Required<Pick<JobSpec, 'strategyOptions'>>

/** A specification that may leave out every field that has a default. */
export type PartialSpec = Partial<JobSpec> & Pick<JobSpec, 'model' | 'data' | 'optimizer' | 'schedule'>

/**
 * Applies the defaults that do not depend on the data. A resolved specification stays as it is.
 *
 * @throws InvalidParametersError unless exactly one of `batch` and `globalBatch` is set
 */
export function resolveSpec(given: PartialSpec): ResolvedSpec {
  if ((given.batch === undefined) === (given.globalBatch === undefined)) {
    throw new InvalidParametersError('give exactly one of batch (per trainer) and globalBatch (all trainers together)')
  }
  const spec = { ...specDefaults(jobOptions), strategyOptions: {}, ...withoutImplied(jobOptions, given) } as ResolvedSpec
  if (spec.earlyStop !== undefined) spec.keepBest ??= loopOf(spec).scoresModel ? 'score' : 'loss'
  if (spec.ownResults) spec.skipModel = true
  if (spec.lora !== undefined) spec.loraAlpha ??= spec.lora
  return spec
}

/** Returns the number of samples in one step of all trainers together. */
export function samplesPerStep(spec: BatchSize, trainers: number): number {
  return spec.globalBatch ?? spec.batch * spec.accumulate * trainers
}

/** Returns the largest number of samples that one of the trainers has in a step. */
export function samplesPerTrainer(spec: BatchSize, trainers: number): number {
  return spec.globalBatch === undefined ? samplesPerStep(spec, 1) : Math.ceil(spec.globalBatch / trainers)
}

/** Returns the number of samples in a step of a worker that consists of `own` of an asynchronous job's `all` trainers. */
export function samplesPerWorker(spec: BatchSize, own: number, all: number): number {
  return spec.globalBatch === undefined ? samplesPerStep(spec, own) : Math.ceil((spec.globalBatch * own) / all)
}

/** Returns the size of a worker's next step in a range. The parts of a global batch differ by at most one sample. */
export function nextStepSize(spec: Pick<BatchSize, 'globalBatch'>, remaining: number, limit: number): number {
  return spec.globalBatch === undefined || remaining <= limit
    ? Math.min(remaining, limit)
    : Math.ceil(remaining / Math.ceil(remaining / limit))
}

/** The batches per range of an asynchronous job's sample ledger. A crash loses or repeats at most one range per trainer. */
const RANGE_BATCHES = 4
/** A step stays within one range, so with `--worker node` a range has a batch for each GPU of the largest usual node. */
const NODE_RANGE_BATCHES = 8

/** Returns the number of samples in one range of an asynchronous job's sample ledger. */
export function rangeSizeOf(spec: BatchSize & Pick<JobSpec, 'worker'>): number {
  return spec.globalBatch ?? samplesPerStep(spec, spec.worker === 'node' ? NODE_RANGE_BATCHES : RANGE_BATCHES)
}
