export { encodeGraph } from './encode.ts'
export { bundleOnnx, type OpenOptions, onnxSize, openOnnx, packOnnx, readOnnxFile } from './file.ts'
export { type LoadOptions, loadOnnx, type ReadModel } from './load.ts'
export { tableWarnings, trainingSummary, trainingWarnings } from './report.ts'
