import type { Range } from '../exchange/strategy.ts'
import type { Collective, CollectiveBackend, CollectiveInit, CollectiveListener } from './collective.ts'
import { type Action, type Algorithm, sliceBounds } from './schedules.ts'

/** Carries out allreduces over bulk channels. It works with every transport and does no I/O itself, so the simulator uses it too. */
export const channelBackend: CollectiveBackend = { usesChannels: true, create: (init, listener) => new ChannelCollective(init, listener) }

/** The number of floats in 1 MiB, which is one chunk of a data connection. */
const FLOATS_PER_MIB = 256 * 1024

/**
 * The default segment size, in floats, for an array of `length` floats: a twelfth of the array, rounded down to whole MiB and kept between
 * 1 and 4 MiB. Smaller segments cost more in acknowledgements than they gain by overlapping.
 */
export function defaultSegmentSize(length: number): number {
  return FLOATS_PER_MIB * Math.min(4, Math.max(1, Math.floor(length / 12 / FLOATS_PER_MIB)))
}

/** The number of floats of arena `landing` that an allreduce of `length` floats needs on the rank that receives the most. */
export function receiveBufferSize(algorithm: Algorithm, world: number, length: number): number {
  const ranks = Array.from({ length: world }, (_, rank) => {
    let floats = 0
    for (let slice = 0; slice < world; slice++) {
      const [start, end] = sliceBounds(slice, world, length)
      for (const action of algorithm.program(slice, rank, world)) if (action.kind === 'reduce') floats += end - start
    }
    return floats
  })
  return Math.max(...ranks)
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
  arrived: Set<number>
}

/**
 * Divides the range into segments. Each segment follows its own schedule, so sending, receiving and adding overlap across segments. The
 * schedule fixes the order of additions, whatever the order of arrival.
 *
 * A receive for round k+1 is posted as soon as round k has consumed its buffer, which is before any peer can begin round k+1. The first
 * segments of a fast peer can therefore arrive while this rank is still computing.
 */
class ChannelCollective implements Collective {
  readonly #init: CollectiveInit
  readonly #listener: CollectiveListener
  readonly #segments: Segment[]
  /** Sends that the peer has not acknowledged yet, by transfer id. */
  readonly #sending = new Map<string, Segment>()
  /** Posted receives of this round and the next, by transfer id. */
  readonly #expected = new Map<string, { segment: Segment; action: number; round: number }>()
  /** The actions of the next round whose data has already arrived. */
  readonly #early: { segment: Segment; action: number }[] = []
  #round: number
  /** The local contribution is present from this offset on. */
  #contributed = Number.POSITIVE_INFINITY
  #finishedSegments = 0
  #summed = false

  constructor(init: CollectiveInit, listener: CollectiveListener) {
    this.#init = init
    this.#listener = listener
    this.#round = init.round
    this.#segments = segmentsOf(init)
    for (const segment of this.#segments) for (const action of segment.landing.keys()) this.#receive(segment, action, init.round)
  }

  contribute(from: number): void {
    this.#contributed = from
    for (const segment of this.#segments) this.#advance(segment)
    this.#reportProgress()
  }

  transferred(id: string): boolean {
    const received = this.#expected.get(id)
    const segment = received?.segment ?? this.#sending.get(id)
    if (segment === undefined) return false
    this.#expected.delete(id)
    this.#sending.delete(id)
    if (received?.round === this.#round) segment.arrived.add(received.action)
    else if (received !== undefined) this.#early.push(received)
    this.#advance(segment)
    this.#reportProgress()
    return true
  }

  /** Runs a segment's schedule until it has to wait for the local contribution or for a transfer. */
  #advance(segment: Segment): void {
    const { range, trainers, rank } = this.#init
    const { actions } = segment
    if (segment.range.offset - range.offset < this.#contributed || segment.at === actions.length) return
    const sendId = ({ phase, peer }: Action & { kind: 'send' }) => this.#transferId(this.#round, segment, phase, rank, peer)
    for (; segment.at < actions.length; segment.at++) {
      const action = actions[segment.at]
      if (action.kind === 'send') {
        const id = sendId(action)
        this.#sending.set(id, segment)
        this.#init.execute({ type: 'send', id, to: trainers[action.peer], range: segment.range })
        // The peer cannot have the complete sum before it has received this send, so a receive into the same range is safe already.
        if (actions[segment.at + 1]?.kind === 'place') this.#receive(segment, segment.at + 1, this.#round)
      } else if (!segment.arrived.has(segment.at)) return
      else if (action.kind === 'reduce') {
        // When two ranks swap partial sums, the range must not change until the peer has received it.
        const before = actions[segment.at - 1]
        if (before?.kind === 'send' && this.#sending.has(sendId(before))) return
        this.#init.execute({ type: 'reduce', into: segment.range, from: segment.landing.get(segment.at)! })
        this.#receive(segment, segment.at, this.#round + 1)
      }
    }
    this.#finishedSegments++
  }

  /** Posts the receive of a `reduce` action into its own buffer, or that of a `place` action into the segment itself. */
  #receive(segment: Segment, action: number, round: number): void {
    const { kind, peer } = segment.actions[action]
    const id = this.#transferId(round, segment, kind, peer, this.#init.rank)
    this.#expected.set(id, { segment, action, round })
    this.#init.execute({ type: 'receive', id, from: this.#init.trainers[peer], into: segment.landing.get(action) ?? segment.range })
  }

  #transferId(round: number, segment: Segment, phase: string, from: number, to: number): string {
    return `${this.#init.id}.${round}.${phase[0]}${segment.index}.${from}-${to}`
  }

  #reportProgress(): void {
    if (this.#contributed > 0 || this.#finishedSegments < this.#segments.length) return
    if (!this.#summed) this.#listener.summed(0)
    this.#summed = true
    if (this.#sending.size > 0) return
    this.#startNextRound()
    this.#listener.released()
  }

  #startNextRound(): void {
    this.#round++
    this.#contributed = Number.POSITIVE_INFINITY
    this.#finishedSegments = 0
    this.#summed = false
    for (const segment of this.#segments) {
      segment.at = 0
      segment.arrived.clear()
    }
    for (const { segment, action } of this.#early.splice(0)) segment.arrived.add(action)
  }
}

/** Segments grow so that a long array has no more than about this many. */
const MAX_SEGMENTS = 2048

function segmentsOf(init: CollectiveInit): Segment[] {
  const world = init.trainers.length
  // The receives of all segments are posted at once, and a channel accepts only a limited number.
  const size = Math.max(init.segment ?? defaultSegmentSize(init.range.length), Math.ceil(init.range.length / MAX_SEGMENTS))
  // A segment must have the same index on every rank, although ranks process the slices in different orders.
  const first: number[] = []
  let count = 0
  for (let slice = 0; slice < world; slice++) {
    const [start, end] = sliceBounds(slice, world, init.range.length)
    first.push(count)
    count += Math.ceil((end - start) / size)
  }
  let landing = init.landing
  const segments: Segment[] = []
  for (const slice of init.algorithm.order(init.rank, world)) {
    const actions = init.algorithm.program(slice, init.rank, world)
    if (actions.length === 0) continue
    const [start, end] = sliceBounds(slice, world, init.range.length)
    for (let offset = start, i = 0; offset < end; offset += size, i++) {
      const length = Math.min(size, end - offset)
      const segment: Segment = {
        index: first[slice] + i,
        range: { arena: init.range.arena, offset: init.range.offset + offset, length },
        actions,
        at: 0,
        landing: new Map(),
        arrived: new Set()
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
