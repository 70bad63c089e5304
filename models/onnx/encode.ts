import { create, toBinary } from '@bufbuild/protobuf'
import { InvalidParametersError } from '../../common/index.ts'
import { describe } from '../graph/attributes.ts'
import { declaredOpset } from '../graph/opset.ts'
import type { Attribute, Dim, Graph, GraphNode, Tensor, ValueType } from '../graph/types.ts'
import { attributeTypes, EXTERNAL, IR_VERSION, typeNumbers } from './constants.ts'
import {
  type AttributeProto,
  AttributeProtoSchema,
  GraphProtoSchema,
  ModelProtoSchema,
  type NodeProto,
  NodeProtoSchema,
  OperatorSetIdProtoSchema,
  StringStringEntryProtoSchema,
  type TensorProto,
  TensorProtoSchema,
  TensorShapeProto_DimensionSchema,
  TensorShapeProtoSchema,
  TypeProto_TensorSchema,
  TypeProtoSchema,
  type ValueInfoProto,
  ValueInfoProtoSchema
} from './pb/onnx_pb.ts'

export interface EncodeOptions {
  /** The tensors to write as initializers: parameter values, and constants that may be trained later. Other parameters become inputs. */
  values?: Map<string, Tensor>
  metadata?: Record<string, string>
  /** Where to store `values` if they are too large for one file. If omitted, they are always stored in the ONNX file. */
  aside?: ExternalDataFile
}

/** A second file for the tensors of a large model, because no runtime can open an ONNX file of 2 GiB or more. */
export interface ExternalDataFile {
  /** The file name, relative to the folder of the ONNX file. */
  location: string
  /** The file is used only if the total size of the values exceeds this many bytes. */
  above: number
  /** Receives the chunks to write to the file, in order, as views of the values. It stays empty if the file is not needed. */
  parts: Uint8Array[]
}

/**
 * Serializes `graph`. Parameters and states without values become inputs, in order, after the graph's own inputs. Constants are written as
 * Constant nodes, because training tools treat initializers as weights. ONNX Runtime converts both to initializers when it loads the file.
 *
 * @returns the bytes of the ONNX file
 */
export function encodeGraph(graph: Graph, options: EncodeOptions = {}): Uint8Array<ArrayBuffer> {
  const { values = new Map<string, Tensor>(), metadata = {}, aside } = options
  const total = [...values.values()].reduce((sum, { data }) => sum + data.byteLength, 0)
  const encode = aside !== undefined && total > aside.above ? externalEncoder(aside) : encodeTensor
  const inputs = [...graph.inputs, ...[...graph.parameters.keys(), ...graph.states.keys()].filter(p => !values.has(p))]
  const constants = [...graph.constants].filter(([name]) => !values.has(name))
  const domains = new Set(graph.nodes.map(n => n.domain))
  domains.delete('')
  // ONNX Runtime cannot infer the shapes of gradmesh's own operators, and would not optimize the nodes behind them.
  const declared = graph.nodes.flatMap(n => (n.domain === 'gradmesh' ? n.outputs : [])).filter(n => n !== '' && !graph.outputs.includes(n))
  const model = create(ModelProtoSchema, {
    irVersion: BigInt(IR_VERSION),
    producerName: 'gradmesh',
    opsetImport: [
      create(OperatorSetIdProtoSchema, { domain: '', version: BigInt(declaredOpset(graph)) }),
      ...[...domains].map(domain => create(OperatorSetIdProtoSchema, { domain, version: BigInt(graph.domains?.get(domain) ?? 1) }))
    ],
    metadataProps: Object.entries(metadata).map(([key, value]) => create(StringStringEntryProtoSchema, { key, value })),
    graph: create(GraphProtoSchema, {
      name: graph.name === '' ? 'graph' : graph.name,
      node: [...constants.map(([name, tensor]) => constantNode(name, tensor)), ...graph.nodes].map(encodeNode),
      initializer: [...values].map(([name, tensor]) => encode(tensor, name)),
      input: inputs.map(name => encodeValue(name, graph.types.get(name)!)),
      output: graph.outputs.map(name => encodeValue(name, graph.types.get(name)!)),
      valueInfo: declared.map(name => encodeValue(name, graph.types.get(name)!))
    })
  })
  return toBinary(ModelProtoSchema, model)
}

function constantNode(name: string, tensor: Tensor): GraphNode {
  return { op: 'Constant', domain: '', name, inputs: [], outputs: [name], attributes: { value: { tensor } } }
}

function encodeValue(name: string, type: ValueType): ValueInfoProto {
  const dim = type.shape.map(d => create(TensorShapeProto_DimensionSchema, { value: encodeDim(d) }))
  const tensor = create(TypeProto_TensorSchema, { elemType: typeNumbers[type.type], shape: create(TensorShapeProtoSchema, { dim }) })
  return create(ValueInfoProtoSchema, { name, type: create(TypeProtoSchema, { value: { case: 'tensorType', value: tensor } }) })
}

function encodeDim(d: Dim): { case: 'dimValue'; value: bigint } | { case: 'dimParam'; value: string } {
  return typeof d === 'number' ? { case: 'dimValue', value: BigInt(d) } : { case: 'dimParam', value: d }
}

function encodeNode(node: GraphNode): NodeProto {
  return create(NodeProtoSchema, {
    opType: node.op,
    domain: node.domain,
    name: node.name,
    input: node.inputs,
    output: node.outputs,
    attribute: Object.entries(node.attributes).map(([name, value]) => encodeAttribute(node, name, value))
  })
}

const utf8 = new TextEncoder()

function encodeAttribute(node: GraphNode, name: string, value: Attribute): AttributeProto {
  const a = create(AttributeProtoSchema, { name })
  if (typeof value === 'number') {
    a.type = attributeTypes.int
    a.i = BigInt(value)
  } else if (typeof value === 'string') {
    a.type = attributeTypes.string
    a.s = utf8.encode(value)
  } else if (Array.isArray(value)) {
    if (value.length > 0 && typeof value[0] === 'string') {
      a.type = attributeTypes.strings
      a.strings = (value as string[]).map(s => utf8.encode(s))
    } else {
      a.type = attributeTypes.ints
      a.ints = (value as number[]).map(v => BigInt(v))
    }
  } else if ('float' in value) {
    a.type = attributeTypes.float
    a.f = value.float
  } else if ('floats' in value) {
    a.type = attributeTypes.floats
    a.floats = value.floats
  } else if ('tensor' in value) {
    a.type = attributeTypes.tensor
    a.t = encodeTensor(value.tensor, '')
  } else {
    throw new InvalidParametersError(`node ${describe(node)}: attribute '${name}' is of a kind (${value.unknown}) that cannot be written`)
  }
  return a
}

function encodeTensor(tensor: Tensor, name: string): TensorProto {
  return create(TensorProtoSchema, { ...headOf(tensor, name), rawData: bytesOf(tensor) })
}

function externalEncoder({ location, parts }: ExternalDataFile): typeof encodeTensor {
  let offset = 0
  return (tensor, name) => {
    const bytes = bytesOf(tensor)
    const place = { location, offset: String(offset), length: String(bytes.length) }
    parts.push(bytes)
    offset += bytes.length
    const externalData = Object.entries(place).map(([key, value]) => create(StringStringEntryProtoSchema, { key, value }))
    return create(TensorProtoSchema, { ...headOf(tensor, name), dataLocation: EXTERNAL, externalData })
  }
}

function headOf({ shape, type }: Tensor, name: string) {
  return { name, dims: shape.map(d => BigInt(d)), dataType: typeNumbers[type] }
}

function bytesOf({ data }: Tensor): Uint8Array<ArrayBuffer> {
  return new Uint8Array(data.buffer as ArrayBuffer, data.byteOffset, data.byteLength)
}
