import { EpochOrders } from '../epoch-orders.ts'
import { openDataset } from '../open.ts'
import type { DataBatch, Dataset, OpenOptions } from '../types.ts'

/** Positions [start, end) of an epoch's sample order. The order depends on the seed and the epoch, but not on the number of trainers. */
export interface BatchRange {
  epoch: number
  start: number
  end: number
}

/** Reads a training job's batches in the background. */
export interface Loader {
  /** The dataset. Its splits load their samples in the background too, without random transforms. */
  readonly dataset: Dataset
  /** Returns a training batch, with the random transforms applied. The caller owns its buffers. */
  batch(range: BatchRange): Promise<DataBatch>
  /**
   * Announces the batches that will probably be requested next, the earliest first. It replaces the previous announcement. Announce
   * {@link Loader.depth} batches if they are known. A wrong guess costs only time.
   */
  prefetch(ranges: BatchRange[]): void
  readonly depth: number
  /** Stops the loader and closes its dataset. */
  close(): Promise<void>
}

export interface LoaderOptions extends OpenOptions {
  /** The job's seed, which determines the sample order and the random transforms. */
  jobSeed: number | string
  /** The number of epochs in the job. */
  epochs: number
}

/** Opens a dataset for training. It accepts the same URIs and throws the same errors as `openDataset`. */
export async function openLoader(uri: string, { jobSeed: seed, epochs, ...options }: LoaderOptions): Promise<Loader> {
  const dataset = await openDataset(uri, options)
  const orders = new EpochOrders({ count: dataset.train.count, seed, epochs })
  return {
    dataset,
    depth: 0,
    batch: ({ epoch, start, end }) => dataset.train.load(orders.get(epoch).subarray(start, end), { training: { seed, epoch } }),
    prefetch() {},
    close: () => dataset.close()
  }
}
