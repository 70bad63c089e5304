import { MAX_TRAINERS } from '../../common/index.ts'
import { ADD, type TcpSlice } from '../../native/index.ts'
import { type Algorithm, sliceBounds } from './schedules.ts'
import { sumOrder } from './shared-memory-core.ts'

/** One rank's work in the native allreduce of the floats [from, end). */
export interface NativeBucket {
  from: number
  end: number
  slices: TcpSlice[]
}

/** Identifies the schedules of one rank for an array of `length` floats. */
export interface ScheduleInit {
  algorithm: Algorithm
  rank: number
  world: number
  length: number
}

/**
 * Splits a rank's schedules by bucket. The result is empty if the rank has nothing to do. Every float keeps the
 * schedule of its slice, so bucketing does not change the sum.
 */
export function nativeBuckets({ algorithm, rank, world, length }: ScheduleInit, buckets: readonly number[] = [0]): NativeBucket[] {
  const slices = Array.from({ length: world }, (_, slice) => {
    const [start, end] = sliceBounds(slice, world, length)
    return { start, end, actions: algorithm.program(slice, rank, world) }
  }).filter(slice => slice.actions.length > 0)
  if (slices.length === 0) return []
  return buckets.map((from, i) => {
    const end = buckets[i - 1] ?? length
    const within = slices.map(slice => ({ ...slice, start: Math.max(from, slice.start), end: Math.min(end, slice.end) }))
    return { from, end, slices: within.filter(slice => slice.start < slice.end) }
  })
}

/** Returns a rank's schedule for each slice of a sum in 16 bits among `ranks`. It gives the bits of tensors/packed-sum.ts. */
export function collectingSchedules(algorithm: Algorithm, ranks: readonly number[], rank: number): Omit<TcpSlice, 'start' | 'end'>[] {
  const others = ranks.filter(other => other !== rank)
  const terms = [...others, rank]
  const withEach = (peers: number[], kind: 'send' | 'place' | 'collect', step: number) => peers.map(peer => ({ kind, peer, step }))
  return sumOrder(algorithm, ranks.length, 0).map(({ order }, slice) => {
    const owner = ranks[slice]!
    if (owner !== rank) return { actions: [...withEach([owner], 'send', 0), ...withEach([owner], 'place', 1)] }
    return {
      actions: [...withEach(others, 'collect', 0), ...withEach(others, 'send', 1)],
      order: order.map(item => (item === ADD ? ADD : terms.indexOf(ranks[item]!)))
    }
  })
}

/** The floats in one message of the native allreduce. A stripe of less than this gains nothing. */
const PIECE_FLOATS = 16 * 1024

/** The addon has one connection per peer and direction, so each stripe of a rank appears to it as a peer with a number of its own. */
export const peerOfStripe = (rank: number, stripe: number): number => rank + stripe * MAX_TRAINERS
export const rankOfPeer = (peer: number): number => peer % MAX_TRAINERS

/** Returns how many of `stripes` connections a slice of this length can use. */
export function usefulStripes(floats: number, stripes: number): number {
  return Math.max(1, Math.min(stripes, Math.floor(floats / PIECE_FLOATS)))
}

/**
 * Divides each slice among up to `stripes` connections per peer. The parts are pipelined independently, which multiplies both the TCP
 * window and the lead of one step over the next. Every float keeps its schedule, so striping does not change the sum.
 *
 * @param group.rings - the peers whose one link carries all stripes
 */
export function stripeSlices(
  slices: readonly TcpSlice[],
  { stripes, rings }: { stripes: number; rings: ReadonlyMap<number, unknown> }
): TcpSlice[] {
  return slices.flatMap(({ start, end, actions, ...form }) => {
    const count = usefulStripes(end - start, stripes)
    // A piece with a scale of its own must stay whole.
    const unit = form.pieceFloats ?? 1
    return Array.from({ length: count }, (_, stripe) => {
      const [from, to] = sliceBounds(stripe, count, Math.ceil((end - start) / unit))
      return {
        ...form,
        start: start + from * unit,
        end: Math.min(end, start + to * unit),
        actions: actions.map(action => ({ ...action, peer: peerOfStripe(action.peer, rings.has(action.peer) ? 0 : stripe) }))
      }
    })
  })
}

/** The ranks that this rank sends to or receives from, in ascending order. */
export function partnersOf({ algorithm, rank, world }: ScheduleInit): number[] {
  const actions = Array.from({ length: world }, (_, slice) => algorithm.program(slice, rank, world)).flat()
  return [...new Set(actions.map(action => action.peer))].sort((a, b) => a - b)
}

/** A decision is based on sums that have taken at least this long together. */
const WINDOW_MS = 200
/** At 1.6 Gbit/s, a value takes several times as long to send as to code. */
const SLOW_BYTES_PER_MS = 200_000

/**
 * Decides whether the links limit the sums, so that CPU time for coding exponents pays off. They do if the native thread mostly waits. Coding
 * shortens those waits, so it stops at a lower share than it starts. A thread that shares its core with a script is often preempted while it
 * would wait, so for slow sums a smaller share is enough.
 */
export class LinkLimit {
  isReached = false
  #window = { bytes: 0, ms: 0, waitedMs: 0 }

  /** Notes a sum that all ranks have begun together. One of less than a piece shows only the link's delay. */
  add(bytes: number, timing: { ms: number; waitedMs: number }): void {
    if (bytes < 4 * PIECE_FLOATS) return
    const window = this.#window
    window.bytes += bytes
    window.ms += timing.ms
    window.waitedMs += timing.waitedMs
    if (window.ms < WINDOW_MS) return
    const share = window.waitedMs / window.ms
    this.isReached = share > (this.isReached ? 0.5 : 0.75) || (share > 0.15 && window.bytes / window.ms < SLOW_BYTES_PER_MS)
    this.#window = { bytes: 0, ms: 0, waitedMs: 0 }
  }
}
