import pLimit from 'p-limit'
import { BlockOrder } from '../block-order.ts'
import { EpochOrders } from '../epoch-orders.ts'
import type { BlockLayout, DataBatch, Split } from '../types.ts'
import type { BatchRange } from './messages.ts'

/** The number of blocks of the next window that are read at the same time. */
const CONCURRENT_BLOCKS = 2
/** An asynchronous trainer may alternate between neighbouring epochs. */
const CACHED_EPOCHS = 3

export interface TrainingSplit extends Pick<Split, 'count' | 'load'> {
  blocks?: BlockLayout | undefined
  /** Reads a block into the split's cache. */
  prefetch?(block: number): Promise<void>
}

/** Reads the batches at given positions of each epoch's order. While one window of blocks is in use, it reads the next one. */
export class EpochReader {
  readonly #split: TrainingSplit
  readonly #seed: number | string
  readonly #epochs: number
  readonly #orders: EpochOrders
  readonly #blockOrders = new Map<number, BlockOrder>()
  readonly #limit = pLimit(CONCURRENT_BLOCKS)
  #announced: number[] | undefined

  constructor(split: TrainingSplit, seed: number | string, epochs: number) {
    this.#split = split
    this.#seed = seed
    this.#epochs = epochs
    this.#orders = new EpochOrders({ count: split.count, seed, epochs })
  }

  async batch({ epoch, start, end }: BatchRange, signal?: AbortSignal): Promise<DataBatch> {
    const options = { training: { seed: this.#seed, epoch }, signal }
    const { blocks } = this.#split
    if (blocks === undefined) return await this.#split.load(this.#orders.get(epoch).subarray(start, end), options)
    const order = this.#blockOrder(blocks, epoch)
    const batch = await this.#split.load(order.slice(start, end), options)
    if (start < end && order.windows.length > 1) {
      const next = order.windows[order.windowAt(end - 1) + 1]
      if (next !== undefined || epoch + 1 < this.#epochs) this.#prefetch(next ?? this.#blockOrder(blocks, epoch + 1).windows[0]!)
    }
    return batch
  }

  #prefetch(window: number[]): void {
    if (window === this.#announced) return
    this.#announced = window
    for (const block of window) {
      this.#limit(() => (window === this.#announced ? this.#split.prefetch?.(block) : undefined)).catch(() => {
        // The batch that needs the block reads it again and reports the error.
      })
    }
  }

  #blockOrder(blocks: BlockLayout, epoch: number): BlockOrder {
    const order = this.#blockOrders.get(epoch) ?? new BlockOrder(blocks, this.#seed, epoch)
    this.#blockOrders.set(epoch, order)
    if (this.#blockOrders.size > CACHED_EPOCHS) this.#blockOrders.delete(this.#blockOrders.keys().next().value!)
    return order
  }
}
