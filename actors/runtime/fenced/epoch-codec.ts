import { z } from 'zod'
import { checkFormatVersion, MalformedError } from '../../../common/index.ts'
import { decodeValue, encodeValue } from '../values.ts'
import type { VoterReport } from './epoch-core.ts'
import type { EpochRecord } from './replica-core.ts'

const FORMAT_VERSION = 1

const peers = z.array(z.string().max(128)).max(64)
const recordSchema = z.object({
  epoch: z.number().int().positive(),
  owner: z.string().max(128),
  life: z.string().max(64),
  voters: peers,
  sources: peers,
  runs: z.boolean(),
  erased: z.boolean().optional()
})

export function encodeRecord(record: EpochRecord): Uint8Array {
  return encodeValue({ ...record, version: FORMAT_VERSION }, 'epoch record')
}

/** @throws MalformedError */
export function decodeRecord(bytes: Uint8Array): EpochRecord {
  const value = decodeValue(bytes, 'epoch record')
  checkFormatVersion('the epoch record', (value as { version?: unknown } | null)?.version, FORMAT_VERSION)
  const parsed = recordSchema.safeParse(value)
  if (!parsed.success)
    throw new MalformedError(`invalid epoch record, ${parsed.error.issues[0]?.path.join('.')}: ${parsed.error.issues[0]?.message}`)
  return parsed.data
}

/** @throws MalformedError */
export function decodeReport({ peer, report }: { peer: string; report: Uint8Array }): VoterReport {
  const value = decodeValue(report, 'report')
  if (!Array.isArray(value) || !value.every(Number.isSafeInteger)) throw new MalformedError('a voter reported an invalid log position')
  return { peer, held: { epoch: value[0], seq: value[1] } }
}
