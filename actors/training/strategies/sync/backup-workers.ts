import { InvalidParametersError } from '../../../../common/index.ts'
import { sliceBounds } from '../../collectives/schedules.ts'
import type { ArenaSizes, Group, Range, StrategyEffect, StrategyEvent } from '../strategy.ts'
import { decodeBackup, tellBackup } from './backup-messages.ts'

/** A rank that does not know whose gradients count asks so often, ms: a message is lost where its receiver has not begun yet. */
const ASK = 500

/** How many of `world` ranks count in a step. */
export function wantedOf(world: number, backups: number): number {
  return Math.max(1, world - backups)
}

/** landing: slices of the own part from each rank that counts; then the whole sum. */
export function backupSizes(backups: number, { size, tail, world }: { size: number; tail: number; world: number }): ArenaSizes {
  const length = size + tail
  return { landing: wantedOf(world, backups) * Math.ceil(length / world) + length, outgoing: 0, state: 0 }
}

/** One generation of {@link backupRounds}. */
export interface BackupRounds {
  step(event: StrategyEvent, effects: StrategyEffect[]): void
  settled(): boolean
}

/**
 * Allreduce over the first gradients: of N + b ranks those of the first N that are ready count, and nobody waits for the others.
 *
 * Rank 0, which owns slice 0, hears who is ready and names the N. Each of them sends every rank that rank's slice; it adds them up in the
 * order of ranks and hands the sum to all: a direct reduce-scatter, since on a ring everybody waits for everybody. All ranks apply the same
 * sum, also one that still computes: it goes on from there when it is done, and what it computed is dropped. Its samples go back into the
 * order (effect `apply`, `ranks`).
 *
 * Nobody can apply a step before all have applied the one before it: each owns a slice.
 *
 * @param applied - steps
 * @throws InvalidParametersError when there are fewer floats than ranks
 * @see Chen et al. 2016, revisiting distributed synchronous SGD, arXiv 1604.00981
 */
export function backupRounds(backups: number, group: Group, applied: number, effects: StrategyEffect[]): BackupRounds {
  const { rank, generation, size, tail } = group
  const trainers = group.members.map(m => m.trainer)
  const world = trainers.length
  const length = size + tail
  if (length < world)
    throw new InvalidParametersError(`a model of ${size} floats is too small to be shared out among ${world} trainers with backup workers`)
  const most = Math.ceil(length / world)
  const sum = wantedOf(world, backups) * most
  let round = applied + 1
  let computing = false
  /** This rank's part in the round is done: its gradients are there, or it has no samples. */
  let answered = false
  /** How many ranks are to count, as soon as this rank's own gradients are there. */
  let ready = 0
  let named: number[] | undefined
  let begun = false
  let summed = false
  /** What was named for the next round while this one still waits for slices. */
  let early: number[] | undefined
  let last: number[] = []
  const landed = new Set<string>()
  const expected = new Set<string>()
  /** Parts are read from arena `gradients`, sums from `landing`. */
  const sending = { part: new Set<string>(), sum: new Set<string>() }
  /** Who is ready, by round; only at rank 0. A rank is at most one round ahead. */
  const reports = new Map<number, { ranks: Set<number>; wanted: number }>()

  const slice = (of: number, arena: Range['arena'], offset: number): Range => {
    const [start, end] = sliceBounds(of, world, length)
    return { arena, offset: offset + start, length: end - start }
  }
  const others = trainers.flatMap((_, r) => (r === rank ? [] : [r]))
  const idOf = (kind: 'part' | 'sum', from: number, to: number) => `b${generation}.${round}.${kind}.${from}-${to}`

  const receive = (kind: 'part' | 'sum', from: number, into: Range, out: StrategyEffect[]) => {
    const id = idOf(kind, from, rank)
    expected.add(id)
    out.push({ type: 'receive', id, from: trainers[from]!, into })
  }
  const send = (kind: 'part' | 'sum', to: number, range: Range, out: StrategyEffect[]) => {
    const id = idOf(kind, rank, to)
    sending[kind].add(id)
    out.push({ type: 'send', id, to: trainers[to]!, range })
  }
  /** Where the part of the i-th rank that counts lands. */
  const partAt = (i: number): Range => ({ arena: 'landing', offset: i * most, length: slice(rank, 'gradients', 0).length })

  /** The next computation, when the last one is over and nobody reads its gradients any more. */
  function compute(out: StrategyEffect[]): void {
    if (computing || answered || sending.part.size > 0) return
    computing = true
    out.push({ type: 'compute', generation, step: round })
  }

  function report(from: number, of: number, wanted: number, out: StrategyEffect[]): void {
    if (of < round || (of === round && named !== undefined)) {
      const ranks = of === round ? named : of === round - 1 ? last : undefined
      if (ranks !== undefined && ranks.length > 0 && from !== rank) tellBackup(trainers[from]!, { type: 'named', round: of, ranks }, out)
      return
    }
    if (wanted === 0 || of > round + 1) return
    const reported = reports.get(of) ?? { ranks: new Set(), wanted }
    reports.set(of, reported)
    reported.ranks.add(from)
    decide(out)
  }

  /** Rank 0: enough are ready. */
  function decide(out: StrategyEffect[]): void {
    const reported = reports.get(round)
    if (reported === undefined || named !== undefined || reported.ranks.size < reported.wanted) return
    reports.delete(round)
    const ranks = [...reported.ranks].slice(0, reported.wanted).sort((a, b) => a - b)
    for (const to of others) tellBackup(trainers[to]!, { type: 'named', round, ranks }, out)
    named = ranks
    advance(out)
  }

  function begin(ranks: readonly number[], out: StrategyEffect[]): void {
    begun = true
    for (const [i, from] of ranks.entries()) if (from !== rank) receive('part', from, partAt(i), out)
    for (const from of others) receive('sum', from, slice(from, 'landing', sum), out)
    if (ranks.includes(rank)) for (const to of others) send('part', to, slice(to, 'gradients', 0), out)
  }

  /** Adds up the own slice, in the order of ranks, and hands it to all. */
  function addUp(ranks: readonly number[], out: StrategyEffect[]): void {
    summed = true
    const into = slice(rank, 'landing', sum)
    for (const [i, of] of ranks.entries()) {
      const from = of === rank ? slice(rank, 'gradients', 0) : partAt(i)
      out.push({ type: i === 0 ? 'copy' : 'reduce', into, from })
    }
    for (const to of others) send('sum', to, into, out)
  }

  function advance(out: StrategyEffect[]): void {
    // the sum's place is free when all have got this rank's slice of the last one
    if (named !== undefined && !begun && sending.sum.size === 0) begin(named, out)
    if (named === undefined || !begun) {
      compute(out)
      return
    }
    const ranks = named
    const parts = ranks.filter(from => from !== rank).map(from => idOf('part', from, rank))
    if (!summed && parts.every(id => landed.has(id))) addUp(ranks, out)
    if (!summed || !others.every(from => landed.has(idOf('sum', from, rank)))) return
    out.push({ type: 'apply', step: round, from: { arena: 'landing', offset: sum, length }, ranks })
    last = ranks
    round++
    named = early
    early = undefined
    begun = summed = answered = false
    ready = 0
    landed.clear()
    decide(out)
    advance(out)
  }

  compute(effects)
  if (rank !== 0) effects.push({ type: 'setTimer', id: 'ask', delay: ASK })
  return {
    settled: () => sending.part.size + sending.sum.size === 0 && !begun && !answered,
    step(event, out) {
      switch (event.type) {
        case 'gradients':
        case 'idle':
          if (event.generation !== generation || !computing) return
          computing = false
          // of an older round: too late
          if (event.step === round) {
            answered = true
            if (event.type === 'gradients') {
              ready = Math.min(event.sharers ?? world, wantedOf(world, backups))
              if (rank === 0) report(rank, round, ready, out)
              else if (named === undefined) tellBackup(trainers[0]!, { type: 'ready', round, wanted: ready }, out)
            }
          }
          advance(out)
          return
        case 'message': {
          const message = decodeBackup(event.body, world, wantedOf(world, backups))
          const from = trainers.indexOf(event.from)
          if (message?.type === 'ready' && rank === 0 && from > 0) report(from, message.round, message.wanted, out)
          if (message?.type !== 'named' || from !== 0) return
          if (message.round === round + 1) early = message.ranks
          if (message.round !== round || named !== undefined) return
          named = message.ranks
          advance(out)
          return
        }
        case 'timer':
          if (named === undefined) tellBackup(trainers[0]!, { type: 'ready', round, wanted: ready }, out)
          out.push({ type: 'setTimer', id: 'ask', delay: ASK })
          return
        case 'landed':
          if (!expected.delete(event.id)) return
          landed.add(event.id)
          advance(out)
          return
        case 'sent':
          if (sending.part.delete(event.id) || sending.sum.delete(event.id)) advance(out)
      }
    }
  }
}
