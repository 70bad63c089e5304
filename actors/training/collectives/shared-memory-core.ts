import { ADD, type SumSlice } from '../../../native/index.ts'
import { type Algorithm, hierarchical, sliceBounds } from './schedules.ts'

/** A shared-memory sum of the floats [from, end). The ranks in its slices are indices into `shared`. */
export interface SharedMemorySum {
  from: number
  end: number
  slices: SumSlice[]
}

/** The part of an allreduce that runs in shared memory; see {@link Group.shared}. */
export interface SharedMemoryPlan {
  /** One sum per bucket. It runs before any segment of that bucket is sent. */
  before?: SharedMemorySum[]
  /** The broadcast that runs when all segments are complete. */
  after?: SharedMemorySum
  /** The algorithm that remains for the segments. It is absent if they run the whole algorithm. */
  algorithm?: Algorithm
}

const nothing: Algorithm = { name: 'nothing', program: () => [], order: () => [] }

/** Plans the shared-memory part of an allreduce. `shared` lists either all ranks or the ranks of this node. */
export function planSharedMemorySums(init: {
  algorithm: Algorithm
  rank: number
  trainers: string[]
  length: number
  shared?: readonly number[]
  buckets?: readonly number[]
}): SharedMemoryPlan {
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

/** Splits the sums by bucket and divides each bucket evenly among the ranks. Every float keeps its order of additions. */
function byBucket(slices: readonly SumSlice[], world: number, buckets: readonly number[]): SharedMemorySum[] {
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
 * Returns the order in which `algorithm` adds up each slice, by running its schedules symbolically. Adding in this order gives the same
 * bits as running the schedules. Rank r is responsible for slice r.
 */
export function sumOrder(algorithm: Algorithm, world: number, length: number): SumSlice[] {
  return Array.from({ length: world }, (_, slice) => {
    const [start, end] = sliceBounds(slice, world, length)
    return { owner: slice, start, end, order: follow(algorithm, slice, world)[slice]! }
  })
}

/** The expression, in postfix notation, that each rank holds at the end of its schedule for `slice`. */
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
