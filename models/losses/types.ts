import type { Emitter } from '../graph/emitter.ts'
import type { Dim } from '../graph/types.ts'

/** The names of a loss's outputs, which are float32 scalars. */
export interface LossOutputs {
  /** The sum of the losses of the counted samples. */
  lossSum: string
  /** The number of samples that were counted. */
  denominator: string
  /** The number of correct predictions, or undefined if the loss has no such notion. */
  correct: string | undefined
}

export interface LossDefinition {
  /** Given the shape of the scores including the batch, returns the type of the labels and their shape without the batch. */
  labels: (scores: Dim[], name: string) => { type: 'int32' | 'float32'; shape: Dim[] }
  build: (e: Emitter, scores: string, labels: string, options?: { smoothing?: number }) => LossOutputs
}
