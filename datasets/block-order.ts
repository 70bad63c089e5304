import { createRng, shuffle } from '../common/index.ts'
import { sampleOrder } from './order.ts'
import { firstWhere } from './selection.ts'
import type { BlockLayout } from './types.ts'

/** Returns the running totals of `sizes`, beginning with 0. */
export function offsetsOf(sizes: readonly number[]): number[] {
  const offsets = [0]
  for (const size of sizes) offsets.push(offsets.at(-1)! + size)
  return offsets
}

/** Returns the index of the non-empty interval between two `offsets` that contains `position`. */
export function intervalAt(offsets: ArrayLike<number>, position: number): number {
  return firstWhere(offsets.length, i => offsets[i]! > position) - 1
}

/** Returns which of consecutive parts holds a row, and the row's position in that part. */
export function findRow<Part extends { rows: number }>(parts: Part[], row: number): [Part, number] {
  let [index, rest] = [0, row]
  while (rest >= parts[index].rows) rest -= parts[index++].rows
  return [parts[index], rest]
}

/**
 * The sample order of one epoch for a split that is read in blocks. The blocks are shuffled and grouped into windows, and the samples of
 * each window are shuffled, so a reader needs only one window in memory at a time. The order depends only on the layout, the seed and the
 * epoch. If one window holds all blocks, it equals {@link sampleOrder}.
 */
export class BlockOrder {
  /** The blocks of each window. */
  readonly windows: number[][]
  readonly #firstIds: number[]
  readonly #firstPositions: number[]
  readonly #seed: number | string
  readonly #epoch: number
  #current: { window: number; ids: Uint32Array } | undefined

  constructor({ sizes, perWindow }: BlockLayout, seed: number | string, epoch: number) {
    const blocks = shuffle([...sizes.keys()], createRng(`${seed}/blocks/${epoch}`))
    // The windows are equally large, so that the last one is not a single unshuffled block.
    const count = Math.ceil(blocks.length / perWindow)
    const edge = (window: number) => Math.floor((window * blocks.length) / count)
    this.windows = Array.from({ length: count }, (_, window) => blocks.slice(edge(window), edge(window + 1)))
    this.#firstIds = offsetsOf(sizes)
    this.#firstPositions = offsetsOf(this.windows.map(window => window.reduce((sum, block) => sum + sizes[block]!, 0)))
    this.#seed = seed
    this.#epoch = epoch
  }

  /** Returns the window that contains a position of the order. */
  windowAt(position: number): number {
    return intervalAt(this.#firstPositions, position)
  }

  /** Returns the sample ids at positions [start, end). */
  slice(start: number, end: number): Uint32Array {
    const ids = new Uint32Array(end - start)
    for (let position = start; position < end;) {
      const window = this.windowAt(position)
      const first = this.#firstPositions[window]!
      if (this.#current?.window !== window) this.#current = { window, ids: this.#shuffled(window) }
      const part = this.#current.ids.subarray(position - first, end - first)
      ids.set(part, position - start)
      position += part.length
    }
    return ids
  }

  #shuffled(window: number): Uint32Array {
    const count = this.#firstPositions[window + 1]! - this.#firstPositions[window]!
    if (this.windows.length === 1) return sampleOrder(count, this.#seed, this.#epoch)
    const ids = new Uint32Array(count)
    let filled = 0
    for (const block of this.windows[window]!)
      for (let id = this.#firstIds[block]!; id < this.#firstIds[block + 1]!; id++) ids[filled++] = id
    return shuffle(ids, createRng(`${this.#seed}/window/${this.#epoch}/${window}`))
  }
}

/** Returns the whole sample order of an epoch, for a split with or without blocks. */
export function orderOf(
  { count, blocks }: { count: number; blocks?: BlockLayout | undefined },
  seed: number | string,
  epoch: number
): Uint32Array {
  return blocks === undefined ? sampleOrder(count, seed, epoch) : new BlockOrder(blocks, seed, epoch).slice(0, count)
}
