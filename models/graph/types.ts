/** Tensor element types, with the names that ONNX Runtime's JavaScript API uses. */
export type DataType =
  | 'float32'
  | 'float64'
  | 'float16'
  | 'bfloat16'
  | 'int8'
  | 'int16'
  | 'int32'
  | 'int64'
  | 'uint8'
  | 'uint16'
  | 'uint32'
  | 'uint64'
  | 'bool'
  | 'string'

/** A dimension: a number, or an expression over symbols such as `N` or `12*N` (see dims.ts). */
export type Dim = number | string

export type TensorData =
  | Float32Array
  | Float64Array
  | Int8Array
  | Int16Array
  | Int32Array
  | BigInt64Array
  | Uint8Array
  | Uint16Array
  | Uint32Array
  | BigUint64Array

/** A constant tensor. Booleans are stored as the bytes 0 and 1, and float16 and bfloat16 values as their 16-bit patterns. */
export interface Tensor {
  type: DataType
  shape: number[]
  data: TensorData
}

/**
 * Plain numbers are integers. `unknown` holds the ONNX type of an attribute that no supported operator uses, such as a graph or a list of
 * tensors. A node that has one is rejected.
 */
export type Attribute =
  number | number[] | string | string[] | { float: number } | { floats: number[] } | { tensor: Tensor } | { unknown: number }

/** One application of an operator. An empty name marks an omitted optional input or output. */
export interface GraphNode {
  op: string
  /** The empty string is the standard ONNX domain. */
  domain: string
  name: string
  inputs: string[]
  outputs: string[]
  attributes: Record<string, Attribute>
  /** The 16-bit types that are precise enough for this node. In mixed precision, it computes in the type that one of its inputs has. */
  tolerates?: readonly DataType[]
}

/** The static information about a value, which is known before the model runs. */
export interface ValueType {
  type: DataType
  shape: Dim[]
  /** The elements of a small integer tensor (a shape, axes or a size), if they can be computed statically. */
  content?: Dim[]
  /** The elements of a small float tensor (scales or bounds), if they can be computed statically. */
  values?: number[]
}

/** How a parameter is initialized. The names follow Caffe's fillers. */
export type Filler =
  | { type: 'constant'; value: number }
  | { type: 'uniform'; min: number; max: number }
  /**
   * With `sparse`, each weight is kept with probability `sparse` / outputs, as in Caffe. Martens 2010 keeps that many inputs per output.
   */
  | { type: 'gaussian'; mean?: number; std: number; sparse?: number }
  /** Uniform in ±√(3/n), where n is the fan-in, the fan-out or their mean. @see Glorot & Bengio 2010 */
  | { type: 'xavier'; norm?: 'fan_in' | 'fan_out' | 'average' }
  /** Normal, with a standard deviation of √(2/n). @see He 2015 */
  | { type: 'msra'; norm?: 'fan_in' | 'fan_out' | 'average' }
  /** The weights of each output are uniform in [0, 1), then scaled to sum to 1. */
  | { type: 'positive_unitball' }
  /** The bilinear interpolation kernel for a transposed convolution. */
  | { type: 'bilinear' }
  /** The values from a loaded model. */
  | { type: 'given'; values: Float32Array }

export interface Parameter {
  name: string
  shape: number[]
  /** The multipliers for the learning rate and the weight decay. */
  lrMult: number
  decayMult: number
  filler: Filler
}

/** A parameter and its location in the flat arenas. */
export interface ParameterInfo extends Parameter {
  /** The offset from the start of the arena, in floats. */
  offset: number
  /** The number of floats. */
  size: number
}

/** All parameters, in the order in which the forward graph first reads them. */
export interface ParameterLayout {
  /** The total number of floats. */
  total: number
  parameters: ParameterInfo[]
}

/**
 * A forward model in memory. Its nodes are in topological order, every value has a name that is assigned once, and the type of every value
 * has been inferred.
 */
export interface Graph {
  name: string
  /** The version of the ONNX operator set that the nodes use. */
  opset: number
  /** The opset versions of other domains, from the model file. A domain that is not listed has version 1. */
  domains?: ReadonlyMap<string, number>
  /** The graph inputs. The first one is the data, and its first dimension is the batch. */
  inputs: string[]
  outputs: string[]
  /** Additional outputs that are also trained (auxiliary classifiers), with their loss weights. They are omitted on export. */
  auxiliary: Map<string, number>
  nodes: GraphNode[]
  /** Constants that are not trained. */
  constants: Map<string, Tensor>
  /** The names of constants that are frozen weights. They are exported as weights, so that they can be trained again. */
  frozen?: ReadonlySet<string>
  /** The trainable tensors. */
  parameters: Map<string, Parameter>
  /** Running statistics: tensors that a training step updates without a gradient. */
  states: Map<string, Parameter>
  /** For each state that nodes update, the name of the value that it takes after a step. */
  updates?: Map<string, string>
  /** Values through which no gradient flows, as after PyTorch's `detach()`. */
  detached?: ReadonlySet<string>
  /** For the result of a Gather from an embedding table, the row that gets no gradient from it, as with PyTorch's `padding_idx`. */
  paddingRows?: ReadonlyMap<string, number>
  /** The type of every input, constant, parameter, state and node output. */
  types: Map<string, ValueType>
}

/** The opset version that new graphs use, and that loaded graphs are upgraded to. */
export const OPSET = 22

/** Creates an empty graph. */
export function createGraph(name: string, opset = OPSET): Graph {
  return {
    name,
    opset,
    inputs: [],
    outputs: [],
    auxiliary: new Map(),
    nodes: [],
    constants: new Map(),
    parameters: new Map(),
    states: new Map(),
    types: new Map()
  }
}

/** Copies a graph so that it can be modified independently. Tensor data is shared. */
export function copyGraph(graph: Graph): Graph {
  return {
    ...graph,
    inputs: [...graph.inputs],
    outputs: [...graph.outputs],
    auxiliary: new Map(graph.auxiliary),
    nodes: graph.nodes.map(n => ({ ...n, inputs: [...n.inputs], outputs: [...n.outputs] })),
    constants: new Map(graph.constants),
    parameters: new Map(graph.parameters),
    states: new Map(graph.states),
    ...(graph.updates === undefined ? {} : { updates: new Map(graph.updates) }),
    types: new Map(graph.types)
  }
}
