import { fromBinary, toBinary } from '@bufbuild/protobuf'
import { BinaryWriter, WireType } from '@bufbuild/protobuf/wire'
import { invariant } from '../../common/index.ts'
import { EXTERNAL } from './constants.ts'
import { GraphProtoSchema, ModelProtoSchema, TensorProtoSchema } from './pb/onnx_pb.ts'

/**
 * Turns an ONNX model with external data into one self-contained file, without copying the data. Encoding such a file in one piece would
 * hold the weights in memory several times.
 *
 * @param data - the bytes of each initializer that has external data, in the order of the initializers
 * @returns the parts of the file, among which are the arrays of `data` themselves
 */
export function inlineExternalData(bytes: Uint8Array, data: readonly Uint8Array[]): Uint8Array[] {
  const model = fromBinary(ModelProtoSchema, bytes)
  const { graph } = model
  invariant(graph !== undefined, 'a model has a graph')
  let next = 0
  const initializers = graph.initializer.flatMap(tensor => {
    const values = tensor.dataLocation === EXTERNAL ? field(TensorProtoSchema.field.rawData.number, [data[next++]!]) : []
    const head = toBinary(TensorProtoSchema, { ...tensor, dataLocation: 0, externalData: [] })
    return field(GraphProtoSchema.field.initializer.number, [head, ...values])
  })
  invariant(next === data.length, 'every array belongs to an initializer')
  const rest = toBinary(GraphProtoSchema, { ...graph, initializer: [] })
  return [
    toBinary(ModelProtoSchema, { ...model, graph: undefined }),
    ...field(ModelProtoSchema.field.graph.number, [rest, ...initializers])
  ]
}

/** Encodes a length-delimited field. The fields of a message may come in any order. */
function field(number: number, content: Uint8Array[]): Uint8Array[] {
  const length = content.reduce((sum, part) => sum + part.length, 0)
  return [new BinaryWriter().tag(number, WireType.LengthDelimited).uint32(length).finish(), ...content]
}
