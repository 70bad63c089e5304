/**
 * @packageDocumentation
 *
 * Uses a trained model: in this process with a {@link Predictor}, or on all devices of a mesh as an inference job.
 *
 * @example
 * const node = await startEmbedded({ trainers: 'all' })
 * const { accuracy } = await runTest(node, { model: 'runs/lenet', data: 'digits' })
 * await runPredict(node, { model: 'runs/lenet', data: 'scans/', out: 'predictions.parquet' })
 * await node.close()
 */
export * from './client.ts'
export { feedsOf } from './feeds.ts'
export { OnnxModel } from './onnx-model.ts'
export { writeOutput } from './output-file.ts'
export { type PredictFilesOptions, predictFiles } from './predict-files.ts'
export { Predictor, type PredictorOptions } from './predictor.ts'
export { type Interpretation, interpret, predictionsOf } from './scores.ts'
export { inputShapeOf, openTrainedModel, type TrainedModel, type TrainedModelOptions } from './trained-model.ts'
export * from './types.ts'
export { cellOf } from './writers.ts'
