import { brotliCompressSync, brotliDecompressSync, constants } from 'node:zlib'
import * as dagCbor from '@ipld/dag-cbor'
import { decode } from 'cborg'
import { z } from 'zod'
import { checkFormatVersion, InvalidParametersError, MAX_TRAINERS, MalformedError } from '../common/index.ts'
import { specShape } from '../common/options/index.ts'
import { isRelativeName, MAX_SHARED_PATHS } from '../files/sharing/paths.ts'
import { CHECKPOINT_NAME } from './checkpoint-names.ts'
import { queueOptions } from './options.ts'
import { progressSchema } from './progress.ts'
import { DEFAULT_PRIORITY, DEFAULT_SLICE } from './queue/limits.ts'
import { restartsSchema } from './queue/types.ts'
import type { AnyJobStatus, CommonSpec } from './types.ts'

export { MAX_FILE_BYTES } from '../files/job-files.ts'
export * from '../files/snapshots/names.ts'
export * from './abandoned-checkpoints.ts'
export * from './branch-lineage.ts'
export * from './checkpoint-names.ts'
export * from './original.ts'
export * from './progress.ts'
export type { Restarts } from './queue/types.ts'
export * from './replica-members.ts'
export * from './tensor-names.ts'

const name = z.string().min(1).max(256)
/** How long the mesh keeps the records of a job and its result, in milliseconds. */
export const RECORD_TTL_MS = 14 * 86_400_000

/** A job's id is also the name of its folder on every node. */
const jobId = z.string().regex(/^[A-Za-z0-9][\w-]{0,63}$/)
const positive = z.int().positive()
const count = z.int().nonnegative()
/** The id of a branch, or the empty one of the trunk. */
export const branchId = z.string().regex(/^[0-9a-f]{0,16}$/)

const declared = specShape(z, queueOptions)

/** The schemas of the fields of {@link CommonSpec}. Each kind of job includes them in the schema of its specification. */
export const commonSpecFields = { ...declared, trainers: declared.trainers.unwrap() }

/** Validates a job specification. @throws InvalidParametersError that names the first invalid field */
export function parseSpec<Spec>(schema: z.ZodType<Spec>, input: unknown): Spec {
  const parsed = schema.safeParse(input)
  if (parsed.success) return parsed.data
  const issue = parsed.error.issues[0]!
  throw new InvalidParametersError(`job specification, ${issue.path.join('.') || 'fields'}: ${issue.message}`)
}

/** Returns the minimum and maximum number of trainers of a job. */
export function trainersOf({ trainers }: Pick<CommonSpec, 'trainers'>): { min: number; max: number } {
  if (trainers === 'all') return { min: 1, max: Number.POSITIVE_INFINITY }
  return typeof trainers === 'number' ? { min: trainers, max: trainers } : trainers
}

/** What the queue needs to know about a job of any kind. */
export type Scheduling = Required<Pick<CommonSpec, 'priority' | 'slice' | 'where' | 'after'>> &
  Pick<CommonSpec, 'exclude'> & { min: number; max: number }

/** Applies the defaults of the queue's options, which the specification of a kind other than training may leave out. */
export function schedulingOf(spec: CommonSpec): Scheduling {
  const { priority = DEFAULT_PRIORITY, slice = DEFAULT_SLICE, where = {}, after = [], exclude } = spec
  return { ...trainersOf(spec), priority, slice, where, after, ...(exclude && { exclude }) }
}

export const blockSchema = z.object({ name, cid: name, bytes: count })

/** A file's name, content id and size. */
export type Block = z.infer<typeof blockSchema>

const sharedPathSchema = z.object({
  /** The absolute path on the user's machine. */
  path: z
    .string()
    .max(4096)
    .refine(path => path.startsWith('/') && isRelativeName(path.slice(1))),
  files: count,
  bytes: count,
  /** The list of the files. Its content id names the folder of their copy on every node. */
  manifest: z.object({ cid: z.string().regex(/^\w{1,128}$/), bytes: count.max(2 ** 30) }),
  /** For a model of the Hugging Face Hub: the branches and tags that lead to its revision. */
  refs: z.array(name.refine(isRelativeName)).max(256).optional()
})

/** A path of `--share`, as it was when its job was submitted. */
export type SharedPath = z.infer<typeof sharedPathSchema>

const featuresSchema = z.array(z.string().max(64)).max(256)

/** The kind of a job whose record names none. The record of a training job has no field for it. */
export const DEFAULT_KIND = 'training'

/** The schemas of the fields that every job record has. Each kind of job adds its `spec` and whatever else its workers need. */
export const jobRecordFields = {
  job: jobId,
  /** The name of the job's kind. It is absent for {@link DEFAULT_KIND}. */
  kind: name.optional(),
  /** Milliseconds since 1970 by the submitter's clock. */
  submitted: count,
  submitter: name,
  /** The person who submitted the job. */
  owner: name.optional(),
  /** The Git commit of the job's code. */
  revision: z.object({ commit: name, hasChanges: z.boolean() }).optional(),
  /** Set if the owner is no admin. Even a node without data roots then keeps the job from reading its files. */
  confined: z.literal(true).optional(),
  /** The folder on the submitting node that holds what the owner has uploaded, and the size of that. */
  upload: z.object({ folder: z.string().max(4096), bytes: count }).optional(),
  /** What a node copies before it starts a worker. */
  shared: z.array(sharedPathSchema).min(1).max(MAX_SHARED_PATHS).optional(),
  /** The nodes that vote on generation 1. */
  voters: z.array(name).min(1).max(MAX_TRAINERS),
  /** The features that a node must support to run the job (see compatibility.ts). */
  requires: featuresSchema.optional()
}

const jobRecordSchema = z.object({ ...jobRecordFields, spec: z.object(commonSpecFields) })

/** A submitted job of any kind. The record is immutable, signed by the submitting node, and replicated on every node. */
export type AnyJobRecord = z.infer<typeof jobRecordSchema>

export const MAX_SCORE_NAME = 256

/** A value that a script has passed to `job.score`. */
export const scriptScoreSchema = z.object({
  name: z.string().max(MAX_SCORE_NAME),
  value: z.number(),
  higherIsBetter: z.boolean(),
  step: count
})

export type Score = z.infer<typeof scriptScoreSchema>

/** A job's result names at most this many of the devices of `mesh python`. */
export const MAX_DIVISION_DEVICES = 128

export const divisionSchema = z.object({
  devices: z.array(name).max(MAX_DIVISION_DEVICES),
  calls: count,
  dividedCalls: count,
  share: z.number().min(0).max(1).optional(),
  gain: z.number().nonnegative().optional()
})

/** Every node keeps the results of up to a thousand jobs, so each names only a few files. */
export const MAX_RESULT_FILES = 8

/** The result of a job. It is replicated as a `job-control` record with the key `JOB/result`. */
export const jobResultSchema = z.object({
  state: z.enum(['done', 'failed', 'stopped', 'skipped']),
  message: z.string().max(4096),
  step: z.number(),
  samples: z.number(),
  accuracy: z.number().optional(),
  loss: z.number().optional(),
  testLoss: z.number().optional(),
  score: scriptScoreSchema.optional(),
  division: divisionSchema.optional(),
  /** The total time that the worker which finished the job spent waiting for data. */
  dataWaitMs: z.number().optional(),
  /** The name of the checkpoint from which a stopped or failed job can be resumed. */
  checkpoint: z.string().max(256).optional(),
  /** The names of the job's main files. The others were offered with them. A stored result may lack the list. */
  files: z.array(z.string().max(256)).max(MAX_RESULT_FILES).optional(),
  stoppedBy: name.optional(),
  /** The branch on which the job has ended, unless that is the trunk. */
  branch: branchId.optional(),
  /** The device time that the job has used, and how often it was preempted. */
  deviceMs: z.number().nonnegative().optional(),
  preempted: count.optional(),
  /** For how long the job has held any devices. */
  ranMs: z.number().nonnegative().optional(),
  /** Milliseconds since 1970. */
  finished: z.number()
})

export type JobResult = z.infer<typeof jobResultSchema>

export const findingSchema = z.object({ slot: name, text: z.string().max(60_000) })

/**
 * What the worker in `slot` has found out for all workers of its job, as JSON. It is replicated as a `job-control` record with the key
 * `JOB/finding-NAME`.
 */
export type Finding = z.infer<typeof findingSchema>

/** The name of the finding that completes a job which its first worker checks. */
export const CHECK_FINDING = 'check'

/** A further loop over epochs of a script: its number from 1, and the job's steps, epochs and samples before it. */
export const stageSchema = z.object({ number: z.int().min(2), step: count, epochs: count, samples: count })
export type ScriptStage = z.infer<typeof stageSchema>

const memberSchema = z.object({
  trainer: name,
  node: name,
  slot: name,
  endpoints: z.array(z.string().max(512)).max(16),
  /** If the model is split: the index of the part that the trainer holds. */
  part: count.optional(),
  /** In a group with a split model: the index of the trainer's replica. A member without one only hands over its state. */
  replica: count.optional()
})

/** The limit on the number of addresses that a trainer publishes. */
export const MAX_ENDPOINTS = 16

/** One trainer of a group: its peer id, the node that supervises it, the device it holds, and where its bulk endpoint listens. */
export type GroupMember = z.infer<typeof memberSchema>

/** Describes a member for a job's status. */
export function memberStatus({ trainer, node, part, replica }: GroupMember): AnyJobStatus['members'][number] {
  return { trainer, peer: node, ...(part !== undefined && { part }), ...(replica !== undefined && { replica }) }
}

const groupRecordSchema = z.object({
  job: jobId,
  generation: positive,
  /** The branch that the generation belongs to, unless that is the trunk. */
  branch: branchId.optional(),
  /** Sorted by trainer id. A member's index is its rank. */
  members: z.array(memberSchema).min(1).max(MAX_TRAINERS),
  /** The slot that comes first in the order of main workers, if the job must keep one. */
  main: name.optional(),
  /** The nodes that vote on the next generation. */
  voters: z.array(name).min(1).max(MAX_TRAINERS),
  algorithm: name,
  /** The initial world size. `founders` is the stored name. */
  founders: positive,
  resume: progressSchema.extend({
    hash: z.string().max(64),
    /** The members that hold the state at `step`. If it is empty, the state comes from the checkpoint or from the job's start. */
    from: z.array(name).max(MAX_TRAINERS),
    /** If the model is split: the generation that applied `step`, or that loads it. It identifies the state in place of `hash`. */
    origin: positive.optional(),
    /** If the model is split: the number of steps after `step` that were lost with the last holder of a part. */
    lostSteps: positive.optional(),
    /** The name of a checkpoint that this job wrote itself. */
    checkpoint: z.string().regex(CHECKPOINT_NAME).optional()
  }),
  /** Whether the generation was decided without a majority, through `--on-split continue` or `mesh recover --force`. */
  forced: z.boolean(),
  reason: z.string().max(512)
})

/** One generation of a synchronous job, as decided by its voters. */
export type GroupRecord = z.infer<typeof groupRecordSchema>

const frozenStateSchema = z.object({
  trainer: name,
  generation: count,
  initialised: z.boolean(),
  hash: z.string().max(64),
  progress: progressSchema,
  /** For a part of a split model: the generation that applied or loaded its step. */
  origin: positive.optional(),
  /** For a part of a split model: the state that it would have after the step that it has prepared. */
  prepared: z.object({ origin: positive, progress: progressSchema }).optional()
})

const reportSchema = z.object({ trainers: z.array(frozenStateSchema).max(1024) })

/** The report that a voter attaches to its Paxos promise: the progress of the trainers that it froze. */
export type VoterReport = z.infer<typeof reportSchema>

export interface Codec<T> {
  /** Validates the value as `decode` does, because a record that no node can decode must never be decided. @throws MalformedError */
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

/** Decodes a peer's payload so that a schema can check it. Returns undefined if the payload is not valid CBOR. */
export function decodeOrUndefined(payload: Uint8Array): unknown {
  try {
    return decode(payload)
  } catch {
    return undefined
  }
}

function decodeCbor(what: string, bytes: Uint8Array): unknown {
  try {
    return dagCbor.decode(bytes)
  } catch {
    throw new MalformedError(`${what}: not dag-cbor`)
  }
}

type Translation = (record: any) => unknown
const unchanged: Translation = record => record

function codec<T>(what: string, schema: z.ZodType<T>, toStored = unchanged, fromStored = unchanged): Codec<T> {
  return {
    encode: value => dagCbor.encode(JSON.parse(JSON.stringify(toStored({ ...check(what, schema, value), format: RECORD_FORMAT })))),
    decode: bytes => checkRecord(what, schema, fromStored(decodeCbor(what, bytes)))
  }
}

/** Records up to release 0.9.0 store `--on-split auto` as `wait` with the field `mayBranch`. */
const revealAuto: Translation = stored => {
  const { mayBranch, ...record } = stored ?? {}
  return mayBranch === true ? { ...record, spec: { ...record.spec, onSplit: 'auto' } } : stored
}

/**
 * The outer form of a job record that needs features. Every node can read `requires` here, whatever `body` holds.
 */
const envelopeSchema = z.object({ requires: featuresSchema, body: z.instanceof(Uint8Array) })

/** Returns the features that an encoded job record needs, even if this release cannot read the rest of it. @throws MalformedError */
export function requirementsOf(bytes: Uint8Array): string[] {
  return envelopeSchema.safeParse(decodeCbor('job record', bytes)).data?.requires ?? []
}

/** Returns the codec of the job records that have this schema. */
export function jobRecordCodec<R extends AnyJobRecord>(schema: z.ZodType<R>): Codec<R> {
  const { encode, decode } = codec('job record', schema, unchanged, revealAuto)
  return {
    encode: record =>
      record.requires === undefined ? encode(record) : dagCbor.encode({ requires: record.requires, body: encode(record) }),
    decode: bytes => decode(envelopeSchema.safeParse(decodeCbor('job record', bytes)).data?.body ?? bytes)
  }
}

/** The size limit of a decompressed record. It fits {@link MAX_TRAINERS} trainers with all their addresses. */
const MAX_DECOMPRESSED_BYTES = 16 * 1024 * 1024

/** Adds compression to a codec. A record that lists thousands of trainers is too large for consensus otherwise, and is very repetitive. */
function compressed<T>(what: string, { encode, decode }: Codec<T>): Codec<T> {
  return {
    encode: value => brotliCompressSync(encode(value), { params: { [constants.BROTLI_PARAM_QUALITY]: 5 } }),
    decode(bytes) {
      let decompressed: Uint8Array
      try {
        decompressed = brotliDecompressSync(bytes, { maxOutputLength: MAX_DECOMPRESSED_BYTES })
      } catch {
        throw new MalformedError(`${what}: cannot be decompressed, or is too large`)
      }
      return decode(decompressed)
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

/** A metric. Unlike `z.number()` it accepts NaN and infinities, which a diverged run reports. */
const metric = z.custom<number>(value => typeof value === 'number')

const workSchema = z.object({ samples: count, loss: metric.optional(), samplesPerSecond: metric })
const scoreSchema = z.object({ step: count, accuracy: metric })

/** A trainer's latest training metrics: the samples of the whole job as far as it knows, and its own loss and throughput. */
export type Work = z.infer<typeof workSchema>

export const heartbeatSchema = z.object({
  member: memberSchema,
  generation: count,
  /** Set while the trainer is frozen: the generation for which it was frozen. */
  fence: count.optional(),
  /** Whether a channel of this generation broke. Every heartbeat repeats it, because the coordinator that was notified may be gone. */
  broken: z.boolean().optional(),
  /** Whether the trainer waits between two steps for the next generation. It is absent if the trainer cannot pause. */
  paused: z.boolean().optional(),
  /** Set while the trainer has yet to copy the state that its generation starts from. */
  lacksState: z.boolean().optional(),
  /** Why the trainer cannot take a step until the group changes. */
  waits: z.string().max(2000).optional(),
  progress: progressSchema,
  /** For a part of a split model: the generation that applied or loaded its step, if it has a state. */
  origin: positive.optional(),
  ready: z.boolean(),
  /** With local steps: whether the trainer has ended its round and paused, so that a change of the group would undo nothing. */
  round: z.enum(['open', 'closed']).optional(),
  /** Set while a trainer waits for a long installation of packages. */
  installs: z.boolean().optional(),
  /** Set while a trainer waits for the first generation of its script's next stage. */
  awaitsStage: z.boolean().optional(),
  /** Set while a trainer of an asynchronous job only computes for the leader of its node. */
  follows: z.boolean().optional(),
  /** Whether the trainer is computing, evaluating, writing a checkpoint or transferring data. */
  busy: z.boolean().optional(),
  /** Set while the trainer seems to hang. It is the rest of a sentence that begins with the trainer's name. */
  overdue: z.string().max(512).optional(),
  /** Set while the trainer could not write a checkpoint. It is the reason. */
  cannotSave: z.string().max(512).optional(),
  /** For a job that saves by itself: a number that changes whenever this worker has saved the job's work. */
  saveId: z.number().optional(),
  restarts: restartsSchema.optional(),
  /** Whether the trainer has reached all trainers that the coordinator asked it to probe. */
  probed: z.boolean().optional(),
  /** In an asynchronous job, the version of the list of trainers that this trainer last received. */
  version: z.string().max(64).optional(),
  work: workSchema.optional(),
  score: scoreSchema.optional(),
  /** The latest test loss. */
  tested: z.object({ step: count, loss: metric }).optional(),
  scriptScore: scriptScoreSchema.optional()
})

/** The status report that a trainer periodically sends to its coordinator. */
export type Heartbeat = z.infer<typeof heartbeatSchema>

/** The limit on the length of the reason in a trainer's report of a peer failure. */
export const MAX_REASON = 512

/** A report that a channel of this generation broke, or that `trainer` cannot connect to the workers in `unreachable`. */
export const peerFailureSchema = z.object({
  generation: count,
  trainer: name,
  unreachable: z.array(name).max(MAX_TRAINERS),
  /** The workers on other nodes that answered a probe with large packets. */
  reachable: z.array(name).max(MAX_TRAINERS).optional(),
  /** The error of the last attempt. */
  reason: z.string().max(MAX_REASON)
})

export type PeerFailureReport = z.infer<typeof peerFailureSchema>

/** Reads the fields that the records of all kinds share, and drops the others. */
export const anyJobRecord = jobRecordCodec(jobRecordSchema)
export const groupRecord = compressed('group record', codec('group record', groupRecordSchema))
export const voterReport = compressed('voter report', codec('voter report', reportSchema))

/** Returns the key of the consensus register for one generation of a job. Each branch has its own registers. */
export function generationKey(job: string, generation: number, branch = ''): string {
  return `job/${job}/${branch && `${branch}/`}${generation}`
}

/** Parses a register key. Returns undefined if the key does not belong to a generation of a job. */
export function parseGenerationKey(key: string): { job: string; generation: number; branch?: string } | undefined {
  const [, job, branch, generation] = /^job\/([^/]+)\/(?:([0-9a-f]+)\/)?(\d+)$/.exec(key) ?? []
  return job === undefined ? undefined : { job, generation: Number(generation), ...(branch && { branch }) }
}

/** The finding that a job's script writes to a disk that several of its machines share. */
export const SHARED_DISK_FINDING = 'sharedDisk'
/** The finding of the slot whose trainer must stay the main one, because only that has the script's files outside its project. */
export const MAIN_SLOT_FINDING = 'mainSlot'

/**
 * Every new job needs this feature, so nodes of the previous release take no part in it, and a new field, default or message needs no
 * feature of its own. A release that changes any of those raises the number, and retires the one before. The jobs that the previous
 * release submits run on the nodes of both.
 */
export const RULES_FEATURE = 'job-rules:2'

/** The feature of a node that has a trusted network, and of a job whose replicas may span such nodes although they need NCCL. */
export const TRUSTED_NETWORK_FEATURE = 'trusted-network'
