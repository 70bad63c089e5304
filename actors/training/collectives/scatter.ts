import { codecNamed } from '../compression/codecs.ts'
import { type Coding, decode, encode, keptAt } from '../compression/coding.ts'
import type { ArenaSizes, Range, StrategyEffect } from '../strategies/strategy.ts'
import type { Summation, SummationInit, Summing } from './reduction.ts'
import { sliceBounds } from './schedules.ts'

/**
 * The coding of sums that {@link scatter} makes: a sum has the form of what was summed only where a codec sends every float and keeps
 * nothing. Two ranks send as much by gather.ts, with one latency and one rounding less; so do those with fewer floats than ranks.
 */
export function scattered({ coding, rule, momentum }: Summing, size: number, world: number): Coding | undefined {
  if (coding === undefined || rule !== undefined || momentum > 0 || world < 3 || size < world) return undefined
  return codecNamed(coding.codec).feedback ? undefined : coding
}

/** Floats of the largest slice's words and tail. */
const mostOf = (coding: Coding, size: number, tail: number, world: number) =>
  codecNamed(coding.codec).words(Math.ceil(size / world)) + Math.ceil(tail / world)

/** outgoing: each slice's words and tail. landing: this rank's slice from each, then each rank's slice of the sum. */
export function scatterSizes(coding: Coding, { size, tail, world }: { size: number; tail: number; world: number }): ArenaSizes {
  const all = world * mostOf(coding, size, tail, world)
  return { outgoing: all, landing: 2 * all, state: 0 }
}

/**
 * A sum of encoded updates by a direct reduce-scatter and all-gather: every rank sends rank j its words of slice j; that one decodes them,
 * adds them up in the order of ranks, and sends all the words of the sum. 2(p−1)/p of the encoded array a rank, however many there are.
 *
 * What a rank has itself it takes from its own words too, so that all hold the same bits, and they do not depend on who adds.
 */
export function scatter(coding: Coding, init: SummationInit, first: number, effects: StrategyEffect[]): Summation {
  const { key, trainers, rank, arena, size, tail } = init
  const world = trainers.length
  const codec = codecNamed(coding.codec)
  const most = mostOf(coding, size, tail, world)
  // from the next one on, so that not all send to the same rank first
  const others = trainers.slice(1).map((_, i) => (rank + 1 + i) % world)
  let round = first
  let phase: 'none' | 'parts' | 'sums' | 'done' = 'none'
  /** How many have landed of the round whose landings are named. */
  let landed = { part: 0, sum: 0 }
  const expected = new Map<string, { kind: 'part' | 'sum'; from: number }>()
  const sending = new Set<string>()

  const slice = (of: number, offset: number, length: number): Range => {
    const [start, end] = sliceBounds(of, world, length)
    return { arena, offset: offset + start, length: end - start }
  }
  const floats = (of: number) => slice(of, 0, size)
  const tails = (of: number) => slice(of, size, tail)
  const words = (of: number) => codec.words(floats(of).length)
  const lengthOf = (of: number) => words(of) + tails(of).length
  const outgoing = (of: number): Range => ({ arena: 'outgoing', offset: init.outgoing + of * most, length: lengthOf(of) })
  const landing = (kind: 'part' | 'sum', from: number): Range =>
    kind === 'part'
      ? { arena: 'landing', offset: from * most, length: lengthOf(rank) }
      : { arena: 'landing', offset: (world + from) * most, length: lengthOf(from) }
  const idOf = (kind: 'part' | 'sum', from: number, to: number, of = round) => `${key}.${of}.${kind}.${from}-${to}`

  /** Names where a round's words shall land: what lay there was used. */
  function expect(next: number, out: StrategyEffect[]): void {
    landed = { part: 0, sum: 0 }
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

  /** @param by - the rank whose part it is, or `world` for the sum: codecs that round at random do so anew for each */
  function pack(of: number, by: number, out: StrategyEffect[]): void {
    const [into, length] = [outgoing(of), words(of)]
    const seed = (round * (world + 1) + by) * world + of
    out.push(encode(coding, { from: floats(of), into: { ...into, length }, kept: keptAt(coding, size, 0), step: round, seed }), {
      type: 'copy',
      into: { ...into, offset: into.offset + length, length: into.length - length },
      from: tails(of)
    })
  }

  /** Adds words and tail to a slice. */
  function add(of: number, from: Range, out: StrategyEffect[]): void {
    const length = words(of)
    out.push(decode(coding, { ...from, length }, floats(of), round), {
      type: 'reduce',
      into: tails(of),
      from: { ...from, offset: from.offset + length, length: from.length - length }
    })
  }

  function advance(out: StrategyEffect[]): void {
    if (phase === 'parts' && landed.part === world - 1) {
      phase = 'sums'
      for (let from = 0; from < world; from++) add(rank, from === rank ? outgoing(rank) : landing('part', from), out)
      // its own part is in the sum and was sent to nobody
      pack(rank, world, out)
      for (const to of others) send('sum', to, outgoing(rank), out)
      for (const into of [floats(rank), tails(rank)]) out.push({ type: 'fill', into, value: 0 })
      add(rank, outgoing(rank), out)
    }
    if (phase === 'sums' && landed.sum === world - 1) {
      phase = 'done'
      expect(round + 1, out)
    }
  }

  expect(round, effects)
  return {
    round: () => round,
    ready: () => phase !== 'none',
    inHand: () => phase === 'done',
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
      landed[kind]++
      // no peer has its slice of the sum before this rank's part is encoded and sent: the array is free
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
