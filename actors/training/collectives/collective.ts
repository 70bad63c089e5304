import type { Arena, Range, StrategyEffect } from '../strategies/strategy.ts'
import { type LanePart, laneParts } from './native-tcp-core.ts'
import { type Action, type Algorithm, sliceBounds } from './schedules.ts'
import { type HostSums, hostSums, type PartialSum } from './shared-memory-core.ts'

/** Floats of 1 MiB, a chunk of a lane. */
const MEBIBYTE = 256 * 1024

/** Floats of a segment of `length`: a twelfth in whole MiB, from 1 to 4. Smaller ones cost more receipts than they gain by overlapping. */
export function segmentOf(length: number): number {
  return MEBIBYTE * Math.min(4, Math.max(1, Math.floor(length / 12 / MEBIBYTE)))
}

/** What {@link collective} sums, and over whom. */
export interface CollectiveInit {
  /** Prefix of every transfer's id; different for every collective that may be under way between two trainers. */
  key: string
  trainers: string[]
  rank: number
  algorithm: Algorithm
  /** The arena whose floats [offset, offset + length) are summed in place. */
  arena: Arena
  /** First float that is summed. @default 0 */
  offset?: number
  length: number
  /** First float of arena `landing` that is this collective's; it needs {@link landingOf} from there. */
  landing?: number
  /** Floats of a segment. @default {@link segmentOf} the length */
  segment?: number | undefined
  /** Ranks, this one among them, that sum in one another's memory ({@link Group.shared}). @default none */
  shared?: readonly number[] | undefined
  /** The driver runs the programs, a bucket at a time ({@link Group.lanes}). @default false */
  lanes?: boolean | undefined
  /** First floats of the parts that the local contribution comes in, from its end on ({@link Group.buckets}). @default [0] */
  buckets?: readonly number[] | undefined
}

/** One piece of the array on its way through its program. */
interface Segment {
  index: number
  range: Range
  actions: Action[]
  /** The action it is at. */
  at: number
  /** Landing range and id of each `reduce` action, by action; a landing is free again once it was reduced. */
  landing: Map<number, Range>
  landed: Set<number>
}

/**
 * An allreduce of one arena, repeated round after round over the same ranks: every segment walks its own program, so that sending,
 * receiving and reducing of different segments overlap, and the order of a segment's additions is the program's, whatever the order
 * of arrival.
 *
 * Ranks that share memory sum there instead, in the order of the same programs: all of them, or a node's before its first rank goes
 * across. Where there are lanes for it, the native layer walks the programs in the place of segments. The bits are the same.
 *
 * The local contribution may come in parts, from its end on: each is exchanged while the next is computed, in the same order of additions.
 *
 * Landing ranges of round k+1 are named as soon as round k has reduced what lay there, which is before any peer can begin
 * round k+1: a fast peer's first segments land while this rank still computes.
 */
export interface Collective {
  readonly init: CollectiveInit
  round: number
  /** The local contribution of `round` lies in the arena. */
  ready: boolean
  /** The local contribution lies in the arena from this float on. */
  given: number
  /** Segments from this float on may move: what they hold is there, and summed where ranks share memory. */
  open: number
  /** Spreading what came of the segments over the ranks that share memory comes after them. */
  stage: 'segments' | 'after' | 'whole'
  readonly sums: HostSums
  /** Sums in shared memory that have ended before the segments, and whether one is under way. */
  summed: number
  summing: boolean
  /** What goes over lanes, how many of these have ended, and whether one is under way. */
  readonly parts: LanePart[]
  reduced: number
  reducing: boolean
  segments: Segment[]
  /** Segments and parts whose sum is not in hand. */
  unfinished: number
  /** Transfers given to the driver that peers have not got yet. */
  sending: Map<string, Segment>
  /** Landings of this round and the next, by id. */
  expected: Map<string, { segment: Segment; action: number; round: number }>
  /** Landings of the next round that came early. */
  early: Map<Segment, number[]>
}

/** Floats of landing space that {@link collective} needs: at most what is summed. */
export function landingOf(init: Pick<CollectiveInit, 'algorithm' | 'length' | 'rank'> & { world: number }): number {
  let floats = 0
  for (let slice = 0; slice < init.world; slice++) {
    const [start, end] = sliceBounds(slice, init.world, init.length)
    for (const action of init.algorithm.program(slice, init.rank, init.world)) if (action.kind === 'reduce') floats += end - start
  }
  return floats
}

/** A collective before its first round; `effects` receives the naming of the first round's landings. */
export function collective(init: CollectiveInit, round: number, effects: StrategyEffect[]): Collective {
  const sums = hostSums(init)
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
    parts: init.lanes ? laneParts({ ...init, algorithm, world: init.trainers.length }, init.buckets) : [],
    reduced: 0,
    reducing: false,
    segments: init.lanes ? [] : segmentsOf({ ...init, algorithm }),
    unfinished: 0,
    sending: new Map(),
    expected: new Map(),
    early: new Map()
  }
  c.unfinished = c.segments.length + c.parts.length
  for (const segment of c.segments) for (const action of segment.landing.keys()) expectReduce(c, segment, action, round, effects)
  return c
}

/** The local contribution of the current round is in the arena, from float `from` of what is summed on. */
export function contribute(c: Collective, effects: StrategyEffect[], from = 0): void {
  c.given = from
  c.ready = from === 0
  if (c.sums.before === undefined) open(c, from, effects)
  else sumNext(c, effects)
}

/** A transfer, a sum in shared memory or one over lanes is whole. @returns whether it was one of this collective's */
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
    spread(c, effects)
  } else {
    c.early.set(segment, [...(c.early.get(segment) ?? []), action])
  }
  return true
}

/** A peer has what was sent. @returns whether it was one of this collective's */
export function collectiveSent(c: Collective, id: string, effects: StrategyEffect[]): boolean {
  const segment = c.sending.get(id)
  if (segment === undefined) return false
  c.sending.delete(id)
  advance(c, segment, effects)
  spread(c, effects)
  return true
}

/** The whole sum is in hand. */
export function inHand(c: Collective): boolean {
  return c.stage === 'whole'
}

/** The whole sum is in hand and every peer has what this rank owed it: the arena is free. */
export function roundOver(c: Collective): boolean {
  return inHand(c) && c.sending.size === 0
}

/** Goes on to the next round; the current one is over. */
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

/** Segments of an array, however long it is. */
const MAX_SEGMENTS = 2048

function segmentsOf(init: CollectiveInit): Segment[] {
  const world = init.trainers.length
  // Every segment that lands is announced at once, and a channel takes a bounded number of them.
  const size = Math.max(init.segment ?? segmentOf(init.length), Math.ceil(init.length / MAX_SEGMENTS))
  // an index must be the same on every rank, whatever the order in which a rank works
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

/** Segments and parts from float `from` on may move. */
function open(c: Collective, from: number, effects: StrategyEffect[]): void {
  c.open = from
  for (const segment of c.segments) advance(c, segment, effects)
  const part = c.parts[c.reduced]
  if (part !== undefined && !c.reducing && part.from >= from) {
    c.reducing = true
    const range = { arena: c.init.arena, offset: part.from, length: part.end - part.from }
    effects.push({ type: 'allreduce', id: partId(c), range, slices: part.slices })
  }
  spread(c, effects)
}

function partId(c: Collective): string {
  return `${c.init.key}.${c.round}.part${c.reduced}`
}

/** Begins the next sum in shared memory, one at a time, when what it adds up is there. */
function sumNext(c: Collective, effects: StrategyEffect[]): void {
  const next = c.sums.before?.[c.summed]
  if (next === undefined || c.summing || next.from < c.given) return
  sum(c, next, effects)
}

function sum(c: Collective, { from, end, slices }: PartialSum, effects: StrategyEffect[]): void {
  c.summing = true
  effects.push({ type: 'sum', id: sumId(c), range: { arena: c.init.arena, offset: from, length: end - from }, slices })
}

function sumId(c: Collective): string {
  return `${c.init.key}.${c.round}.${c.stage === 'after' ? 'after' : `before${c.summed}`}`
}

function idOf(c: Collective, round: number, segment: Segment, phase: 'reduce' | 'place', from: number, to: number): string {
  return `${c.init.key}.${round}.${phase[0]}${segment.index}.${from}-${to}`
}

function expectReduce(c: Collective, segment: Segment, action: number, round: number, effects: StrategyEffect[]): void {
  const { peer } = segment.actions[action]
  const id = idOf(c, round, segment, 'reduce', peer, c.init.rank)
  c.expected.set(id, { segment, action, round })
  effects.push({ type: 'receive', id, from: c.init.trainers[peer], into: segment.landing.get(action)! })
}

function expectPlace(c: Collective, segment: Segment, action: number, effects: StrategyEffect[]): void {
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
      // the peer cannot have the whole sum before it has this part of it, so the range may be named at once
      if (segment.actions[segment.at + 1]?.kind === 'place') expectPlace(c, segment, segment.at + 1, effects)
    } else {
      if (!segment.landed.has(segment.at)) return
      // two that swap partial sums each still read what is to be added to
      const before = segment.actions[segment.at - 1]
      if (action.kind === 'reduce' && before?.kind === 'send') {
        if (c.sending.has(idOf(c, c.round, segment, before.phase, c.init.rank, before.peer))) return
      }
      if (action.kind === 'reduce') {
        effects.push({ type: 'reduce', into: segment.range, from: segment.landing.get(segment.at)! })
        expectReduce(c, segment, segment.at, c.round + 1, effects)
      }
    }
    segment.at++
  }
  c.unfinished--
}

/** When all segments are whole, what was summed goes to the ranks that share memory; it must not be under way any more. */
function spread(c: Collective, effects: StrategyEffect[]): void {
  if (c.stage !== 'segments' || c.open > 0 || c.unfinished > 0) return
  const { after } = c.sums
  if (after === undefined) c.stage = 'whole'
  else if (c.sending.size === 0) {
    c.stage = 'after'
    sum(c, after, effects)
  }
}
