/**
 * @packageDocumentation
 *
 * Models as in-memory ONNX graphs. A graph is loaded from a file, built layer by layer, or taken from the model zoo. Automatic
 * differentiation turns it into a training graph that ONNX Runtime executes, and the trained model can be exported again.
 *
 * @example
 * import { buildModel, exportModel, initialise, trainingGraph } from './models/index.ts'
 * const graph = buildModel('lenet', { shape: [1, 28, 28], classes: 10 })
 * const training = trainingGraph(graph)
 * const arena = new Float32Array(training.layout.total)
 * initialise(training.layout, 1, arena)
 * // feed training.train to onnxruntime: data, labels and views of the arena in; lossSum and gradients out
 * const file = exportModel(graph, training.layout, arena)
 */

export { blockProbe } from './blocking.ts'
export { findCutInput, integers } from './byte-input.ts'
export {
  type CaffeBlob,
  type CaffeData,
  type CaffeInput,
  type CaffeModel,
  type CaffeNet,
  type CaffeSolver,
  caffeData,
  caffeModel,
  convertRunningSums,
  declaredShape,
  isSolver,
  learnable,
  loadWeights,
  type NetReference,
  parseNet,
  parseSolver,
  printText,
  readMean,
  readSolverState,
  readWeights,
  type SolverState,
  toCaffeNet,
  weightsForDescription,
  writeSolverState,
  writeWeights
} from './caffe/index.ts'
export * from './description/index.ts'
export { exportModel } from './export.ts'
export { fineTune, loadNamedWeights, type NamedWeights } from './fine-tuning/index.ts'
export { type Apply, formulaModel, type SplitVector } from './formula.ts'
export { freezeParameters, nameMatcher } from './freeze.ts'
export { isStatic } from './graph/dims.ts'
export type {
  DataType,
  Dim,
  Filler,
  Graph,
  GraphNode,
  Parameter,
  ParameterInfo,
  ParameterLayout,
  Tensor,
  ValueType
} from './graph/types.ts'
export { createGraph } from './graph/types.ts'
export { dataInputs } from './join-inputs.ts'
export { type LossName, parseLoss } from './losses/index.ts'
export * from './onnx/index.ts'
export { inlineExternalData } from './onnx/inline-data.ts'
export { readOnnxInputs, readOnnxMetadata } from './onnx/metadata.ts'
export { initialise, parameterLayout, stateLayout } from './parameters.ts'
export type { TrainingStage } from './stages.ts'
export { type SummaryRow, summarise } from './summary.ts'
export type { GraphInput, TrainingGraph, TrainingOptions } from './training.ts'
export { trainingGraph } from './training.ts'
export type { ModelName } from './zoo/index.ts'
export { buildModel, describeModel, modelInput, modelNames } from './zoo/index.ts'
export { buildNamedModel, parseModelName } from './zoo/name.ts'
