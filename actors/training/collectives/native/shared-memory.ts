import { decode, encode } from '@ipld/dag-cbor'
import { z } from 'zod'
import { type Logger, MalformedError } from '../../../../common/index.ts'
import { hostIdentity } from '../../../../mesh/index.ts'
import { createHostSum, type HostSum, hostSumsAvailable, MOST_SUM_RANKS, type SharedSum } from '../../../../native/index.ts'
import { type SumsInit, swap } from './all-to-all.ts'

/** What trainers tell one another, padded, since a transfer's length is known beforehand. */
const IDENTITY_BYTES = 32
const DETAILS_BYTES = 256

const natural = z.int().min(0)
const schema = z.object({
  pid: z.int().min(1).max(0x7fffffff),
  descriptor: natural.max(0x7fffffff),
  token: z.instanceof(Uint8Array).refine(token => token.length === 16),
  arena: z.object({ id: z.string().regex(/^[0-9a-f]{32}$/), pid: natural, descriptor: natural.max(0x7fffffff), bytes: natural })
})

/** A generation's ranks that sum in one another's memory. */
export interface SharedSums {
  /** Their ranks, this one among them. */
  ranks: number[]
  sum: HostSum
}

export interface SharedSumsInit extends SumsInit {
  /** Whether the user lets this trainer share memory. */
  allowed: boolean
}

/**
 * Finds out, at the beginning of a generation, which ranks sum in one another's memory: all, where one host runs all of them, or else those of this
 * rank's node. Each tells the others which host it is on, and those of one host where their memory is; when each of them could open every
 * other's, they share it, otherwise none does. All of this goes over the channels, which are encrypted until they are within a host.
 *
 * @returns undefined where nobody shares memory with this rank
 * @throws what a channel throws when it breaks meanwhile
 */
export async function joinSharedSums(init: SharedSumsInit): Promise<SharedSums | undefined> {
  const { members, rank, logger } = init
  if (members.length < 2) return undefined
  const others = members.flatMap((_, r) => (r === rank ? [] : [r]))
  const able = init.allowed && hostSumsAvailable && init.array.length > 0
  const identity = (able && hostIdentity()) || ''
  const theirs = await swap(init, 'host', others, () => Buffer.alloc(IDENTITY_BYTES, identity, 'latin1'))
  const here = others.filter(r => identity !== '' && theirs.get(r)!.equals(Buffer.alloc(IDENTITY_BYTES, identity, 'latin1')))
  const near = here.length === others.length ? here : here.filter(r => members[r]!.node === members[rank]!.node)
  const ranks = [...near, rank].sort((a, b) => a - b)
  if (ranks.length < 2 || ranks.length > MOST_SUM_RANKS) return undefined
  let sum: HostSum | undefined
  let details: object = {}
  try {
    sum = createHostSum(init.array, ranks.indexOf(rank), ranks.length)
    details = sum.share()
  } catch (error) {
    logger.warn(`shares no memory with others: ${(error as Error).message}`)
  }
  let shared = false
  try {
    const told = await swap(init, 'memory', near, () => pad(encode(details)))
    const opened = sum !== undefined && near.every(r => attach(sum!, ranks.indexOf(r), told.get(r)!, logger))
    const votes = await swap(init, 'shared', near, () => Uint8Array.of(opened ? 1 : 0))
    shared = opened && near.every(r => votes.get(r)![0] === 1)
  } finally {
    if (!shared) sum?.close()
  }
  return shared ? { ranks, sum: sum! } : undefined
}

/** What the log says of them. Memory that not all ranks share is of use to hierarchical sums alone, which nobody has who did not ask for them. */
export function toldOfSums(ranks: readonly number[], world: number, algorithm: unknown): string {
  const others = `memory shared with ${ranks.length - 1} of ${world - 1} others`
  if (ranks.length === world || algorithm === 'hierarchical') return `sums gradients in ${others}`
  return `could sum gradients in ${others}, and send them on once for all: --strategy-option algorithm=hierarchical`
}

function attach(sum: HostSum, rank: number, details: Uint8Array, logger: Logger): boolean {
  try {
    sum.attach(rank, parse(details))
    return true
  } catch (error) {
    logger.debug((error as Error).message)
    return false
  }
}

function pad(bytes: Uint8Array): Uint8Array {
  const padded = new Uint8Array(DETAILS_BYTES)
  new DataView(padded.buffer).setUint16(0, bytes.length)
  padded.set(bytes, 2)
  return padded
}

function parse(details: Uint8Array): SharedSum {
  try {
    const length = new DataView(details.buffer, details.byteOffset).getUint16(0)
    return schema.parse(decode(details.subarray(2, 2 + length)))
  } catch (error) {
    throw new MalformedError('what a trainer told of its memory is malformed', { cause: error })
  }
}
