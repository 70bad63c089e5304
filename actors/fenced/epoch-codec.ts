import { z } from 'zod'
import { checkFormatVersion, MAX_RECORDS, MalformedError } from '../../common/index.ts'
import { decodeValue, encodeCanonical } from '../values.ts'
import type { VoterReport } from './epoch-core.ts'
import type { EpochRecord, Position } from './replica-core.ts'

const FORMAT_VERSION = 1

const peers = z.array(z.string().max(128)).max(64)
const hashes = z.array(z.number()).max(MAX_RECORDS)
const recordSchema = z.object({
  epoch: z.number().int().positive(),
  owner: z.string().max(128),
  /** The stored name of `bootId`. */
  life: z.string().max(64),
  voters: peers,
  sources: peers,
  runs: z.boolean(),
  erased: z.boolean().optional(),
  migrated: z.boolean().optional(),
  since: z.record(z.string().max(128), z.int().positive()).optional(),
  inherited: hashes.optional(),
  forced: z.boolean().optional()
})
const reportSchema = z.tuple([z.int(), z.int(), z.union([z.literal('partitioned'), hashes]).optional()])

export function encodeRecord({ bootId, ...record }: EpochRecord): Uint8Array {
  return encodeCanonical({ ...record, life: bootId, version: FORMAT_VERSION }, 'epoch record')
}

/** @throws MalformedError */
export function decodeRecord(bytes: Uint8Array): EpochRecord {
  const value = decodeValue(bytes, 'epoch record')
  checkFormatVersion('the epoch record', (value as { version?: unknown } | null)?.version, FORMAT_VERSION)
  const parsed = recordSchema.safeParse(value)
  if (!parsed.success)
    throw new MalformedError(`invalid epoch record, ${parsed.error.issues[0]?.path.join('.')}: ${parsed.error.issues[0]?.message}`)
  const { life: bootId, ...record } = parsed.data
  return { ...record, bootId }
}

/** @param more - `partitioned` for an actor whose partition has begun, or the inherited actors for the first epoch of a partition */
export function encodeReport({ epoch, seq }: Position, more?: 'partitioned' | number[]): Uint8Array {
  return encodeCanonical(more === undefined ? [epoch, seq] : [epoch, seq, more], 'report')
}

/** @throws MalformedError */
export function decodeReport({ peer, report }: { peer: string; report: Uint8Array }): VoterReport {
  const parsed = reportSchema.safeParse(decodeValue(report, 'report'))
  if (!parsed.success) throw new MalformedError('a voter reported an invalid log position')
  const [epoch, seq, more] = parsed.data
  return { peer, held: { epoch, seq }, ...(more === 'partitioned' ? { partitioned: true } : more && { inherited: more }) }
}
