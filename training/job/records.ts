import { z } from 'zod'
import { checkFormatVersion, InvalidParametersError, MalformedError } from '../../common/index.ts'
import { specShape } from '../../common/options/index.ts'
import { withOptions } from '../../datasets/locations.ts'
import { environmentShape } from '../../files/projects/options.ts'
import { blockSchema, type Codec, jobRecordCodec, jobRecordFields, parseSpec, stageSchema } from '../../jobs/records.ts'
import { earlierFormatOf } from '../checkpoint/earlier-scripts.ts'
import { parseModelReference } from '../names/model.ts'
import { OWN_DATA } from '../names/pytorch.ts'
import { defaultOptimizer, parseOptimizer, parseSchedule } from '../optimizers/index.ts'
import { checkFieldsApply } from '../spec/applicable.ts'
import { DEFAULT_BATCH, jobOptions } from '../spec/options/index.ts'
import { MAX_MODEL_PARTS } from '../spec/options/large-models.ts'
import { COMPILED_SETTINGS, type JobSpec, type ResolvedSpec, resolveSpec } from '../spec/spec.ts'
import { checkSplit } from './check-split.ts'
import { checkScript } from './script/spec.ts'

const declared = specShape(z, jobOptions)
const positive = z.int().positive()
const count = z.int().nonnegative()
const digest = z.string().max(128)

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
  resume: z.string().max(4096).optional(),
  scriptArgs: z.array(z.string().max(4096)).max(1024).optional(),
  ownSeed: z.literal(true).optional(),
  drawnSeed: z.int().min(0).optional(),
  localGpus: z.int().min(0).max(1024).optional(),
  project: z.string().min(1).max(4096).optional(),
  timingOnly: z.literal(true).optional(),
  privateFolder: z.literal(true).optional(),
  joinsAtOnce: z.literal(true).optional(),
  compiled: z.array(z.enum(COMPILED_SETTINGS)).max(COMPILED_SETTINGS.length).optional(),
  ...environmentShape(z)
})

/** A script needs none of the fields that it decides itself. Without a seed, it uses its own. */
function withScriptDefaults(input: unknown): unknown {
  const given = input as Partial<JobSpec> | null | undefined
  if (given?.scriptArgs === undefined) return input
  return {
    data: OWN_DATA,
    optimizer: defaultOptimizer('sgd'),
    schedule: { policy: 'fixed' },
    ...(given.globalBatch === undefined && { batch: DEFAULT_BATCH }),
    ...given,
    ...(given.seed === undefined && { ownSeed: true })
  }
}

/** Validates a job specification and fills in its defaults. @throws InvalidParametersError that names the first invalid field */
export function checkSpec(input: unknown): ResolvedSpec {
  const given = parseSpec(jobSpecSchema, withScriptDefaults(input))
  const spec = resolveSpec({ ...given, engine: given.engine ?? parseModelReference(given.model).implied?.engine })
  checkFieldsApply(spec)
  if (spec.lora === undefined && (spec.loraAlpha ?? spec.loraTargets) !== undefined) {
    throw new InvalidParametersError('--lora-alpha and --lora-target need --lora RANK')
  }
  if (spec.ownSeed && spec.scriptArgs === undefined) throw new InvalidParametersError('ownSeed applies only to a script; remove it')
  if (spec.timingOnly && (spec.scriptArgs === undefined || spec.strategy !== 'allreduce' || (spec.shard ?? spec.pipeline) !== undefined)) {
    throw new InvalidParametersError('timingOnly applies only to a script with a whole model under allreduce; remove it')
  }
  checkScript(spec)
  checkSplit(spec)
  // The readers of the data apply the label to ignore.
  return spec.ignoreLabel === undefined ? spec : { ...spec, data: withOptions(spec.data, [['ignore-label', String(spec.ignoreLabel)]]) }
}

const fingerprintSchema = z.object({
  count,
  testCount: count,
  shape: z.array(positive).max(8),
  classes: positive,
  positions: positive.optional(),
  targets: z.boolean().optional(),
  digest
})

/** The limit on the number of files that make up a model. */
const MAX_MODEL_FILES = 16

/**
 * The version of the specifications that this release resolves. It rises when a field changes its meaning or its default, and
 * {@link jobRecord} must then translate the older ones. A new field needs no new version.
 */
export const SPEC_VERSION = 1

const jobRecordSchema = z.object({
  ...jobRecordFields,
  /** The {@link SPEC_VERSION} of the submitting node. */
  specVersion: positive.optional(),
  spec: jobSpecSchema as z.ZodType<JobSpec>,
  fingerprint: fingerprintSchema,
  /** The `preprocessingDigests` of the data, with which each trainer compares its own. */
  preprocessing: z.object({ columns: digest, scaling: digest, roundedScaling: digest, classes: digest }).optional(),
  /** Whether the run was resumed with a test split that may contain its earlier training samples. */
  isResplit: z.boolean().optional(),
  /** The files of the checkpoint to start from. At first only the submitter holds them. */
  resume: z
    .array(blockSchema)
    .max(MAX_MODEL_PARTS + 1)
    .optional(),
  /** The job that wrote that checkpoint, and its step. */
  resumes: z.object({ job: z.string().max(64), step: z.int().nonnegative() }).optional(),
  /** The files of a model that is not built in. At first only the submitter holds them. `spec.model` identifies the first one. */
  model: z.array(blockSchema).min(1).max(MAX_MODEL_FILES).optional(),
  /** It is present for a script. */
  script: z
    .object({
      /** The `SCRIPT_FORMAT` of the submitting node. */
      format: positive,
      /** The format of the state from which the job continues, if that is an earlier one. */
      earlierFormat: positive.optional(),
      /** Set until the first trainer has checked the script. The fingerprint, the epochs and the batch size are unknown until then. */
      isUnchecked: z.literal(true).optional(),
      /** It is set from the second stage on. The limits and the fingerprint are then those of this stage. */
      stage: stageSchema.optional(),
      /** Set while a trainer checks a stage that is not the first one of its job. */
      followsStage: z.literal(true).optional(),
      /** What `spec.steps` was before the check added the script's own limit. */
      givenSteps: count.optional(),
      /** What that trainer has found, as JSON. See engines/pytorch/signature.ts. */
      signature: z.string().optional()
    })
    .optional(),
  /** The files that describe the environment of a PyTorch model: its variables, its requirements and the packages of the submitter. */
  environment: z.array(blockSchema).max(3).optional(),
  /** The bundles of the plug-ins that `spec` names. A node never runs them in its own process, so the record says what it has to know. */
  plugins: z.object({ files: z.array(blockSchema).min(1).max(3), synchronous: z.boolean() }).optional()
})

/** A submitted training job. */
export type JobRecord = Omit<z.infer<typeof jobRecordSchema>, 'spec'> & { spec: ResolvedSpec }

const storedRecord = jobRecordCodec(jobRecordSchema)

/** Converts between records and their stored form. Decoding completes the specifications of older releases, which may lack defaults. */
export const jobRecord: Codec<JobRecord> = {
  encode: storedRecord.encode,
  decode(bytes) {
    const record = storedRecord.decode(bytes)
    checkFormatVersion(`the specification of job ${record.job}`, record.specVersion, SPEC_VERSION)
    try {
      const earlierFormat = record.spec.scriptArgs && earlierFormatOf(record.script?.format)
      const script = earlierFormat && { script: { ...record.script, format: earlierFormat, earlierFormat } }
      return { ...record, spec: resolveSpec(record.spec), ...script }
    } catch (cause) {
      throw new MalformedError(`job record, spec: ${(cause as Error).message}`, { cause })
    }
  }
}
