import type { MessagePort } from 'node:worker_threads'
import type { WireError } from '../../common/index.ts'
import type { Columns } from '../formats/types.ts'
import type { DatasetPlan } from '../records/plan.ts'
import type { BlockLayout, DatasetInfo, OpenOptions, Preprocessing, TrainingPass } from '../types.ts'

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

/** The requests to a dataset's thread. */
export type ThreadRequest =
  | { type: 'open'; uri: string; options: Omit<OpenOptions, 'signal' | 'onProgress'>; plan?: DatasetPlan; workers?: number | undefined }
  | { type: 'load'; split: SplitName; ids: ArrayLike<number>; training?: TrainingPass | undefined }
  | { type: 'ids'; split: SplitName; indices: number[] }
  | { type: 'batch'; range: BatchRange; seed: number | string; epochs: number }
  | { type: 'matches'; digest: string }
  /** Reports that a batch was not ready when the trainer needed it. */
  | { type: 'starved' }
  | { type: 'close' }
  /** The two requests to a decode worker. */
  | { type: 'prepare'; preprocessing: Preprocessing }
  | { type: 'encode'; columns: Columns; ids: Uint32Array; training: TrainingPass | undefined }

export type ToThread = { id: number; request: ThreadRequest; blocking?: boolean } | { abort: number }

export type FromThread = { id: number; result?: unknown; error?: WireError } | { progress: [done: number, total: number] }

/** The `workerData` of a thread. The reply to a blocking request goes to `port`, and the thread then sets `flag[0]` to 1. */
export interface ThreadData {
  port: MessagePort
  flag: Int32Array
  /** The URL that the thread started from, and that its decode workers start from. */
  module: string
}
