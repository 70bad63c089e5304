import type { MessagePort } from 'node:worker_threads'
import type { Columns } from '../formats/types.ts'
import type { EncodedBatch } from '../records/batch-encoder.ts'
import type { DatasetPlan } from '../records/plan.ts'
import type { BlockLayout, DataBatch, DatasetInfo, OpenOptions, Preprocessing, TrainingPass } from '../types.ts'

/** Positions [start, end) of an epoch's sample order. The order depends on the seed and the epoch, but not on the number of trainers. */
export interface BatchRange {
  epoch: number
  start: number
  end: number
}

export type SplitName = 'train' | 'test'

/** The reply to `open`. */
export interface OpenedDataset {
  info: DatasetInfo
  blocks: Record<SplitName, BlockLayout | undefined>
}

export interface OpenRequest {
  uri: string
  options: Omit<OpenOptions, 'signal' | 'onProgress'>
  plan?: DatasetPlan
  workers?: number | undefined
}

/** What a dataset's thread offers. A decode worker gets only `prepare`, `encode` and `close`. */
export interface LoaderThread {
  calls: {
    open(request: OpenRequest): OpenedDataset
    load(request: { split: SplitName; ids: ArrayLike<number>; training?: TrainingPass | undefined }): DataBatch
    ids(request: { split: SplitName; indices: number[] }): (string | number)[]
    batch(request: { range: BatchRange; seed: number | string; epochs: number }): DataBatch
    matches(digest: string): boolean
    prepare(preprocessing: Preprocessing): void
    encode(request: { columns: Columns; ids: Uint32Array; training: TrainingPass | undefined }): EncodedBatch
    close(): void
  }
  notices: {
    /** Reports that a batch was not ready when the trainer needed it. */
    starved(): void
  }
}

/** What a dataset's thread tells its parent. */
export interface LoaderParent {
  notices: { progress(progress: [done: number, total: number]): void }
}

/** The `workerData` of a thread. Blocking calls arrive on `port`, and the thread sets `flag[0]` to 1 after it has replied to one. */
export interface ThreadData {
  port: MessagePort
  flag: Int32Array
  /** The URL that the thread started from, and that its decode workers start from. */
  module: string
}
