import { type Dataset, EpochOrders, type Split } from '../../../datasets/index.ts'
import type { Batch } from '../engines/engine.ts'

/** The positions [start, end) in an epoch's shuffled order. */
export interface EpochSlice {
  epoch: number
  start: number
  end: number
}

/** Reads samples of a split. `epoch` is the epoch in which they are trained, and is omitted for evaluation. */
export function readBatch({ shape, positions = 1 }: Dataset, split: Split, ids: Uint32Array, epoch?: number): Batch {
  const count = ids.length
  const batch = {
    count,
    ids,
    epoch,
    data: new Float32Array(shape.reduce((a, b) => a * b, count)),
    labels: new Int32Array(count * positions)
  }
  split.read(ids, batch.data, batch.labels)
  return batch
}

const keyOf = ({ epoch, start, end }: EpochSlice): string => `${epoch} ${start} ${end}`

/** Reads the training batches of a job in the order of its seed. */
export class BatchReader {
  /** The total time that `read` has waited for data. */
  waitMs = 0
  readonly #dataset: Dataset
  readonly #orders: EpochOrders
  #ahead: { key: string; batch: Promise<Batch> } | undefined

  /** @param options.count - the number of samples per epoch */
  constructor(dataset: Dataset, options: { count: number; seed: number | string; epochs: number }) {
    this.#dataset = dataset
    this.#orders = new EpochOrders(options)
  }

  async read(slice: EpochSlice): Promise<Batch> {
    const ahead = this.#ahead
    this.#ahead = undefined
    return ahead?.key === keyOf(slice) ? await ahead.batch : this.#load(slice)
  }

  /** Announces the slices that will probably be read next, the nearest first. */
  prefetch([next]: EpochSlice[]): void {
    if (next === undefined) return
    // Waiting for one turn of the event loop lets the current computation start first.
    this.#ahead = { key: keyOf(next), batch: new Promise(setImmediate).then(() => this.#load(next)) }
    // `read` reports the error if the batch turns out to be needed.
    this.#ahead.batch.catch(() => {})
  }

  #load({ epoch, start, end }: EpochSlice): Batch {
    return readBatch(this.#dataset, this.#dataset.train, this.#orders.get(epoch).slice(start, end), epoch)
  }
}
