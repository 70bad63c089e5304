import { InvalidParametersError } from '../../../common/index.ts'
import { sliceBounds } from '../../collectives/schedules.ts'
import { rankedTrainers } from '../../exchange/members.ts'
import type { ArenaSizes, Group, Range, StrategyEffect, StrategyEvent } from '../../exchange/strategy.ts'
import { decodeBackup, sendBackupMessage } from './backup-messages.ts'

/** How often a rank asks whose gradients count until it knows. A message is lost if its receiver has not started the generation yet. */
const ASK_INTERVAL_MS = 500

/** How many of `world` ranks count in a step. */
export function countedRanks(world: number, backups: number): number {
  return Math.max(1, world - backups)
}

/** `landing` holds this rank's slice from each rank that counts, followed by the complete sum. */
export function backupSizes(backups: number, { size, tail, world }: { size: number; tail: number; world: number }): ArenaSizes {
  const length = size + tail
  return { landing: countedRanks(world, backups) * Math.ceil(length / world) + length, outgoing: 0, state: 0 }
}

/** One generation of {@link backupRounds}. */
export interface BackupRounds {
  step(event: StrategyEvent, effects: StrategyEffect[]): void
  settled(): boolean
}

/**
 * Allreduce with backup workers. Of N + b ranks, the gradients of the first N to be ready count, and the step does not wait for the others.
 *
 * Rank 0 collects the `ready` messages and selects the N ranks. Each of them sends slice j of its gradients to rank j, which adds the
 * slices in rank order and sends the sum to all. This is a direct reduce-scatter, because a ring would make every rank wait for every
 * other. All ranks apply the same sum, including one that is still computing. That rank discards its late gradients and continues from the
 * current step, and its samples are queued again (see `ranks` in the effect `apply`).
 *
 * Every rank owns a slice, so no rank can apply a step before all ranks have applied the previous one.
 *
 * TensorFlow's SyncReplicasOptimizer drops a late batch, and lets a fast worker deliver several gradients of a step.
 *
 * @param applied - the number of steps applied so far
 * @throws InvalidParametersError when there are fewer floats than ranks
 * @see Chen et al. 2016, revisiting distributed synchronous SGD, arXiv 1604.00981
 */
export function backupRounds(backups: number, group: Group, applied: number, effects: StrategyEffect[]): BackupRounds {
  const { rank, generation, size, tail } = group
  const trainers = rankedTrainers(group)
  const world = trainers.length
  const length = size + tail
  if (length < world)
    throw new InvalidParametersError(`a model of ${size} floats is too small to divide among ${world} trainers with backup workers`)
  const most = Math.ceil(length / world)
  const sum = countedRanks(world, backups) * most
  let round = applied + 1
  let computing = false
  /** Whether this rank has finished computing for the round: its gradients are ready, or it has no samples. */
  let answered = false
  /** How many ranks should count. It is 0 until this rank's own gradients are ready. */
  let ready = 0
  let selected: number[] | undefined
  let begun = false
  let summed = false
  /** The selection for the next round, if it arrived while this round still waits for slices. */
  let early: number[] | undefined
  let last: number[] = []
  const received = new Set<string>()
  const expected = new Set<string>()
  /** Parts are read from arena `gradients`, sums from `landing`. */
  const sending = { part: new Set<string>(), sum: new Set<string>() }
  /** On rank 0, the ranks that are ready, by round. A rank is at most one round ahead. */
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
  /** The receive buffer for the i-th selected rank. */
  const partAt = (i: number): Range => ({ arena: 'landing', offset: i * most, length: slice(rank, 'gradients', 0).length })

  /** Starts the next computation once the previous one has finished and no peer is reading its gradients. */
  function compute(out: StrategyEffect[]): void {
    if (computing || answered || sending.part.size > 0) return
    computing = true
    out.push({ type: 'compute', generation, step: round })
  }

  function report(from: number, of: number, wanted: number, out: StrategyEffect[]): void {
    if (of < round || (of === round && selected !== undefined)) {
      const ranks = of === round ? selected : of === round - 1 ? last : undefined
      if (ranks !== undefined && ranks.length > 0 && from !== rank)
        sendBackupMessage(trainers[from]!, { type: 'named', round: of, ranks }, out)
      return
    }
    if (wanted === 0 || of > round + 1) return
    const reported = reports.get(of) ?? { ranks: new Set(), wanted }
    reports.set(of, reported)
    reported.ranks.add(from)
    decide(out)
  }

  /** On rank 0, selects the ranks that count as soon as enough are ready. */
  function decide(out: StrategyEffect[]): void {
    const reported = reports.get(round)
    if (reported === undefined || selected !== undefined || reported.ranks.size < reported.wanted) return
    reports.delete(round)
    const ranks = [...reported.ranks].slice(0, reported.wanted).sort((a, b) => a - b)
    for (const to of others) sendBackupMessage(trainers[to]!, { type: 'named', round, ranks }, out)
    selected = ranks
    advance(out)
  }

  function begin(ranks: readonly number[], out: StrategyEffect[]): void {
    begun = true
    for (const [i, from] of ranks.entries()) if (from !== rank) receive('part', from, partAt(i), out)
    for (const from of others) receive('sum', from, slice(from, 'landing', sum), out)
    if (ranks.includes(rank)) for (const to of others) send('part', to, slice(to, 'gradients', 0), out)
  }

  /** Sums this rank's slice in rank order and sends it to all peers. */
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
    // The buffer for the sum is free once all peers have received this rank's slice of the previous sum.
    if (selected !== undefined && !begun && sending.sum.size === 0) begin(selected, out)
    if (selected === undefined || !begun) {
      compute(out)
      return
    }
    const ranks = selected
    const parts = ranks.filter(from => from !== rank).map(from => idOf('part', from, rank))
    if (!summed && parts.every(id => received.has(id))) addUp(ranks, out)
    if (!summed || !others.every(from => received.has(idOf('sum', from, rank)))) return
    out.push({ type: 'apply', step: round, from: { arena: 'landing', offset: sum, length }, ranks })
    last = ranks
    round++
    selected = early
    early = undefined
    begun = summed = answered = false
    ready = 0
    received.clear()
    decide(out)
    advance(out)
  }

  compute(effects)
  if (rank !== 0) effects.push({ type: 'setTimer', id: 'ask', delay: ASK_INTERVAL_MS })
  return {
    settled: () => sending.part.size + sending.sum.size === 0 && !begun && !answered,
    step(event, out) {
      switch (event.type) {
        case 'gradients':
        case 'idle':
          if (event.generation !== generation || !computing) return
          computing = false
          // Gradients of an earlier round are too late and are discarded.
          if (event.step === round) {
            answered = true
            if (event.type === 'gradients') {
              ready = Math.min(event.sharers ?? world, countedRanks(world, backups))
              if (rank === 0) report(rank, round, ready, out)
              else if (selected === undefined) sendBackupMessage(trainers[0]!, { type: 'ready', round, wanted: ready }, out)
            }
          }
          advance(out)
          return
        case 'message': {
          const message = decodeBackup(event.body, world, countedRanks(world, backups))
          const from = trainers.indexOf(event.from)
          if (message?.type === 'ready' && rank === 0 && from > 0) report(from, message.round, message.wanted, out)
          if (message?.type !== 'named' || from !== 0) return
          if (message.round === round + 1) early = message.ranks
          if (message.round !== round || selected !== undefined) return
          selected = message.ranks
          advance(out)
          return
        }
        case 'timer':
          if (selected === undefined) sendBackupMessage(trainers[0]!, { type: 'ready', round, wanted: ready }, out)
          out.push({ type: 'setTimer', id: 'ask', delay: ASK_INTERVAL_MS })
          return
        case 'landed':
          if (!expected.delete(event.id)) return
          received.add(event.id)
          advance(out)
          return
        case 'sent':
          if (sending.part.delete(event.id) || sending.sum.delete(event.id)) advance(out)
      }
    }
  }
}
