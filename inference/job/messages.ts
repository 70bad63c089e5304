import type { DataFolders } from '../../datasets/index.ts'
import type { Remedy, WorkerInit } from '../../jobs/index.ts'
import type { ModelNode, ModelPython } from '../environment.ts'

/** The arguments of an inference worker and of its compute thread. */
export interface InferenceInit extends WorkerInit, ModelPython, Pick<ModelNode, 'environments'> {
  /** The ONNX Runtime execution provider of the device. */
  provider: string
  /** The vendor's UUID of the device, if it is a GPU. */
  gpu?: string
  data: DataFolders
}

/** What an inference worker offers to its compute thread. */
export interface ThreadParent {
  calls: {
    /** Returns the number of the next part, or undefined if this worker takes no more. */
    claim(): number | undefined
  }
  notices: {
    computed(samples: number): void
    written(part: number): void
    log(entry: { level: 'info' | 'warn' | 'error'; lines: string[] }): void
    failed(failure: { message: string; remedy: Remedy }): void
  }
}
