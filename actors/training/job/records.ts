// The specification and the record of a training job. The parts that all kinds of jobs share are in actors/jobs/records.ts.
import { z } from 'zod'
import { InvalidParametersError } from '../../../common/index.ts'
import { specShape, withoutImplied } from '../../../common/options/index.ts'
import { withOptions } from '../../../datasets/locations.ts'
import { blockSchema, jobRecordCodec, jobRecordFields, parseSpec } from '../../jobs/records.ts'
import { parseOptimizer, parseSchedule } from '../optimizers/index.ts'
import type { JobSpec } from '../service-types.ts'
import { jobOptions } from './options/index.ts'

const declared = specShape(z, jobOptions)
const positive = z.int().positive()
const count = z.int().nonnegative()

/** Wraps another module's parser as a schema that reports the parser's own error message. */
function parsed<T>(parse: (value: unknown) => T) {
  return z.unknown().transform((value, context) => {
    try {
      return parse(value)
    } catch (error) {
      context.addIssue({ code: 'custom', message: (error as Error).message })
      return z.NEVER
    }
  })
}

/** Validates a job specification. Limits that depend on the model or the dataset are checked when those are opened. */
export const jobSpecSchema = z.strictObject({
  ...declared,
  model: declared.model.unwrap(),
  data: declared.data.unwrap(),
  optimizer: parsed(parseOptimizer),
  schedule: parsed(parseSchedule),
  maxBatch: declared.batch,
  evaluateFirst: z.boolean().optional(),
  evaluateSamples: positive.optional(),
  resume: z.string().max(4096).optional()
})

/** Validates a job specification and fills in its defaults. @throws InvalidParametersError that names the first invalid field */
export function checkSpec(input: unknown): JobSpec {
  const spec = withoutImplied(jobOptions, parseSpec(jobSpecSchema, input))
  if ((spec.batch === undefined) === (spec.globalBatch === undefined)) {
    throw new InvalidParametersError('give exactly one of batch (per trainer) and globalBatch (all trainers together)')
  }
  if (spec.lora === undefined && (spec.loraAlpha ?? spec.loraTargets) !== undefined) {
    throw new InvalidParametersError('--lora-alpha and --lora-target need --lora RANK')
  }
  if ((spec.engine ?? 'onnx') !== 'onnx' && (spec.replaceHead ?? spec.lora) !== undefined) {
    const [flag, what] = spec.replaceHead ? ['--replace-head', 'replace the last layer'] : ['--lora', 'add the adapters']
    throw new InvalidParametersError(`${flag} does not work with the ${spec.engine} engine; ${what} in the model's own code`)
  }
  // The readers of the data apply the label to ignore.
  return spec.ignoreLabel === undefined ? spec : { ...spec, data: withOptions(spec.data, [['ignore-label', String(spec.ignoreLabel)]]) }
}

/** Returns the samples per step of one trainer, or undefined if the job sets `globalBatch` instead of `batch`. */
export function samplesPerStep({ batch, accumulate = 1 }: Pick<JobSpec, 'batch' | 'accumulate'>): number | undefined {
  return batch === undefined ? undefined : batch * accumulate
}

/** The batches per range of an asynchronous job's sample ledger. A crash loses or repeats at most one range per trainer. */
const RANGE_BATCHES = 4

/** Returns the number of samples in one range of an asynchronous job's sample ledger. */
export function rangeSizeOf(spec: Pick<JobSpec, 'batch' | 'globalBatch' | 'accumulate'>): number {
  return spec.globalBatch ?? samplesPerStep(spec)! * RANGE_BATCHES
}

const fingerprintSchema = z.object({
  count,
  testCount: count,
  shape: z.array(positive).max(8),
  classes: positive,
  positions: positive.optional(),
  targets: z.boolean().optional(),
  digest: z.string().max(128)
})

/** The limit on the number of files that make up a model. */
const MAX_MODEL_FILES = 16

const jobRecordSchema = z.object({
  ...jobRecordFields,
  spec: jobSpecSchema as z.ZodType<JobSpec>,
  fingerprint: fingerprintSchema,
  /** Whether the run was resumed with a test split that may contain its earlier training samples. */
  isResplit: z.boolean().optional(),
  /** The files of the checkpoint to start from. At first only the submitter holds them. */
  resume: z.array(blockSchema).max(8).optional(),
  /** The files of a model that is not built in. At first only the submitter holds them. `spec.model` identifies the first one. */
  model: z.array(blockSchema).min(1).max(MAX_MODEL_FILES).optional(),
  /** The bundles of the plug-ins that `spec` names. A node never runs them in its own process, so the record says what it has to know. */
  plugins: z.object({ files: z.array(blockSchema).min(1).max(3), synchronous: z.boolean() }).optional()
})

/** A submitted training job. */
export type JobRecord = z.infer<typeof jobRecordSchema>

export const jobRecord = jobRecordCodec(jobRecordSchema)
