import { type Coding, decode, encode, encoderStateRange, encoderStateSize, maxPayloadSize, payloadSize } from '../compression/coding.ts'
import type { ArenaSizes, Range, StrategyEffect } from '../exchange/strategy.ts'
import { part, type Reducer, type ReducerInit, type ReductionOptions } from './reducer.ts'

const plain: Coding = { codec: 'none', feedback: false, correction: 0, warmUp: 0 }

/** The number of floats that a rank keeps between rounds: the encoder state and the momentum of its own updates. */
const privateStateSize = ({ coding = plain, momentum }: ReductionOptions, size: number) =>
  encoderStateSize(coding, size) + (momentum > 0 ? size : 0)

/**
 * The arena layout of {@link allGatherReducer}:
 *
 * - `outgoing`: the payload and the tail, then the rank's private state after the last completed round, then the same for this round
 * - `landing`: the payload and tail of each rank; with an aggregation rule, also the decoded vector of each rank and then all tails
 * - `state`: the rule's previous result, which is equal on all ranks
 */
export function gatherSizes(reduction: ReductionOptions, { size, tail, world }: { size: number; tail: number; world: number }): ArenaSizes {
  const each = maxPayloadSize(reduction.coding ?? plain, size) + tail
  const ruled = reduction.rule !== undefined
  return {
    outgoing: each + 2 * privateStateSize(reduction, size),
    landing: world * (each + (ruled ? size + tail : 0)),
    state: ruled ? size : 0
  }
}

/**
 * Reduces by all-gather: every rank sends its whole update to every other rank, and all ranks combine the updates in rank order. It serves
 * codecs with error feedback, whose payloads cannot be summed in encoded form, and aggregation rules, which need each rank's own update.
 * scatter.ts handles the other codecs.
 *
 * A rank's private state takes effect as soon as any rank has the round's result. If a freeze interrupts a round, the round is repeated
 * with the previous state, unless this rank adopts the result from another rank.
 */
export function allGatherReducer(reduction: ReductionOptions, init: ReducerInit, first: number, effects: StrategyEffect[]): Reducer {
  const { coding = plain, rule, momentum } = reduction
  const { key, trainers, rank, arena, size, tail } = init
  const world = trainers.length
  const most = maxPayloadSize(coding, size) + tail
  const own = privateStateSize(reduction, size)
  const array: Range = { arena, offset: 0, length: size }
  const tails: Range = { arena, offset: size, length: tail }
  const samples: Range = { ...tails, offset: size + init.samples, length: 1 }
  const kept: Range = { arena: 'outgoing', offset: init.outgoing + most, length: own }
  const fresh: Range = { ...kept, offset: kept.offset + own }
  const vectors: Range = { arena: 'landing', offset: world * most, length: world * size }
  const allTails: Range = { arena: 'landing', offset: world * (most + size), length: world * tail }
  const result: Range = { arena: 'state', offset: init.state, length: size }
  let round = first
  let ready = false
  let done = false
  let received = new Set([rank])
  const sending = new Set<string>()

  const idOf = (from: number, to: number, of = round) => `${key}.${of}.${from}-${to}`

  const payloadLength = () => payloadSize(coding, size, round)
  const landing = (of: number, length: number): Range => ({ arena: 'landing', offset: of * most, length })

  /** Posts the receives of round `next`. The previous contents of the buffers must have been consumed. */
  function postReceives(next: number, out: StrategyEffect[]): void {
    received = new Set([rank])
    for (const [from, trainer] of trainers.entries()) {
      if (from === rank) continue
      const length = payloadSize(coding, size, next) + tail
      out.push({ type: 'receive', id: idOf(from, rank, next), from: trainer, into: landing(from, length) })
    }
  }

  function finish(out: StrategyEffect[]): void {
    if (!ready || done || received.size < world) return
    const count = payloadLength()
    out.push({ type: 'fill', into: { arena, offset: 0, length: size + tail }, value: 0 })
    for (let from = 0; from < world; from++) {
      const into = rule === undefined ? array : part(vectors, from * size, size)
      if (rule !== undefined) out.push({ type: 'fill', into, value: 0 })
      out.push(decode(coding, landing(from, count), into, round))
      const its = part(landing(from, count + tail), count, tail)
      if (rule === undefined) out.push({ type: 'reduce', into: tails, from: its })
      else out.push({ type: 'copy', into: part(allTails, from * tail, tail), from: its })
    }
    if (rule !== undefined) {
      const layout = { samples: init.samples, counts: init.counts ?? 0 }
      out.push({ type: 'aggregate', rule, from: vectors, into: result, tails: allTails, tail: tails, ...layout })
      out.push({ type: 'multiply', into: array, from: result, by: samples })
    } else if (momentum > 0) {
      out.push({ type: 'combine', into: array, from: array, alpha: 0, beta: 1 / world })
      out.push({ type: 'multiply', into: array, from: array, by: samples })
    }
    if (own > 0) out.push({ type: 'copy', into: kept, from: fresh })
    done = true
    postReceives(round + 1, out)
  }

  if (own > 0 && init.interruptedRound > 0 && init.interruptedRound < first) effects.push({ type: 'copy', into: kept, from: fresh })
  postReceives(round, effects)
  return {
    round: () => round,
    ready: () => ready,
    hasResult: () => done,
    over: () => done && sending.size === 0,
    contribute(out, n) {
      ready = true
      const count = payloadLength()
      const outgoing: Range = { arena: 'outgoing', offset: init.outgoing, length: count + tail }
      if (own > 0) out.push({ type: 'copy', into: fresh, from: kept })
      // Aggregation rules and trainer momentum work on the mean over the rank's samples, not on their sum.
      const means = rule !== undefined || momentum > 0
      if (means) out.push({ type: 'divide', into: array, from: array, by: samples })
      let from = array
      if (momentum > 0) {
        from = part(fresh, own - size, size)
        out.push({ type: 'combine', into: from, from: array, alpha: momentum, beta: 1 - momentum })
      }
      const into = part(outgoing, 0, count)
      const unit = means ? undefined : n
      // A rank without samples contributes nothing and keeps its residual for later. Only a trainer momentum without a rule is still sent.
      if (n === 0 && (rule !== undefined || momentum === 0)) out.push({ type: 'fill', into, value: 0 })
      else {
        const kept = encoderStateRange(coding, size, fresh.offset)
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
      received.add(from)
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
