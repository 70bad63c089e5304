import { hash32 } from '../../../../common/index.ts'
import { decode, encode, keptAt, keptOf, mostWords, wordsAt } from '../../compression/coding.ts'
import type { Range, StrategyEffect } from '../strategy.ts'
import { longest, part, piecesOf, type ShardsState, slotOf, transferOf } from './shard-state.ts'

/** Floats of a shard's words and of what is kept of it, and of a place for one that was decoded. */
const strides = (s: Pick<ShardsState, 'coding' | 'size' | 'shards'>) => {
  const n = longest(s)
  return { decoded: n, words: s.coding === undefined ? 0 : mostWords(s.coding, n), kept: s.coding === undefined ? 0 : keptOf(s.coding, n) }
}

/** Floats of arena `outgoing` that codecs need behind the strategy's own. */
export function codingFloats(s: Pick<ShardsState, 'coding' | 'size' | 'shards'>): number {
  const { decoded, words, kept } = strides(s)
  return s.coding === undefined ? 0 : decoded + s.shards * (words + kept)
}

/** Where codecs' floats begin. */
const baseOf = (s: ShardsState) => piecesOf(s) * s.size + (s.slots + 1) * longest(s)

const wordsOf = (s: ShardsState, shard: number, seq: number): Range => {
  const { decoded, words } = strides(s)
  const length = wordsAt(s.coding!, part(s, shard, 'outgoing').length, seq)
  return { arena: 'outgoing', offset: baseOf(s) + decoded + shard * words, length }
}

/** The gradient of the next push, shard by shard: encoded once, however often it is sent, and for the own shards too. */
export function encodePush(s: ShardsState, effects: StrategyEffect[]): void {
  const { coding } = s
  if (coding === undefined) return
  const step = s.seq + 1
  const { decoded, words, kept } = strides(s)
  for (let shard = 0; shard < s.shards; shard++) {
    const from = part(s, shard, 'outgoing')
    const at = keptAt(coding, from.length, baseOf(s) + decoded + s.shards * words + shard * kept)
    // trainers that all rounded alike would err alike
    const seed = hash32(`${s.self}/${step}/${shard}`)
    effects.push(encode(coding, { from, into: wordsOf(s, shard, step), kept: at, step, seed }))
  }
}

/** What is sent to a shard's owner, by transfer. */
export function sentOf(s: ShardsState, shard: number, pieces: readonly string[]): [string, Range][] {
  return pieces.map((id, i) => [id, i === 0 && s.coding !== undefined ? wordsOf(s, shard, s.seq) : part(s, shard, 'outgoing', 0, i)])
}

/** Where the pieces of push number `seq` of a trainer land, by transfer. */
export function landingsOf(
  s: ShardsState,
  { shard, seq, attempt, from }: { shard: number; seq: number; attempt: number; from: string },
  slot: number
): [string, Range][] {
  return slotOf(s, shard, slot).map((range, piece) => {
    const length = piece === 0 && s.coding !== undefined ? wordsAt(s.coding, range.length, seq) : range.length
    return [transferOf('g', piece, shard, seq, attempt, from), { ...range, length }]
  })
}

/** The pieces of a push that has come, as the rule takes them: the gradient's floats, whatever it travelled as. */
export function piecesOfPush(
  s: ShardsState,
  { shard, seq, from, slot }: { shard: number; seq: number; from: string; slot: number | undefined },
  effects: StrategyEffect[]
): Range[] {
  const own = from === s.self
  const pieces = own ? Array.from({ length: piecesOf(s) }, (_, i) => part(s, shard, 'outgoing', 0, i)) : slotOf(s, shard, slot!)
  if (s.coding === undefined) return pieces
  const [first, ...others] = pieces as [Range, ...Range[]]
  const words = own ? wordsOf(s, shard, seq) : { ...first, length: wordsAt(s.coding, first.length, seq) }
  const gradient: Range = { arena: 'outgoing', offset: baseOf(s), length: first.length }
  effects.push({ type: 'fill', into: gradient, value: 0 }, decode(s.coding, words, gradient, seq))
  return [gradient, ...others]
}
