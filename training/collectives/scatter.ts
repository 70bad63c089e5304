import { codecNamed } from '../compression/codecs.ts'
import { type Coding, decode, encode, encoderStateRange } from '../compression/coding.ts'
import type { ArenaSizes, Range, StrategyEffect } from '../exchange/strategy.ts'
import { part, type Reducer, type ReducerInit, type ReductionOptions } from './reducer.ts'
import { sliceBounds } from './schedules.ts'

/**
 * Returns the coding if {@link scatterReducer} applies, and undefined otherwise. A sum can be encoded again only by a codec that sends
 * every float and keeps no residual. With two ranks, gather.ts sends the same number of bytes and saves one latency and one rounding. It
 * also handles arrays with fewer floats than ranks.
 */
export function scatterCoding({ coding, rule, momentum }: ReductionOptions, size: number, world: number): Coding | undefined {
  if (coding === undefined || rule !== undefined || momentum > 0 || world < 3 || size < world) return undefined
  return codecNamed(coding.codec).feedback ? undefined : coding
}

/** The number of floats in the payload and tail of the largest slice. */
const maxSliceSize = (coding: Coding, size: number, tail: number, world: number) =>
  codecNamed(coding.codec).words(Math.ceil(size / world)) + Math.ceil(tail / world)

/** `outgoing` holds the payload and tail of each slice. `landing` holds this rank's slice from each peer, then each slice of the sum. */
export function scatterSizes(coding: Coding, { size, tail, world }: { size: number; tail: number; world: number }): ArenaSizes {
  const all = world * maxSliceSize(coding, size, tail, world)
  return { outgoing: all, landing: 2 * all, state: 0 }
}

/**
 * Sums encoded updates with a direct reduce-scatter and an all-gather. Every rank sends its encoded slice j to rank j, which decodes the
 * slices, adds them in rank order and sends the encoded sum to all. With p ranks, each sends 2(p−1)/p times the encoded array.
 *
 * A rank also passes its own data through the codec, so all ranks hold the same bits, whichever rank did the additions.
 */
export function scatterReducer(coding: Coding, init: ReducerInit, first: number, effects: StrategyEffect[]): Reducer {
  const { key, trainers, rank, arena, size, tail } = init
  const world = trainers.length
  const codec = codecNamed(coding.codec)
  const most = maxSliceSize(coding, size, tail, world)
  // Start with the next rank, so that the ranks do not all send to the same peer first.
  const others = trainers.slice(1).map((_, i) => (rank + 1 + i) % world)
  let round = first
  let phase: 'none' | 'parts' | 'sums' | 'done' = 'none'
  /** How many of the posted receives have completed. */
  let received = { part: 0, sum: 0 }
  const expected = new Map<string, { kind: 'part' | 'sum'; from: number }>()
  const sending = new Set<string>()

  const slice = (of: number, offset: number, length: number): Range => {
    const [start, end] = sliceBounds(of, world, length)
    return { arena, offset: offset + start, length: end - start }
  }
  const floats = (of: number) => slice(of, 0, size)
  const tails = (of: number) => slice(of, size, tail)
  const payloadLength = (of: number) => codec.words(floats(of).length)
  const lengthOf = (of: number) => payloadLength(of) + tails(of).length
  const outgoing = (of: number): Range => ({ arena: 'outgoing', offset: init.outgoing + of * most, length: lengthOf(of) })
  const landing = (kind: 'part' | 'sum', from: number): Range =>
    kind === 'part'
      ? { arena: 'landing', offset: from * most, length: lengthOf(rank) }
      : { arena: 'landing', offset: (world + from) * most, length: lengthOf(from) }
  const idOf = (kind: 'part' | 'sum', from: number, to: number, of = round) => `${key}.${of}.${kind}.${from}-${to}`

  /** Posts the receives of round `next`. The previous contents of the buffers must have been consumed. */
  function postReceives(next: number, out: StrategyEffect[]): void {
    received = { part: 0, sum: 0 }
    for (const kind of ['part', 'sum'] as const) {
      for (const from of others) {
        const id = idOf(kind, from, rank, next)
        expected.set(id, { kind, from })
        out.push({ type: 'receive', id, from: trainers[from]!, into: landing(kind, from) })
      }
    }
  }

  function send(kind: 'part' | 'sum', to: number, range: Range, out: StrategyEffect[]): void {
    const id = idOf(kind, rank, to)
    sending.add(id)
    out.push({ type: 'send', id, to: trainers[to]!, range })
  }

  /** Encodes slice `of`. @param by - the contributing rank, or `world` for the sum; it varies the seed of stochastic rounding */
  function pack(of: number, by: number, out: StrategyEffect[]): void {
    const [into, length] = [outgoing(of), payloadLength(of)]
    const seed = (round * (world + 1) + by) * world + of
    out.push(encode(coding, { from: floats(of), into: part(into, 0, length), kept: encoderStateRange(coding, size, 0), step: round, seed }))
    out.push({ type: 'copy', into: part(into, length, into.length - length), from: tails(of) })
  }

  /** Adds a payload and its tail to slice `of`. */
  function add(of: number, from: Range, out: StrategyEffect[]): void {
    const length = payloadLength(of)
    out.push(decode(coding, part(from, 0, length), floats(of), round))
    out.push({ type: 'reduce', into: tails(of), from: part(from, length, from.length - length) })
  }

  function advance(out: StrategyEffect[]): void {
    if (phase === 'parts' && received.part === world - 1) {
      phase = 'sums'
      for (let from = 0; from < world; from++) add(rank, from === rank ? outgoing(rank) : landing('part', from), out)
      // The buffer can be reused: this rank's own part has been added and was never sent.
      pack(rank, world, out)
      for (const to of others) send('sum', to, outgoing(rank), out)
      for (const into of [floats(rank), tails(rank)]) out.push({ type: 'fill', into, value: 0 })
      add(rank, outgoing(rank), out)
    }
    if (phase === 'sums' && received.sum === world - 1) {
      phase = 'done'
      postReceives(round + 1, out)
    }
  }

  postReceives(round, effects)
  return {
    round: () => round,
    ready: () => phase !== 'none',
    hasResult: () => phase === 'done',
    over: () => phase === 'done' && sending.size === 0,
    contribute(out) {
      phase = 'parts'
      for (const to of others) {
        pack(to, rank, out)
        send('part', to, outgoing(to), out)
      }
      pack(rank, rank, out)
      out.push({ type: 'fill', into: { arena, offset: 0, length: size + tail }, value: 0 })
      advance(out)
    },
    landed(id, out) {
      const place = expected.get(id)
      if (place === undefined) return false
      expected.delete(id)
      const { kind, from } = place
      received[kind]++
      // No peer can have its slice of the sum before this rank has encoded and sent its part, so the array is free.
      if (kind === 'sum') add(from, landing(kind, from), out)
      advance(out)
      return true
    },
    sent: id => sending.delete(id),
    next() {
      round++
      phase = 'none'
    }
  }
}
