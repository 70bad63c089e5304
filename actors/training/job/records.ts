import { brotliCompressSync, brotliDecompressSync, constants } from 'node:zlib'
import * as dagCbor from '@ipld/dag-cbor'
import { z } from 'zod'
import { checkFormatVersion, InvalidParametersError, MAX_TRAINERS, MalformedError } from '../../../common/index.ts'
import { parseOptimizer, parseSchedule } from '../optimizers/index.ts'
import { MAX_PRIORITY } from '../queue/limits.ts'
import type { JobSpec } from '../service-types.ts'

const name = z.string().min(1).max(256)
/** Time that a job and its result stay known, ms. */
export const RECORD_TTL = 14 * 86_400_000

/** A job's id is also the name of its folder on every node. */
const jobId = z.string().regex(/^[A-Za-z0-9][\w-]{0,63}$/)
const positive = z.number().int().positive().max(Number.MAX_SAFE_INTEGER)
const count = z.number().int().nonnegative().max(Number.MAX_SAFE_INTEGER)

/** A value that another room's parser checks, with its words. */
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

/** What a job may ask for. Bounds are those of types; what a model or data set allows is checked when they are opened. */
export const jobSpecSchema = z.strictObject({
  model: z.string().min(1).max(4096),
  loss: name.optional(),
  weights: z.string().max(4096).optional(),
  freeze: z.array(z.string().min(1).max(1024)).max(64).optional(),
  data: z.string().min(1).max(4096),
  strategy: name,
  /** What the strategy's `create` takes. */
  strategyOptions: z
    .record(z.string().regex(/^[a-z][\w-]{0,63}$/), z.union([z.string().max(256), z.number(), z.boolean()]))
    .refine(options => Object.keys(options).length <= 32, 'at most 32 options')
    .optional(),
  trainers: z.union([
    positive.max(MAX_TRAINERS),
    z.literal('all'),
    z
      .strictObject({ min: positive.max(MAX_TRAINERS), max: positive.max(MAX_TRAINERS) })
      .refine(({ min, max }) => min <= max, 'the least is more than the most')
  ]),
  priority: z.number().int().min(0).max(MAX_PRIORITY).optional(),
  slice: z.number().int().min(1000).max(86_400_000).optional(),
  where: z
    .record(z.string().regex(/^[A-Za-z0-9][\w.-]{0,62}$/), z.string().max(255))
    .refine(labels => Object.keys(labels).length <= 32, 'at most 32 labels')
    .optional(),
  after: z
    .array(z.strictObject({ job: z.string().min(1).max(64), exit: z.enum(['done', 'failed', 'any']) }))
    .max(64)
    .optional(),
  epochs: positive.max(1_000_000),
  steps: positive.optional(),
  batch: positive.max(1_000_000).optional(),
  globalBatch: positive.max(100_000_000).optional(),
  lr: z.number().positive(),
  accumulate: positive.max(65_536).optional(),
  optimizer: parsed(parseOptimizer),
  schedule: parsed(parseSchedule),
  seed: z.number().int().min(0).max(Number.MAX_SAFE_INTEGER),
  onSplit: z.enum(['wait', 'continue']),
  wait: z.boolean(),
  logEvery: positive,
  scaleLr: z.boolean(),
  checkpointEvery: positive.optional(),
  evaluateEvery: positive.optional(),
  evaluateFirst: z.boolean().optional(),
  evaluateSamples: positive.optional(),
  resume: z.string().max(4096).optional(),
  name: z.string().max(64).optional()
})

/** @throws InvalidParametersError naming the first field that is wrong */
export function checkSpec(spec: unknown): JobSpec {
  const parsed = jobSpecSchema.safeParse(spec)
  if (!parsed.success) {
    const issue = parsed.error.issues[0]!
    throw new InvalidParametersError(`job specification, ${issue.path.join('.') || 'fields'}: ${issue.message}`)
  }
  if ((parsed.data.batch === undefined) === (parsed.data.globalBatch === undefined)) {
    throw new InvalidParametersError('give exactly one of batch (per trainer) and globalBatch (all trainers together)')
  }
  return parsed.data
}

/** How few trainers a job can run with, and how many it can use. */
export function trainersOf({ trainers }: Pick<JobSpec, 'trainers'>): { min: number; max: number } {
  if (trainers === 'all') return { min: 1, max: Number.POSITIVE_INFINITY }
  return typeof trainers === 'number' ? { min: trainers, max: trainers } : trainers
}

/** Samples of one step of one trainer, where a job says so. */
export function samplesAStep({ batch, accumulate = 1 }: Pick<JobSpec, 'batch' | 'accumulate'>): number | undefined {
  return batch === undefined ? undefined : batch * accumulate
}

/** Batches of one range of an asynchronous job's ledger: what a death can lose or train twice at the most, a trainer. */
const RANGE_BATCHES = 4

/** Samples that an asynchronous job books at a time. */
export function rangeSizeOf(spec: Pick<JobSpec, 'batch' | 'globalBatch' | 'accumulate'>): number {
  return spec.globalBatch ?? samplesAStep(spec)! * RANGE_BATCHES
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

const progressSchema = z.object({
  step: count,
  epoch: count,
  position: count,
  returned: z
    .array(z.tuple([count, count]).refine(([start, end]) => start < end))
    .max(MAX_TRAINERS)
    .optional(),
  counted: count.optional(),
  /** The samples that were assigned to ranks so far, minus those that were counted in applied updates. It is absent when the two agree. */
  missing: z.number().int().optional()
})

/**
 * Where a run stands: `step` updates applied, the next sample is number `position` of `epoch`'s order. `returned` are positions [start, end) before
 * it that no step counted yet: those of backup workers that came too late. `counted` are the samples behind the gradients that were applied in
 * the epoch of the last step, as their sum over the ranks tells; absent where it does not. It is no part of where the run goes on.
 */
export type Progress = z.infer<typeof progressSchema>

/** Progress to begin from, the checkpoint of this very job that holds it, if there is one, and the trainers that the run once began with. */
export type Start = Progress & { checkpoint?: string; founders?: number }

/** Samples that count so far, over all epochs of `count`. */
export function samplesOf({ epoch, position, returned = [], missing = 0 }: Progress, count: number): number {
  return returned.reduce((samples, [start, end]) => samples - (end - start), epoch * count + position - missing)
}

/** The progress a checkpoint's manifest names, or undefined when it names none. */
export function parseProgress(manifest: unknown): Progress | undefined {
  const parsed = progressSchema.safeParse(manifest)
  return parsed.success ? parsed.data : undefined
}

const blockSchema = z.object({ name, cid: name, bytes: count })

/** A file by its content. */
export type Block = z.infer<typeof blockSchema>

/** Files that one model may come in. */
const MAX_MODEL_FILES = 16

const featuresSchema = z.array(z.string().max(64)).max(256)

const jobRecordSchema = z.object({
  job: jobId,
  spec: jobSpecSchema,
  /** Milliseconds since 1970 by the submitter's clock. */
  submitted: count,
  submitter: name,
  /** Who votes on generation 1. */
  voters: z.array(name).min(1).max(MAX_TRAINERS),
  fingerprint: fingerprintSchema,
  /** Checkpoint to start from: its files, held by the submitter at first. */
  resume: z.array(blockSchema).max(8).optional(),
  /** Files of a model that is not of the zoo, held by the submitter at first; the specification names the first of them. */
  model: z.array(blockSchema).min(1).max(MAX_MODEL_FILES).optional(),
  /** The features that a node must support to run the job (see features.ts). It is absent if every release can run it. */
  requires: featuresSchema.optional()
})

/** A submitted job: immutable, signed by the submitting node, replicated on every node. */
export type JobRecord = z.infer<typeof jobRecordSchema>

/** How a job ended; replicated as the record `job-control` under `JOB/result`. */
export const jobResultSchema = z.object({
  state: z.enum(['done', 'failed', 'stopped', 'skipped']),
  message: z.string().max(4096),
  step: z.number(),
  samples: z.number(),
  accuracy: z.number().optional(),
  loss: z.number().optional(),
  /** Name of the checkpoint a stopped job can go on from. */
  checkpoint: z.string().max(256).optional(),
  /** Milliseconds since 1970. */
  finished: z.number()
})

export type JobResult = z.infer<typeof jobResultSchema>

const memberSchema = z.object({ trainer: name, node: name, slot: name, endpoints: z.array(z.string().max(512)).max(16) })

/** Addresses of a trainer that travel. */
export const MAX_ENDPOINTS = 16

/** One trainer of a group: its peer id, the node that supervises it, the device it holds, and where its bulk endpoint listens. */
export type GroupMember = z.infer<typeof memberSchema>

const groupRecordSchema = z.object({
  job: jobId,
  generation: positive,
  /** Sorted by trainer; rank = index. */
  members: z.array(memberSchema).min(1).max(MAX_TRAINERS),
  /** Who votes on the next generation. */
  voters: z.array(name).min(1).max(MAX_TRAINERS),
  algorithm: name,
  /** Trainers of the first generation; `--scale-lr` scales the rate by the present number over this one. */
  founders: positive,
  resume: progressSchema.extend({
    hash: z.string().max(64),
    /** Members whose state is that of `step`; empty: from the checkpoint, or from where the job began. */
    from: z.array(name).max(MAX_TRAINERS),
    /** Name of a checkpoint that this very job wrote. */
    checkpoint: z
      .string()
      .regex(/^\d{1,16}$/)
      .optional()
  }),
  /** Decided without a majority, as the user chose with `--on-split continue`. */
  forced: z.boolean(),
  reason: z.string().max(512)
})

/** What the voters decide for one generation of a synchronous job. */
export type GroupRecord = z.infer<typeof groupRecordSchema>

const reportSchema = z.object({
  trainers: z
    .array(z.object({ trainer: name, generation: count, initialised: z.boolean(), hash: z.string().max(64), progress: progressSchema }))
    .max(1024)
})

/** What a voter says with its promise: how far the trainers it froze had come. */
export type VoterReport = z.infer<typeof reportSchema>

interface Codec<T> {
  /** Checked like what is read: a record that nobody can decode must never be decided. @throws MalformedError */
  encode(value: T): Uint8Array
  /** @throws MalformedError */
  decode(bytes: Uint8Array): T
}

/** The version of the records in this file, which they store under the key `format`. */
export const RECORD_FORMAT = 1

/** Checks the format version of a decoded record and then its shape. @throws MalformedError */
export function checkRecord<T>(what: string, schema: z.ZodType<T>, value: unknown): T {
  checkFormatVersion(`the ${what}`, (value as { format?: unknown } | null | undefined)?.format, RECORD_FORMAT)
  return check(what, schema, value)
}

function decodeCbor(what: string, bytes: Uint8Array): unknown {
  try {
    return dagCbor.decode(bytes)
  } catch {
    throw new MalformedError(`${what}: not dag-cbor`)
  }
}

function codec<T>(what: string, schema: z.ZodType<T>): Codec<T> {
  return {
    encode: value => dagCbor.encode(JSON.parse(JSON.stringify({ ...check(what, schema, value), format: RECORD_FORMAT }))),
    decode: bytes => checkRecord(what, schema, decodeCbor(what, bytes))
  }
}

/**
 * The outer form of a job record that needs features. Every release from 0.2.0 on can read `requires` here, whatever `body` holds. Release
 * 0.1.0 cannot read this form at all, so it ignores the job instead of running it without those features.
 */
const envelopeSchema = z.object({ requires: featuresSchema, body: z.instanceof(Uint8Array) })

/** Returns the features that an encoded job record needs, even if this release cannot read the rest of it. @throws MalformedError */
export function requirementsOf(bytes: Uint8Array): string[] {
  return envelopeSchema.safeParse(decodeCbor('job record', bytes)).data?.requires ?? []
}

function enveloped({ encode, decode }: Codec<JobRecord>): Codec<JobRecord> {
  return {
    encode: record =>
      record.requires === undefined ? encode(record) : dagCbor.encode({ requires: record.requires, body: encode(record) }),
    decode: bytes => decode(envelopeSchema.safeParse(decodeCbor('job record', bytes)).data?.body ?? bytes)
  }
}

/** Bytes of a record of {@link MAX_TRAINERS} trainers with all their addresses, before it is packed. */
const MAX_UNPACKED = 16 * 1024 * 1024

/** For a record that names every trainer of a job: of thousands it is too large to be decided as it is, and most of it says the same again. */
function packed<T>(what: string, { encode, decode }: Codec<T>): Codec<T> {
  return {
    encode: value => brotliCompressSync(encode(value), { params: { [constants.BROTLI_PARAM_QUALITY]: 5 } }),
    decode(bytes) {
      let unpacked: Uint8Array
      try {
        unpacked = brotliDecompressSync(bytes, { maxOutputLength: MAX_UNPACKED })
      } catch {
        throw new MalformedError(`${what}: not packed, or too large`)
      }
      return decode(unpacked)
    }
  }
}

/** @throws MalformedError */
export function check<T>(what: string, schema: z.ZodType<T>, value: unknown): T {
  const parsed = schema.safeParse(value)
  if (parsed.success) return parsed.data
  const issue = parsed.error.issues[0]!
  throw new MalformedError(`${what}, ${issue.path.join('.')}: ${issue.message}`)
}

/** Of a run that diverged it is no number. */
const figure = z.custom<number>(value => typeof value === 'number')

const workSchema = z.object({ samples: count, loss: figure, samplesPerSecond: figure })
const scoreSchema = z.object({ step: count, accuracy: figure })

/** What a trainer last reported of its steps: samples of the whole job as it knows, its own loss and speed. */
export type Work = z.infer<typeof workSchema>

/** What a trainer last found on the test samples. */
export type Score = z.infer<typeof scoreSchema>

const enrolSchema = z.object({
  member: memberSchema,
  generation: count,
  /** Of one that stands still: the generation for which it has voted. */
  fence: count.optional(),
  /** A channel of its generation broke: said again and again, since the crew that was told may be gone. */
  broken: z.boolean().optional(),
  progress: progressSchema,
  ready: z.boolean(),
  /** Whether the trainer is computing, evaluating, writing a checkpoint or transferring data. Trainers of 0.1.0 omit it. */
  busy: z.boolean().optional(),
  /** Whether the trainer has reached all trainers that the coordinator asked it to probe. Trainers of 0.1.0 omit it. */
  probed: z.boolean().optional(),
  /** Of an asynchronous job: the version of what it was last told of the others. */
  version: z.string().max(64).optional(),
  work: workSchema.optional(),
  score: scoreSchema.optional()
})

/** A trainer's sign of life to its job. */
export type Heartbeat = z.infer<typeof enrolSchema>

/** @throws MalformedError */
export function checkHeartbeat(value: unknown): Heartbeat {
  return check('enrolment', enrolSchema, value)
}

/** Characters of what a trainer complains of. */
export const MAX_REASON = 512

const complaintSchema = z.object({
  generation: count,
  trainer: name,
  unreachable: z.array(name).max(MAX_TRAINERS),
  reachable: z.array(name).max(MAX_TRAINERS).optional(),
  reason: z.string().max(MAX_REASON)
})

/** @throws MalformedError */
export function checkComplaint(value: unknown): z.infer<typeof complaintSchema> {
  return check('complaint', complaintSchema, value)
}

export const jobRecord = enveloped(codec('job record', jobRecordSchema))
export const groupRecord = packed('group record', codec('group record', groupRecordSchema))
export const voterReport = packed('voter report', codec('voter report', reportSchema))

/** Register key of one generation. */
export function generationKey(job: string, generation: number): string {
  return `job/${job}/${generation}`
}

/** The parts of a register key, or undefined when it is no generation of a job. */
export function parseGenerationKey(key: string): { job: string; generation: number } | undefined {
  const match = /^job\/([^/]+)\/(\d+)$/.exec(key)
  return match === null ? undefined : { job: match[1]!, generation: Number(match[2]) }
}
