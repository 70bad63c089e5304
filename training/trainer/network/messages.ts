import { deflateRawSync, inflateRawSync } from 'node:zlib'
import { z } from 'zod'
import { MAX_TRAINERS, MalformedError } from '../../../common/index.ts'
import { TAIL } from '../../engines/arenas.ts'

/** One rank's part of a sum for synchronized batch normalization. Without values, it says that the rank has finished the step. */
export type StatisticsMessage = { type: 'statistics'; generation: number; step: number; values: Float64Array }

/** Requests the hash of the receiver's state after `step`, and the state itself if that hash differs from this one. */
export type DriftMessage = { type: 'drift'; generation: number; step: number; hash: string }

/** Votes for a device group's next collective, with two numbers and the step statistics. Without values, it says that no vote follows. */
export type VoteMessage = { type: 'vote'; generation: number; values: Float32Array }

/**
 * Says that a part of a split model has stopped for good at `step`, and asks the other parts of its replica to do the same. From a rank
 * with the whole model, it offers to end the averaging round at `step`.
 */
export type HaltMessage = { type: 'halt'; generation: number; step: number }

/** Requests a piece of the state that this generation starts from. */
export type PieceMessage = { type: 'piece'; generation: number; index: number }

/** Requests the mean of the receiver's parameters and those of `rest`. `round` numbers the requests. */
export type FinalMessage = { type: 'final'; round: number; rest?: string[] }

const restSchema = z.array(z.string().max(256)).max(MAX_TRAINERS)
const summarySchema = z.object({ replicas: z.int().nonnegative(), missing: z.int().nonnegative(), worst: z.number().optional() })

/** The numbers of replicas that a mean includes and lacks, and the lowest accuracy of one. */
export type MeanSummary = z.infer<typeof summarySchema>

/** Answers `final` with the push-sum weight of the parameters, which follow as a transfer. A weight of 0 means that none follow. */
export type WeightMessage = { type: 'weight'; round: number; weight: number; summary?: MeanSummary }

const entrySchema = z.object({
  path: z.string(),
  type: z.enum(['file', 'folder', 'link']),
  bytes: z.int().nonnegative(),
  modified: z.number(),
  target: z.string().optional(),
  digest: z.string().optional(),
  revision: z.string().optional(),
  mode: z.int().optional(),
  isUnseen: z.literal(true).optional(),
  isInUse: z.literal(true).optional(),
  isPrepared: z.literal(true).optional()
})
const contentsSchema = z.object({
  after: z.string(),
  changed: z.array(entrySchema),
  removed: z.array(z.string()),
  isLarge: z.boolean(),
  /** The step after whose code the snapshot was taken, if all trainers take their steps together. */
  step: z.number().optional(),
  /** The same for a snapshot from within that code, where the script was about to sum a value. */
  beforeSumOf: z.number().optional(),
  /** The step of the last checkpoint before it. */
  checkpoint: z.number().optional()
})
const paths = z.array(z.string())
const filesStatusSchema = z.object({
  node: z.string(),
  /** The step after which the script's files were last saved, and what had changed then. */
  savedStep: z.number(),
  saved: paths,
  /** What the script has written since, and what it keeps open and unfinished. */
  unsaved: paths,
  open: paths,
  /** It is always empty. Release 0.9.0 needs the field. */
  outside: paths,
  /** The main trainer, and the latest steps to which the job may return. Release 0.9.0 sends none of the following. */
  trainer: z.string().optional(),
  checkpoints: z.array(z.number()).optional(),
  /** Some of the files outside the project, each with its inode on that host. */
  inodes: z.object({ host: z.string(), files: z.array(z.tuple([z.string(), z.string()])) }).optional()
})

/** What a main trainer tells its possible successors about its script's files. */
export type FilesStatus = z.infer<typeof filesStatusSchema>

/** Longer contents do not fit into a message, and are left out. */
const MAX_CONTENTS_BYTES = { packed: 60_000, unpacked: 2 ** 22 }
const SNAPSHOT_HEADER_BYTES = 21

/**
 * Announces a snapshot of a script's files, or confirms that the sender has applied it. A trainer that is told its `contents` may confirm
 * it before it has arrived.
 */
export type SnapshotMessage = { type: 'snapshot'; id: string; isApplied: boolean; contents?: z.infer<typeof contentsSchema> }

const REPLICA_TOPICS = ['data', 'term', 'prepared'] as const

/**
 * A number for another trainer of a job with a split model: the length of the link's next `data`, a `term` of a sum over the replica's
 * parts, or the step that the sender has `prepared`.
 */
export type ReplicaMessage = { type: 'replica'; generation: number; topic: (typeof REPLICA_TOPICS)[number]; value: number }

/** A control message between trainers. Parameters and gradients are sent separately, as transfers. */
export type TrainerMessage =
  /** A message for the exchange strategy. */
  | { type: 'strategy'; generation: number; body: Uint8Array }
  /** Requests the state of a script in an asynchronous job. `generation` numbers the attempts. */
  | { type: 'state'; generation: number }
  /** A message for the sample ledger of an asynchronous job. */
  | { type: 'ledger'; body: Uint8Array }
  | FinalMessage
  | WeightMessage
  /** The answer to a `final` with `rest` is still being prepared. */
  | { type: 'averaging'; round: number }
  /** Asks a trainer of an asynchronous job to finish its range and to take no other. */
  | { type: 'stop' }
  /** Answers `stop` with the job's step number, as the sender knows it. */
  | { type: 'stopped'; step: number }
  /** Says that a script has stopped its asynchronous job. */
  | { type: 'finish' }
  /** Names the step after which the ranks wait for the next generation. */
  | { type: 'pause'; generation: number; step: number }
  | StatisticsMessage
  | DriftMessage
  | VoteMessage
  | ReplicaMessage
  | HaltMessage
  | PieceMessage
  | SnapshotMessage
  | { type: 'files'; status: FilesStatus }
  /** What the main trainer's script has concluded from its validations, in an asynchronous job. */
  | { type: 'validation'; state: string }

/**
 * The first byte of a message is an index into this list. `stop` and `stopped` are sent as `state` with a body.
 */
const kinds = [
  'strategy',
  'state',
  'ledger',
  'final',
  'weight',
  'statistics',
  'drift',
  'vote',
  'replica',
  'halt',
  'finish',
  'snapshot',
  'pause',
  'piece',
  'files',
  'validation',
  'averaging'
] as const

function bodyOf(message: TrainerMessage): Uint8Array {
  const float64s = (...values: number[]) => new Uint8Array(Float64Array.from(values).buffer)
  if (message.type === 'stop') return new Uint8Array(1)
  if (message.type === 'stopped' || message.type === 'halt' || message.type === 'pause') return float64s(message.step)
  if (message.type === 'piece') return float64s(message.index)
  const optional = (value: object | undefined) => (value === undefined ? new Uint8Array(0) : deflateRawSync(JSON.stringify(value)))
  if (message.type === 'final') return optional(message.rest)
  if (message.type === 'weight') return Buffer.concat([float64s(message.weight), optional(message.summary)])
  if (message.type === 'statistics') return float64s(message.step, ...message.values)
  if (message.type === 'vote') return float64s(...message.values)
  if (message.type === 'replica') return float64s(REPLICA_TOPICS.indexOf(message.topic), message.value)
  if (message.type === 'drift') return Buffer.concat([float64s(message.step), Buffer.from(message.hash)])
  if (message.type === 'snapshot') return encodeSnapshot(message)
  if (message.type === 'files') return deflateRawSync(JSON.stringify(message.status))
  if (message.type === 'validation') return deflateRawSync(JSON.stringify(message.state))
  return 'body' in message ? message.body : new Uint8Array(0)
}

/** Encodes the type in one byte, the generation or round in four (little-endian), and then the body. */
export function encodeMessage(message: TrainerMessage): Uint8Array {
  const body = bodyOf(message)
  const bytes = new Uint8Array(5 + body.length)
  const view = new DataView(bytes.buffer)
  bytes[0] = kinds.indexOf(message.type === 'stop' || message.type === 'stopped' ? 'state' : message.type)
  view.setUint32(1, 'generation' in message ? message.generation : 'round' in message ? message.round : 0, true)
  bytes.set(body, 5)
  return bytes
}

/** @throws MalformedError */
export function decodeMessage(bytes: Uint8Array): TrainerMessage {
  const type = kinds[bytes[0] ?? 255]
  if (type === undefined || bytes.length < 5) throw new MalformedError('malformed trainer message: unknown type or truncated header')
  const view = new DataView(bytes.buffer, bytes.byteOffset, bytes.byteLength)
  const number = view.getUint32(1, true)
  const body = bytes.subarray(5)
  switch (type) {
    case 'strategy':
      return { type, generation: number, body }
    case 'ledger':
      return { type, body }
    case 'state':
      return body.length === 0 ? { type, generation: number } : decodeStop(body)
    case 'halt':
    case 'pause':
      return { type, generation: number, step: decodeStep(type, body) }
    case 'piece':
      return { type, generation: number, index: decodeStep(type, body) }
    case 'finish':
      return { type }
    case 'snapshot':
      return decodeSnapshot(Buffer.from(body))
    case 'files':
      return { type, status: unpack(filesStatusSchema, body, `malformed files message of ${body.length} bytes`) }
    case 'validation':
      return { type, state: unpack(z.string(), body, `malformed validation message of ${body.length} bytes`) }
    case 'final':
      return { type, round: number, ...(body.length > 0 && { rest: unpack(restSchema, body, 'malformed final message') }) }
    case 'averaging':
      return { type, round: number }
    case 'weight': {
      if (body.length < 8) throw new MalformedError(`malformed weight message: expected 8 bytes, but got ${body.length}`)
      const weight = view.getFloat64(5, true)
      if (!(weight >= 0 && weight <= 1e6)) throw new MalformedError(`malformed weight message: ${weight} is not between 0 and 1e6`)
      if (body.length === 8) return { type, round: number, weight }
      return { type, round: number, weight, summary: unpack(summarySchema, body.subarray(8), 'malformed weight message') }
    }
    case 'vote':
      if (body.length !== 0 && body.length !== 8 * (2 + TAIL)) throw new MalformedError(`malformed vote message of ${body.length} bytes`)
      return { type, generation: number, values: Float32Array.from(new Float64Array(new Uint8Array(body).buffer)) }
    case 'replica': {
      const topic = body.length === 16 ? REPLICA_TOPICS[view.getFloat64(5, true)] : undefined
      if (topic === undefined) throw new MalformedError(`malformed replica message of ${body.length} bytes`)
      const value = view.getFloat64(13, true)
      if (topic !== 'term' && !(Number.isSafeInteger(value) && value >= 0)) {
        throw new MalformedError(`malformed replica message: ${value} is not a count`)
      }
      return { type, generation: number, topic, value }
    }
    case 'statistics':
    case 'drift': {
      if (body.length < 8 || body.length % 8 !== 0) throw new MalformedError(`malformed ${type} message of ${body.length} bytes`)
      const header = { generation: number, step: view.getFloat64(5, true) }
      // The copy is aligned for float64.
      const rest = new Uint8Array(body.subarray(8))
      return type === 'drift'
        ? { type, ...header, hash: Buffer.from(rest).toString() }
        : { type, ...header, values: new Float64Array(rest.buffer) }
    }
  }
}

function encodeSnapshot({ id, isApplied, contents }: SnapshotMessage): Uint8Array {
  const header = Buffer.from(`${Number(isApplied)}${id}`)
  if (contents === undefined) return header
  const text = Buffer.from(JSON.stringify(contents))
  const packed = deflateRawSync(text)
  return text.length > MAX_CONTENTS_BYTES.unpacked || packed.length > MAX_CONTENTS_BYTES.packed ? header : Buffer.concat([header, packed])
}

function decodeSnapshot(body: Buffer): SnapshotMessage {
  const malformed = `malformed snapshot message of ${body.length} bytes`
  const [, isApplied, id] = /^([01])([0-9a-f]{20})$/.exec(body.toString('latin1', 0, SNAPSHOT_HEADER_BYTES)) ?? []
  if (id === undefined) throw new MalformedError(malformed)
  const message = { type: 'snapshot', id, isApplied: isApplied === '1' } as const
  if (body.length === SNAPSHOT_HEADER_BYTES) return message
  return { ...message, contents: unpack(contentsSchema, body.subarray(SNAPSHOT_HEADER_BYTES), malformed) }
}

function unpack<T>(schema: z.ZodType<T>, packed: Uint8Array, malformed: string): T {
  try {
    return schema.parse(JSON.parse(String(inflateRawSync(packed, { maxOutputLength: MAX_CONTENTS_BYTES.unpacked }))))
  } catch (cause) {
    throw new MalformedError(malformed, { cause })
  }
}

function decodeStop(body: Uint8Array): TrainerMessage {
  return body.length === 1 ? { type: 'stop' } : { type: 'stopped', step: decodeStep('stopped', body) }
}

function decodeStep(type: string, body: Uint8Array): number {
  const step = body.length === 8 ? new DataView(body.buffer, body.byteOffset).getFloat64(0, true) : Number.NaN
  if (!Number.isSafeInteger(step) || step < 0) throw new MalformedError(`malformed ${type} message: it holds no step number`)
  return step
}
