/** Reads and writes any ONNX file, also one that cannot be trained. This entry point loads neither the importers nor the model zoo. */
export { typeNames, typeNumbers } from './constants.ts'
export { decodeTensor, decodeValue } from './decode.ts'
export { bundleOnnx, packOnnx } from './file.ts'
export { parse } from './load.ts'
export {
  type GraphProto,
  type ModelProto,
  ModelProtoSchema,
  type NodeProto,
  StringStringEntryProtoSchema,
  type TensorProto,
  type ValueInfoProto,
  ValueInfoProtoSchema
} from './pb/onnx_pb.ts'
export { moduleOf } from './recover/older-exporter.ts'
export { recordOf } from './recover/record.ts'
export { moduleTensors, signatureOf } from './torch.ts'
