import { ADD, type ShmSlice } from '../../native/index.ts'
import { type Algorithm, sliceBounds } from './schedules.ts'

/** A shared-memory sum of the floats [from, end). The ranks in its slices are indices among those that share memory. */
export interface SharedMemorySum {
  from: number
  end: number
  slices: ShmSlice[]
}

/** Splits an allreduce by bucket and divides each bucket evenly among the ranks. Every float keeps its order of additions. */
export function sharedMemorySums(algorithm: Algorithm, world: number, length: number, buckets: readonly number[]): SharedMemorySum[] {
  const slices = sumOrder(algorithm, world, length)
  return buckets.map((from, i) => {
    const end = buckets[i - 1] ?? length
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
export function sumOrder(algorithm: Algorithm, world: number, length: number): ShmSlice[] {
  return Array.from({ length: world }, (_, slice) => {
    const [start, end] = sliceBounds(slice, world, length)
    return { owner: slice, start, end, order: orderOfSlice(algorithm, slice, world) }
  })
}

/** The expression, in postfix notation, that the owner of `slice` holds at the end of its schedule. */
export function orderOfSlice(algorithm: Algorithm, slice: number, world: number): number[] {
  const ranks = Array.from({ length: world }, (_, rank) => ({ term: [rank], actions: algorithm.program(slice, rank, world), at: 0 }))
  const sent = new Map<string, number[]>()
  for (let moved = true; moved;) {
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
  return ranks[slice]!.term
}
