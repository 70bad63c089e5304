import { hash32 } from '../../../common/index.ts'
import { decode, encode, encoderStateRange, encoderStateSize, maxPayloadSize, payloadSize } from '../../compression/coding.ts'
import type { Range, StrategyEffect } from '../../exchange/strategy.ts'
import { maxShardSize, part, piecesOf, replyArraysOf, type ShardsState, slotOf, transferId } from './shard-state.ts'

/** The number of floats for one decoded shard, for one shard's payload, and for one shard's encoder state. */
const strides = (s: Pick<ShardsState, 'coding' | 'size' | 'shards'>) => {
  const n = maxShardSize(s)
  return {
    decoded: n,
    words: s.coding === undefined ? 0 : maxPayloadSize(s.coding, n),
    kept: s.coding === undefined ? 0 : encoderStateSize(s.coding, n)
  }
}

/** The number of floats that the codec needs in arena `outgoing`, after the strategy's own. */
export function codingFloats(s: Pick<ShardsState, 'coding' | 'size' | 'shards'>): number {
  const { decoded, words, kept } = strides(s)
  return s.coding === undefined ? 0 : decoded + s.shards * (words + kept)
}

/** The offset of the codec's space in arena `outgoing`. */
const baseOf = (s: ShardsState) => piecesOf(s) * s.size + (s.slots * replyArraysOf(s) + 1) * maxShardSize(s)

const payloadOf = (s: ShardsState, shard: number, seq: number): Range => {
  const { decoded, words } = strides(s)
  const length = payloadSize(s.coding!, part(s, shard, 'outgoing').length, seq)
  return { arena: 'outgoing', offset: baseOf(s) + decoded + shard * words, length }
}

/** Encodes the next push, shard by shard, including the shards that this trainer owns. Retries reuse the payload. */
export function encodePush(s: ShardsState, shards: readonly { shard: number }[], effects: StrategyEffect[]): void {
  const { coding } = s
  if (coding === undefined) return
  const step = s.seq + 1
  const { decoded, words, kept } = strides(s)
  for (const { shard } of shards) {
    const from = part(s, shard, 'outgoing')
    const at = encoderStateRange(coding, from.length, baseOf(s) + decoded + s.shards * words + shard * kept)
    // Each trainer needs its own seed, or their rounding errors would be correlated.
    const seed = hash32(`${s.self}/${step}/${shard}`)
    effects.push(encode(coding, { from, into: payloadOf(s, shard, step), kept: at, step, seed }))
  }
}

/** The ranges to send to a shard's owner, by transfer id. */
export function sendRangesOf(s: ShardsState, shard: number, pieces: readonly string[]): [string, Range][] {
  return pieces.map((id, i) => [id, i === 0 && s.coding !== undefined ? payloadOf(s, shard, s.seq) : part(s, shard, 'outgoing', 0, i)])
}

/** The receive buffers for the pieces of a trainer's push, by transfer id. */
export function receiveBuffersOf(
  s: ShardsState,
  { shard, seq, attempt, from }: { shard: number; seq: number; attempt: number; from: string },
  slot: number
): [string, Range][] {
  return slotOf(s, shard, slot).map((range, piece) => {
    const length = piece === 0 && s.coding !== undefined ? payloadSize(s.coding, range.length, seq) : range.length
    return [transferId('g', piece, shard, seq, attempt, from), { ...range, length }]
  })
}

/** The pieces of a received push, decoded for the update rule. */
export function piecesOfPush(
  s: ShardsState,
  { shard, seq, from, slot }: { shard: number; seq: number; from: string; slot: number | undefined },
  effects: StrategyEffect[]
): Range[] {
  const own = from === s.self
  const pieces = own ? Array.from({ length: piecesOf(s) }, (_, i) => part(s, shard, 'outgoing', 0, i)) : slotOf(s, shard, slot!)
  if (s.coding === undefined) return pieces
  const [first, ...others] = pieces as [Range, ...Range[]]
  const words = own ? payloadOf(s, shard, seq) : { ...first, length: payloadSize(s.coding, first.length, seq) }
  const gradient: Range = { arena: 'outgoing', offset: baseOf(s), length: first.length }
  effects.push({ type: 'fill', into: gradient, value: 0 }, decode(s.coding, words, gradient, seq))
  return [gradient, ...others]
}
