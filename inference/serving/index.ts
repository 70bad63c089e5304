/** The client of a served model. This entry point loads neither ONNX Runtime nor the code of a node. */
export { endingOf, ServedModel, type ServedModelOptions } from './served-model.ts'
export { type ElementType, fromRaw, type RawTensor, type Tensors, toRaw } from './tensors.ts'
export type { ServingSpec, Signature } from './types.ts'
