/**
 * @packageDocumentation
 *
 * Uses a trained model: in this process with a {@link Predictor}, or on all devices of a mesh as an inference job.
 */
export { OnnxModel } from './onnx-model.ts'
export { Predictor, type PredictorOptions } from './predictor.ts'
export type * from './types.ts'
