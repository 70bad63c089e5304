import { decode, encode } from '@ipld/dag-cbor'
import { z } from 'zod'
import { type Logger, MalformedError } from '../../../common/index.ts'
import { hostIdentity } from '../../../mesh/index.ts'
import {
  createShmAllreduce,
  MAX_ALLREDUCE_RANKS,
  type ShmAllreduce,
  type ShmAllreduceDetails,
  shmAllreduceAvailable
} from '../../../native/index.ts'
import { allToAll, type NegotiationInit } from './all-to-all.ts'

/** The sizes to which the negotiation messages are padded, because the receiver must know a transfer's length in advance. */
const IDENTITY_BYTES = 32
const DETAILS_BYTES = 256

const natural = z.int().min(0)
const schema = z.object({
  pid: z.int().min(1).max(0x7fffffff),
  descriptor: natural.max(0x7fffffff),
  token: z.instanceof(Uint8Array).refine(token => token.length === 16),
  arena: z.object({ id: z.string().regex(/^[0-9a-f]{32}$/), pid: natural, descriptor: natural.max(0x7fffffff), bytes: natural })
})

/** The ranks of a generation that reduce in each other's memory. */
export interface ShmGroup {
  /** The participating ranks, including this one. */
  ranks: number[]
  sum: ShmAllreduce
}

export interface ShmAllreduceInit extends NegotiationInit {
  /** Whether `--fabric` allows this trainer to share memory. */
  allowed: boolean
}

/**
 * Sets up the shared-memory allreduce at the start of a generation. It covers all ranks if they are on one host, and otherwise the ranks of
 * this node. The ranks exchange their host identities, and those on one host then exchange the locations of their memory. They share memory
 * only if every one of them can open that of all the others. The negotiation uses the channels, which are encrypted unless they use shared
 * memory or RDMA.
 *
 * @param withinNode - whether to cover only this node's ranks in any case
 * @returns undefined if no other rank shares memory with this one
 * @throws the error of a channel that breaks in the meantime
 */
export async function joinShmAllreduce(init: ShmAllreduceInit, withinNode = false): Promise<ShmGroup | undefined> {
  const { members, rank, logger } = init
  if (members.length < 2) return undefined
  const others = members.flatMap((_, r) => (r === rank ? [] : [r]))
  const able = init.allowed && shmAllreduceAvailable && init.array.length > 0
  const identity = (able && hostIdentity()) || ''
  const theirs = await allToAll(init, 'host', others, () => Buffer.alloc(IDENTITY_BYTES, identity, 'latin1'))
  const here = others.filter(r => identity !== '' && theirs.get(r)!.equals(Buffer.alloc(IDENTITY_BYTES, identity, 'latin1')))
  const near = here.length === others.length && !withinNode ? here : here.filter(r => members[r]!.node === members[rank]!.node)
  const ranks = [...near, rank].sort((a, b) => a - b)
  if (ranks.length < 2 || ranks.length > MAX_ALLREDUCE_RANKS) return undefined
  let sum: ShmAllreduce | undefined
  let details: object = {}
  try {
    sum = createShmAllreduce(init.array, ranks.indexOf(rank), ranks.length)
    details = sum.share()
  } catch (error) {
    logger.warn(`cannot share memory with other trainers: ${(error as Error).message}`)
  }
  let shared = false
  try {
    const peerDetails = await allToAll(init, 'memory', near, () => pad(encode(details)))
    const opened = sum !== undefined && near.every(r => attach(sum!, ranks.indexOf(r), peerDetails.get(r)!, logger))
    const votes = await allToAll(init, 'shared', near, () => Uint8Array.of(opened ? 1 : 0))
    shared = opened && near.every(r => votes.get(r)![0] === 1)
  } finally {
    if (!shared) sum?.close()
  }
  return shared ? { ranks, sum: sum! } : undefined
}

/** Returns the log line about shared memory. If only some ranks share it, only the hierarchical algorithm uses it, and that is opt-in. */
export function describeSharedMemory(ranks: readonly number[], world: number, algorithm: unknown): string {
  const others = `memory shared with ${ranks.length - 1} of ${world - 1} others`
  if (ranks.length === world || algorithm === 'hierarchical') return `sums gradients in ${others}`
  return `could sum gradients in ${others}, and send them over the network once per node: use --strategy-option algorithm=hierarchical`
}

function attach(sum: ShmAllreduce, rank: number, details: Uint8Array, logger: Logger): boolean {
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

function parse(details: Uint8Array): ShmAllreduceDetails {
  try {
    const length = new DataView(details.buffer, details.byteOffset).getUint16(0)
    return schema.parse(decode(details.subarray(2, 2 + length)))
  } catch (error) {
    throw new MalformedError('a trainer sent malformed shared-memory details', { cause: error })
  }
}
