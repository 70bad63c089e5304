import { type Coding, decode, encode, keptAt, keptOf, mostWords, wordsAt } from '../compression/coding.ts'
import type { ArenaSizes, Range, StrategyEffect } from '../strategies/strategy.ts'
import type { Summation, SummationInit, Summing } from './reduction.ts'

const plain: Coding = { codec: 'none', feedback: false, correction: 0, warmUp: 0 }

/** What a rank keeps for itself of the rounds: the codec's, and a momentum of its own updates. */
const ownOf = ({ coding = plain, momentum }: Summing, size: number) => keptOf(coding, size) + (momentum > 0 ? size : 0)

/**
 * - outgoing: words and tail; what the rank keeps for itself as of the last round that ended, and as of this one
 * - landing: words and tail of each rank; for a rule, each rank's vector, and all tails behind them
 * - state: a rule's last result, which is equal on all ranks
 */
export function gatherSizes(summing: Summing, { size, tail, world }: { size: number; tail: number; world: number }): ArenaSizes {
  const each = mostWords(summing.coding ?? plain, size) + tail
  const ruled = summing.rule !== undefined
  return { outgoing: each + 2 * ownOf(summing, size), landing: world * (each + (ruled ? size + tail : 0)), state: ruled ? size : 0 }
}

/**
 * The form of a sum in which every rank sends all that it has to every other, and all make the same of it, rank by rank: for updates in a
 * codec that leaves much out, whose sum has no such form, and for rules that need each rank's own. For other codecs see scatter.ts.
 *
 * What a rank keeps for itself counts from the moment at which any rank has the round's result: a round that a freeze breaks off is made
 * anew, with what was kept before it, unless this rank takes its result from another.
 */
export function gather(summing: Summing, init: SummationInit, first: number, effects: StrategyEffect[]): Summation {
  const { coding = plain, rule, momentum } = summing
  const { key, trainers, rank, arena, size, tail } = init
  const world = trainers.length
  const most = mostWords(coding, size) + tail
  const own = ownOf(summing, size)
  const array: Range = { arena, offset: 0, length: size }
  const tails: Range = { arena, offset: size, length: tail }
  const samples: Range = { ...tails, offset: size + init.samples, length: 1 }
  const kept: Range = { arena: 'outgoing', offset: init.outgoing + most, length: own }
  const fresh: Range = { ...kept, offset: kept.offset + own }
  const vectors: Range = { arena: 'landing', offset: world * most, length: world * size }
  const said: Range = { arena: 'landing', offset: world * (most + size), length: world * tail }
  const result: Range = { arena: 'state', offset: init.state, length: size }
  let round = first
  let ready = false
  let done = false
  let landed = new Set([rank])
  const sending = new Set<string>()

  const idOf = (from: number, to: number, of = round) => `${key}.${of}.${from}-${to}`
  const part = (range: Range, offset: number, length: number): Range => ({ ...range, offset: range.offset + offset, length })
  const words = () => wordsAt(coding, size, round)
  const landing = (of: number, length: number): Range => ({ arena: 'landing', offset: of * most, length })

  /** Names where the words of a round shall land: what lay there was used. */
  function expect(next: number, out: StrategyEffect[]): void {
    landed = new Set([rank])
    for (const [from, trainer] of trainers.entries()) {
      if (from === rank) continue
      const length = wordsAt(coding, size, next) + tail
      out.push({ type: 'receive', id: idOf(from, rank, next), from: trainer, into: landing(from, length) })
    }
  }

  function finish(out: StrategyEffect[]): void {
    if (!ready || done || landed.size < world) return
    const count = words()
    out.push({ type: 'fill', into: { arena, offset: 0, length: size + tail }, value: 0 })
    for (let from = 0; from < world; from++) {
      const into = rule === undefined ? array : part(vectors, from * size, size)
      if (rule !== undefined) out.push({ type: 'fill', into, value: 0 })
      out.push(decode(coding, landing(from, count), into, round))
      const its = part(landing(from, count + tail), count, tail)
      if (rule === undefined) out.push({ type: 'reduce', into: tails, from: its })
      else out.push({ type: 'copy', into: part(said, from * tail, tail), from: its })
    }
    if (rule !== undefined) {
      const layout = { samples: init.samples, counts: init.counts ?? 0 }
      out.push({ type: 'aggregate', rule, from: vectors, into: result, tails: said, tail: tails, ...layout })
      out.push({ type: 'multiply', into: array, from: result, by: samples })
    } else if (momentum > 0) {
      out.push({ type: 'combine', into: array, from: array, alpha: 0, beta: 1 / world })
      out.push({ type: 'multiply', into: array, from: array, by: samples })
    }
    if (own > 0) out.push({ type: 'copy', into: kept, from: fresh })
    done = true
    expect(round + 1, out)
  }

  if (own > 0 && init.brokenOff > 0 && init.brokenOff < first) effects.push({ type: 'copy', into: kept, from: fresh })
  expect(round, effects)
  return {
    round: () => round,
    ready: () => ready,
    inHand: () => done,
    over: () => done && sending.size === 0,
    contribute(out, n) {
      ready = true
      const count = words()
      const outgoing: Range = { arena: 'outgoing', offset: init.outgoing, length: count + tail }
      if (own > 0) out.push({ type: 'copy', into: fresh, from: kept })
      // a rule and a momentum take the mean of the rank's samples, whatever their number
      const means = rule !== undefined || momentum > 0
      if (means) out.push({ type: 'divide', into: array, from: array, by: samples })
      let from = array
      if (momentum > 0) {
        from = part(fresh, own - size, size)
        out.push({ type: 'combine', into: from, from: array, alpha: momentum, beta: 1 - momentum })
      }
      const into = part(outgoing, 0, count)
      const unit = means ? undefined : n
      // without samples it has no say in the result, and what was left out waits; a momentum goes on by itself
      if (n === 0 && (rule !== undefined || momentum === 0)) out.push({ type: 'fill', into, value: 0 })
      else {
        const kept = keptAt(coding, size, fresh.offset)
        out.push(encode(coding, { from, into, kept, step: round, seed: round * world + rank, unit }))
      }
      out.push(
        { type: 'copy', into: part(outgoing, count, tail), from: tails },
        { type: 'copy', into: landing(rank, count + tail), from: outgoing }
      )
      for (const [to, trainer] of trainers.entries()) {
        if (to === rank) continue
        const id = idOf(rank, to)
        sending.add(id)
        out.push({ type: 'send', id, to: trainer, range: outgoing })
      }
      finish(out)
    },
    landed(id, out) {
      const of = done ? round + 1 : round
      const from = trainers.findIndex((_, r) => idOf(r, rank, of) === id)
      if (from < 0) return false
      landed.add(from)
      finish(out)
      return true
    },
    sent: id => sending.delete(id),
    next() {
      round++
      ready = false
      done = false
    }
  }
}
