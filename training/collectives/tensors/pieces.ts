import type { Logger } from '../../../common/index.ts'
import { sliceBounds } from '../schedules.ts'

/** The floats [start, end) of the gradients, which follow the algorithm's schedule for `slice`. */
export interface Piece {
  start: number
  end: number
  slice: number
  /** The codec in which they travel. @default float32 */
  codec?: { name: string }
}

/** Returns the name of a piece's codec if that has 16 bits. */
export const shortCodecOf = ({ codec }: Piece) => (['bf16', 'fp16'] as const).find(name => name === codec?.name)

/** Sums pieces in the native layer. It returns undefined on all ranks if they have to use their channels instead. */
export interface NativeSum {
  (pieces: readonly Piece[]): Promise<void> | undefined
  /** Whether it takes pieces of 16 bits besides those of float32. */
  sums16Bits?: boolean
}

/** The ranks of each node of a hierarchical sum, and those of its stages that the native layer carries out for this rank. */
export interface NodeSums {
  nodes: number[][]
  inside: NativeSum | undefined
  across: NativeSum | undefined
  /** Copies the pieces from the node's first rank to its others. */
  broadcast: NativeSum | undefined
}

/** A tensor is not divided into slices that are shorter than this. */
const MIN_SLICE_FLOATS = 1024

/**
 * Divides a tensor among the ranks, so that it loads all links equally. The result depends on no other tensor, so the bits of a sum do not
 * depend on which tensors happen to be ready together.
 */
export function piecesOf({ offset, size }: { offset: number; size: number }, index: number, world: number): Piece[] {
  if (size === 0) return []
  if (size < world * MIN_SLICE_FLOATS) return [{ start: offset, end: offset + size, slice: index % world }]
  return Array.from({ length: world }, (_, slice) => {
    const [start, end] = sliceBounds(slice, world, size)
    return { start: offset + start, end: offset + end, slice }
  })
}

/** The native layer keeps its plans until the generation ends. This many slices take about 40 MB. */
const MAX_PLANNED_SLICES = 100_000

/** Makes one native plan for each set of pieces. A model that uses other parameters in every step can exhaust the room for new ones. */
export function withPlans<Slice>(
  planOf: (pieces: readonly Piece[]) => Slice[],
  run: (plan: Slice[], done: () => void) => void,
  logger?: Logger
): NativeSum {
  const plans = new Map<string, Slice[]>()
  const keys = new WeakMap<readonly Piece[], string>()
  let slices = 0
  return pieces => {
    const key = keys.get(pieces) ?? pieces.map(piece => `${piece.start}${shortCodecOf(piece) ?? ''}`).join()
    keys.set(pieces, key)
    if (!plans.has(key) && slices < MAX_PLANNED_SLICES) {
      plans.set(key, planOf(pieces))
      slices += plans.get(key)!.length
      if (slices >= MAX_PLANNED_SLICES)
        logger?.warn('the native allreduce has no room for more plans, so further tensors take the slower channels')
    }
    const plan = plans.get(key)
    return plan && new Promise(done => run(plan, done))
  }
}
