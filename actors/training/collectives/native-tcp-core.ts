import type { LaneSlice } from '../../../native/index.ts'
import { type Algorithm, sliceBounds } from './schedules.ts'

/** A rank's part in the sum of floats [from, end). */
export interface LanePart {
  from: number
  end: number
  slices: LaneSlice[]
}

/** Whose programs, over how many floats. */
export interface Programs {
  algorithm: Algorithm
  rank: number
  world: number
  length: number
}

/** A rank's programs a bucket at a time, for effect `allreduce`; none where it has nothing to do. Every float keeps its slice's program, and so its bits. */
export function laneParts({ algorithm, rank, world, length }: Programs, buckets: readonly number[] = [0]): LanePart[] {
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

/** The ranks that this one sends to or receives from, in order. */
export function partnersOf({ algorithm, rank, world }: Programs): number[] {
  const actions = Array.from({ length: world }, (_, slice) => algorithm.program(slice, rank, world)).flat()
  return [...new Set(actions.map(action => action.peer))].sort((a, b) => a - b)
}
