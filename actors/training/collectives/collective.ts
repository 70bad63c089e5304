import type { Arena, Range, StrategyEffect } from '../strategies/strategy.ts'
import { type NativeBucket, nativeBuckets } from './native-tcp-core.ts'
import { type Action, type Algorithm, sliceBounds } from './schedules.ts'
import { planSharedMemorySums, type SharedMemoryPlan, type SharedMemorySum } from './shared-memory-core.ts'

/** The number of floats in 1 MiB, which is one chunk of a data connection. */
const FLOATS_PER_MIB = 256 * 1024

/**
 * The default segment size, in floats, for an array of `length` floats: a twelfth of the array, rounded down to whole MiB and kept between
 * 1 and 4 MiB. Smaller segments cost more in acknowledgements than they gain by overlapping.
 */
export function defaultSegmentSize(length: number): number {
  return FLOATS_PER_MIB * Math.min(4, Math.max(1, Math.floor(length / 12 / FLOATS_PER_MIB)))
}

/** Describes the array that {@link collective} sums and the ranks that take part. */
export interface CollectiveInit {
  /** The prefix of every transfer id. Collectives that may run between two trainers at the same time need different keys. */
  key: string
  trainers: string[]
  rank: number
  algorithm: Algorithm
  /** The arena whose floats [offset, offset + length) are summed in place. */
  arena: Arena
  /** The index of the first float to sum. @default 0 */
  offset?: number
  length: number
  /** The offset of this collective's receive buffers in arena `landing`. They take {@link receiveBufferSize} floats. */
  landing?: number
  /** The segment size in floats. @default {@link defaultSegmentSize} the length */
  segment?: number | undefined
  /** The ranks, including this one, that sum through shared memory ({@link Group.shared}). @default none */
  shared?: readonly number[] | undefined
  /** Whether the native TCP allreduce runs the schedules, one bucket at a time ({@link Group.lanes}). @default false */
  lanes?: boolean | undefined
  /** The start offsets of the buckets in which the local contribution arrives, last bucket first ({@link Group.buckets}). @default [0] */
  buckets?: readonly number[] | undefined
}

/** A piece of the array and its position in its schedule. */
interface Segment {
  index: number
  range: Range
  actions: Action[]
  /** The index of the next action. */
  at: number
  /** The receive buffer of each `reduce` action, by action index. A buffer is free again once its contents have been added. */
  landing: Map<number, Range>
  landed: Set<number>
}

/**
 * An in-place allreduce of one arena, repeated every round over the same ranks. Each segment follows its own schedule, so sending,
 * receiving and adding overlap across segments. The schedule fixes the order of additions, whatever the order of arrival.
 *
 * Ranks that share memory sum there instead, in the same order. This covers either the whole group, or the ranks of one node before its
 * first rank exchanges with other nodes. If the native TCP allreduce is available, it runs the schedules in place of the segments. All
 * implementations give bitwise identical results.
 *
 * The local contribution may arrive in buckets, starting from the end of the array. Each bucket is exchanged while the next one is
 * computed, with the same order of additions.
 *
 * A receive for round k+1 is posted as soon as round k has consumed its buffer, which is before any peer can begin round k+1. The first
 * segments of a fast peer can therefore arrive while this rank is still computing.
 */
export interface Collective {
  readonly init: CollectiveInit
  round: number
  /** Whether the whole local contribution of `round` is in the arena. */
  ready: boolean
  /** The local contribution is in the arena from this offset to the end. */
  given: number
  /** Segments from this offset on may be exchanged: their data is present, and any shared-memory sum over it has finished. */
  open: number
  /** In stage `after`, the result of the segments is broadcast to the ranks that share memory. In stage `whole`, the result is complete. */
  stage: 'segments' | 'after' | 'whole'
  readonly sums: SharedMemoryPlan
  /** How many of the shared-memory sums that precede the segments have finished, and whether a shared-memory sum is running. */
  summed: number
  summing: boolean
  /** The buckets of the native TCP allreduce, how many of them have finished, and whether one is running. */
  readonly parts: NativeBucket[]
  reduced: number
  reducing: boolean
  segments: Segment[]
  /** The number of segments and native buckets whose sum is not complete yet. */
  unfinished: number
  /** Sends that the peer has not acknowledged yet, by transfer id. */
  sending: Map<string, Segment>
  /** Posted receives of this round and the next, by transfer id. */
  expected: Map<string, { segment: Segment; action: number; round: number }>
  /** The actions of the next round whose data has already arrived. */
  early: Map<Segment, number[]>
}

/** The number of floats of arena `landing` that {@link collective} needs on this rank. */
export function receiveBufferSize(init: Pick<CollectiveInit, 'algorithm' | 'length' | 'rank'> & { world: number }): number {
  let floats = 0
  for (let slice = 0; slice < init.world; slice++) {
    const [start, end] = sliceBounds(slice, init.world, init.length)
    for (const action of init.algorithm.program(slice, init.rank, init.world)) if (action.kind === 'reduce') floats += end - start
  }
  return floats
}

/** Creates a collective and appends the receives of its first round to `effects`. */
export function collective(init: CollectiveInit, round: number, effects: StrategyEffect[]): Collective {
  const sums = planSharedMemorySums(init)
  const { algorithm = init.algorithm } = sums
  const c: Collective = {
    init,
    round,
    ready: false,
    given: init.length,
    open: init.length,
    stage: 'segments',
    sums,
    summed: 0,
    summing: false,
    parts: init.lanes ? nativeBuckets({ ...init, algorithm, world: init.trainers.length }, init.buckets) : [],
    reduced: 0,
    reducing: false,
    segments: init.lanes ? [] : segmentsOf({ ...init, algorithm }),
    unfinished: 0,
    sending: new Map(),
    expected: new Map(),
    early: new Map()
  }
  c.unfinished = c.segments.length + c.parts.length
  for (const segment of c.segments) for (const action of segment.landing.keys()) postReduceReceive(c, segment, action, round, effects)
  return c
}

/** Reports that the local contribution of the current round is in the arena, from offset `from` of the summed range to its end. */
export function contribute(c: Collective, effects: StrategyEffect[], from = 0): void {
  c.given = from
  c.ready = from === 0
  if (c.sums.before === undefined) open(c, from, effects)
  else sumNext(c, effects)
}

/** Handles a completed receive, shared-memory sum or native allreduce. @returns whether `id` belongs to this collective */
export function collectiveLanded(c: Collective, id: string, effects: StrategyEffect[]): boolean {
  if (c.summing && id === sumId(c)) {
    c.summing = false
    if (c.stage === 'after') c.stage = 'whole'
    else {
      open(c, c.sums.before![c.summed++]!.from, effects)
      sumNext(c, effects)
    }
    return true
  }
  if (c.reducing && id === partId(c)) {
    c.reducing = false
    c.reduced++
    c.unfinished--
    open(c, c.open, effects)
    return true
  }
  const expected = c.expected.get(id)
  if (expected === undefined) return false
  c.expected.delete(id)
  const { segment, action, round } = expected
  if (round === c.round) {
    segment.landed.add(action)
    advance(c, segment, effects)
    broadcastInNode(c, effects)
  } else {
    c.early.set(segment, [...(c.early.get(segment) ?? []), action])
  }
  return true
}

/** Handles an acknowledged send. @returns whether `id` belongs to this collective */
export function collectiveSent(c: Collective, id: string, effects: StrategyEffect[]): boolean {
  const segment = c.sending.get(id)
  if (segment === undefined) return false
  c.sending.delete(id)
  advance(c, segment, effects)
  broadcastInNode(c, effects)
  return true
}

/** Whether the arena holds the complete sum. */
export function hasResult(c: Collective): boolean {
  return c.stage === 'whole'
}

/** Whether the sum is complete and all sends are acknowledged, so that the arena may be overwritten. */
export function roundOver(c: Collective): boolean {
  return hasResult(c) && c.sending.size === 0
}

/** Starts the next round. Call it only when {@link roundOver} is true. */
export function nextRound(c: Collective): void {
  c.round++
  c.ready = false
  c.given = c.init.length
  c.open = c.init.length
  c.stage = 'segments'
  c.summed = 0
  c.reduced = 0
  c.unfinished = c.segments.length + c.parts.length
  for (const segment of c.segments) {
    segment.at = 0
    segment.landed.clear()
    for (const action of c.early.get(segment) ?? []) segment.landed.add(action)
  }
  c.early.clear()
}

/** Segments grow so that a long array has no more than about this many. */
const MAX_SEGMENTS = 2048

function segmentsOf(init: CollectiveInit): Segment[] {
  const world = init.trainers.length
  // The receives of all segments are posted at once, and a channel accepts only a limited number.
  const size = Math.max(init.segment ?? defaultSegmentSize(init.length), Math.ceil(init.length / MAX_SEGMENTS))
  // A segment must have the same index on every rank, although ranks process the slices in different orders.
  const first: number[] = []
  let count = 0
  for (let slice = 0; slice < world; slice++) {
    const [start, end] = sliceBounds(slice, world, init.length)
    first.push(count)
    count += Math.ceil((end - start) / size)
  }
  let landing = init.landing ?? 0
  const segments: Segment[] = []
  for (const slice of init.algorithm.order(init.rank, world)) {
    const actions = init.algorithm.program(slice, init.rank, world)
    if (actions.length === 0) continue
    const [start, end] = sliceBounds(slice, world, init.length)
    for (let offset = start, i = 0; offset < end; offset += size, i++) {
      const length = Math.min(size, end - offset)
      const segment: Segment = {
        index: first[slice] + i,
        range: { arena: init.arena, offset: offset + (init.offset ?? 0), length },
        actions,
        at: 0,
        landing: new Map(),
        landed: new Set()
      }
      actions.forEach((action, at) => {
        if (action.kind !== 'reduce') return
        segment.landing.set(at, { arena: 'landing', offset: landing, length })
        landing += length
      })
      segments.push(segment)
    }
  }
  return segments
}

/** Starts the exchange of the segments and native buckets from offset `from` on. */
function open(c: Collective, from: number, effects: StrategyEffect[]): void {
  c.open = from
  for (const segment of c.segments) advance(c, segment, effects)
  const part = c.parts[c.reduced]
  if (part !== undefined && !c.reducing && part.from >= from) {
    c.reducing = true
    const range = { arena: c.init.arena, offset: part.from, length: part.end - part.from }
    effects.push({ type: 'allreduce', id: partId(c), range, slices: part.slices })
  }
  broadcastInNode(c, effects)
}

function partId(c: Collective): string {
  return `${c.init.key}.${c.round}.part${c.reduced}`
}

/** Starts the next shared-memory sum if its input is present and no other one is running. */
function sumNext(c: Collective, effects: StrategyEffect[]): void {
  const next = c.sums.before?.[c.summed]
  if (next === undefined || c.summing || next.from < c.given) return
  sum(c, next, effects)
}

function sum(c: Collective, { from, end, slices }: SharedMemorySum, effects: StrategyEffect[]): void {
  c.summing = true
  effects.push({ type: 'sum', id: sumId(c), range: { arena: c.init.arena, offset: from, length: end - from }, slices })
}

function sumId(c: Collective): string {
  return `${c.init.key}.${c.round}.${c.stage === 'after' ? 'after' : `before${c.summed}`}`
}

function idOf(c: Collective, round: number, segment: Segment, phase: 'reduce' | 'place', from: number, to: number): string {
  return `${c.init.key}.${round}.${phase[0]}${segment.index}.${from}-${to}`
}

function postReduceReceive(c: Collective, segment: Segment, action: number, round: number, effects: StrategyEffect[]): void {
  const { peer } = segment.actions[action]
  const id = idOf(c, round, segment, 'reduce', peer, c.init.rank)
  c.expected.set(id, { segment, action, round })
  effects.push({ type: 'receive', id, from: c.init.trainers[peer], into: segment.landing.get(action)! })
}

function postPlaceReceive(c: Collective, segment: Segment, action: number, effects: StrategyEffect[]): void {
  const { peer } = segment.actions[action]
  const id = idOf(c, c.round, segment, 'place', peer, c.init.rank)
  c.expected.set(id, { segment, action, round: c.round })
  effects.push({ type: 'receive', id, from: c.init.trainers[peer], into: segment.range })
}

function advance(c: Collective, segment: Segment, effects: StrategyEffect[]): void {
  if (segment.range.offset - (c.init.offset ?? 0) < c.open || segment.at === segment.actions.length) return
  while (segment.at < segment.actions.length) {
    const action = segment.actions[segment.at]
    if (action.kind === 'send') {
      const id = idOf(c, c.round, segment, action.phase, c.init.rank, action.peer)
      c.sending.set(id, segment)
      effects.push({ type: 'send', id, to: c.init.trainers[action.peer], range: segment.range })
      // The peer cannot have the complete sum before it has received this send, so a receive into the same range is safe already.
      if (segment.actions[segment.at + 1]?.kind === 'place') postPlaceReceive(c, segment, segment.at + 1, effects)
    } else {
      if (!segment.landed.has(segment.at)) return
      // When two ranks swap partial sums, the range must not change until the peer has received it.
      const before = segment.actions[segment.at - 1]
      if (action.kind === 'reduce' && before?.kind === 'send') {
        if (c.sending.has(idOf(c, c.round, segment, before.phase, c.init.rank, before.peer))) return
      }
      if (action.kind === 'reduce') {
        effects.push({ type: 'reduce', into: segment.range, from: segment.landing.get(segment.at)! })
        postReduceReceive(c, segment, segment.at, c.round + 1, effects)
      }
    }
    segment.at++
  }
  c.unfinished--
}

/** Once all segments are complete, broadcasts the result to the ranks that share memory. The broadcast waits for pending sends. */
function broadcastInNode(c: Collective, effects: StrategyEffect[]): void {
  if (c.stage !== 'segments' || c.open > 0 || c.unfinished > 0) return
  const { after } = c.sums
  if (after === undefined) c.stage = 'whole'
  else if (c.sending.size === 0) {
    c.stage = 'after'
    sum(c, after, effects)
  }
}
