import type { DataFolders } from '../../../datasets/index.ts'
import type { Remedy, WorkerInit } from '../../jobs/index.ts'

/** The arguments of an inference worker and of its compute thread. */
export interface InferenceInit extends WorkerInit {
  /** The ONNX Runtime execution provider of the device. */
  provider: string
  /** The vendor's UUID of the device, if it is a GPU. */
  gpu?: string
  data: DataFolders
  /** The node's interpreter for PyTorch models, if it has one. */
  python?: string | undefined
}

/** A message from the compute thread. The answer to `next` is the number of a part. */
export type ThreadMessage =
  | { type: 'next' }
  | { type: 'computed'; samples: number }
  | { type: 'written'; part: number }
  | { type: 'log'; level: 'info' | 'warn' | 'error'; lines: string[] }
  | { type: 'failed'; message: string; remedy: Remedy }
