import { ADD, type SumSlice } from '../../../native/index.ts'
import { type Algorithm, hierarchical, sliceBounds } from './schedules.ts'

/** A sum of floats [from, end). Ranks are places in `shared`. */
export interface PartialSum {
  from: number
  end: number
  slices: SumSlice[]
}

/** What of an allreduce is summed in memory that ranks share; see {@link Group.shared}. */
export interface HostSums {
  /** Before any segment of those floats moves: one a bucket. */
  before?: PartialSum[]
  /** When all segments are whole. */
  after?: PartialSum
  /** What is left for segments, where that is not the whole algorithm. */
  algorithm?: Algorithm
}

const nothing: Algorithm = { name: 'nothing', program: () => [], order: () => [] }

/** @param shared - ranks that share memory: all, or those of a node, of which the first alone goes across */
export function hostSums(init: {
  algorithm: Algorithm
  rank: number
  trainers: string[]
  length: number
  shared?: readonly number[]
  buckets?: readonly number[]
}): HostSums {
  const { algorithm, rank, length, shared = [], buckets = [0] } = init
  const world = init.trainers.length
  if (shared.length < 2) return {}
  if (shared.length === world) return { before: byBucket(sumOrder(algorithm, world, length), world, buckets), algorithm: nothing }
  if (algorithm.inside === undefined || algorithm.inside.node(rank).join() !== shared.join()) return {}
  return {
    before: byBucket(sumOrder(hierarchical(shared.map(() => '')), shared.length, length), shared.length, buckets),
    after: { from: 0, end: length, slices: [{ owner: 0, start: 0, end: length, order: [0] }] },
    algorithm: algorithm.inside.across
  }
}

/** The same sums a bucket at a time, each shared out evenly among the ranks; every float is added up in the order that it had. */
function byBucket(slices: readonly SumSlice[], world: number, buckets: readonly number[]): PartialSum[] {
  return buckets.map((from, i) => {
    const end = buckets[i - 1] ?? slices.at(-1)!.end
    const parts = Array.from({ length: world }, (_, owner) => {
      const [first, last] = sliceBounds(owner, world, end - from).map(float => from + float) as [number, number]
      return slices.map(s => ({ owner, start: Math.max(first, s.start), end: Math.min(last, s.end), order: s.order }))
    })
    return { from, end, slices: parts.flat().filter(s => s.start < s.end) }
  })
}

/**
 * The order in which `algorithm` adds up each slice of `length` floats over `world` ranks, found by following its programs with terms in
 * place of floats: whoever adds in this order has the bits that the ranks' programs have. Rank r adds up slice r.
 */
export function sumOrder(algorithm: Algorithm, world: number, length: number): SumSlice[] {
  return Array.from({ length: world }, (_, slice) => {
    const [start, end] = sliceBounds(slice, world, length)
    return { owner: slice, start, end, order: follow(algorithm, slice, world)[slice]! }
  })
}

/** The term that each rank holds at the end of its program for `slice`. */
function follow(algorithm: Algorithm, slice: number, world: number): number[][] {
  const ranks = Array.from({ length: world }, (_, rank) => ({ term: [rank], actions: algorithm.program(slice, rank, world), at: 0 }))
  const sent = new Map<string, number[]>()
  for (let moved = true; moved; ) {
    moved = false
    for (const [rank, state] of ranks.entries()) {
      for (; state.at < state.actions.length; state.at++, moved = true) {
        const action = state.actions[state.at]!
        if (action.kind === 'send') {
          sent.set(`${action.phase} ${rank} ${action.peer}`, state.term)
          continue
        }
        const theirs = sent.get(`${action.kind} ${action.peer} ${rank}`)
        if (theirs === undefined) break
        state.term = action.kind === 'place' ? theirs : [...theirs, ...state.term, ADD]
      }
    }
  }
  return ranks.map(state => state.term)
}
