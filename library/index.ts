/**
 * @packageDocumentation
 *
 * The functions that do what the commands do, with the same defaults. The commands share this module's code for building a job and for
 * saving it in a run folder.
 *
 * @example
 * const run = await train({ model: 'lenet', data: 'digits' })
 */

export { Model, type ModelCalls } from '../inference/model-actor-type.ts'
export type { InputTensor, OutputTensor } from '../inference/types.ts'
export { Training, type TrainingCalls, type TrainingOptions } from './actor-jobs.ts'
export type { ArrayData, NumericArray, Samples } from './arrays.ts'
export type { StrategyChoice } from './auto-strategy.ts'
export { type ExportRunOptions, exportRun } from './export.ts'
export {
  type Features,
  features,
  type InferenceOptions,
  type ModelSource,
  type Predictions,
  type PredictOptions,
  predict,
  test
} from './inference.ts'
export { embed } from './nodes.ts'
export type { SessionOptions } from './session.ts'
export { type Run, type TrainOptions, train } from './train.ts'
