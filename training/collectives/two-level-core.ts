/** Plans the two-level exchange: which ranks sum on their devices, and which floats each rank then sums with other nodes. */
import type { TcpSlice } from '../../native/index.ts'
import { nativeBuckets } from './native-tcp-core.ts'
import { type Algorithm, algorithmNamed } from './schedules.ts'

/** Floats [start, end) of the gradients, and the one rank of each device group that owns them. */
export interface Part {
  start: number
  end: number
  ranks: number[]
  algorithm: Algorithm
  /** The index of the bucket after whose sum the part can be exchanged. */
  bucket: number
}

/**
 * Divides the ranks into device groups: those of one node that have the same library. A rank without a library is a group of its own.
 *
 * @param libraries - the library of each rank, or an empty string
 */
export function deviceGroupsOf(members: readonly { node: string }[], libraries: readonly string[]): number[][] {
  const keyOf = (rank: number) => (libraries[rank] === '' ? rank : `${members[rank]!.node} ${libraries[rank]}`)
  return [...Map.groupBy(members.keys(), keyOf).values()]
}

/**
 * Cuts the gradients wherever a slice of any group ends, so that each part has one owner per group even if the groups differ in size.
 *
 * @param sizes.length - the floats that the devices sum
 * @param sizes.tail - the floats after them, which belong to the last part
 * @param sizes.buckets - the ranges that the groups divide one by one, in the order in which they are summed
 */
export function partsOf(
  groups: readonly number[][],
  { length, tail, buckets }: { length: number; tail: number; buckets?: readonly [start: number, end: number][] | undefined },
  algorithm: string
): Part[] {
  if (groups.length < 2) return []
  const part = (start: number, end: number, ranks: number[], bucket: number): Part => {
    const shape = { nodes: ranks.map(() => undefined), length: end - start }
    return { start, end, ranks, bucket, algorithm: algorithmNamed(algorithm, shape) }
  }
  const divide = (from: number, to: number, bucket: number, extra = 0): Part[] => {
    const startsOf = (group: number[]) => group.map((_, index) => from + deviceSlice(index, group.length, to - from)[0])
    const starts = [...new Set(groups.flatMap(startsOf))].sort((a, b) => a - b)
    const ownersOf = (start: number) => groups.map(group => group[startsOf(group).findLastIndex(first => first <= start)]!)
    return starts.map((start, i) => part(start, starts[i + 1] ?? to + extra, ownersOf(start), bucket))
  }
  if (buckets === undefined) return divide(0, length, 0, tail)
  const lastMembers = groups.map(group => group.at(-1)!)
  const parts = buckets.flatMap(([start, end], bucket) => (start < end ? divide(start, end, bucket) : []))
  return [...parts, part(length, length + tail, lastMembers, buckets.length - 1)]
}

/** Returns a rank's schedules for the native TCP allreduce of the parts that it owns. */
export function tcpSlicesOf(parts: readonly Part[], rank: number): TcpSlice[] {
  return parts.flatMap(({ start, end, ranks, algorithm }) => {
    const [bucket] = nativeBuckets({ algorithm, rank: ranks.indexOf(rank), world: ranks.length, length: end - start })
    return (bucket?.slices ?? []).map(slice => ({
      start: start + slice.start,
      end: start + slice.end,
      actions: slice.actions.map(action => ({ ...action, peer: ranks[action.peer]! }))
    }))
  })
}

/** Returns the floats [start, end) that a member owns. All slices have the same length, except that the last also has the remainder. */
export function deviceSlice(rank: number, size: number, length: number): [start: number, end: number] {
  const share = Math.floor(length / size)
  return [rank * share, rank === size - 1 ? length : (rank + 1) * share]
}
