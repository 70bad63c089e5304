import { fromBinary } from '@bufbuild/protobuf'
import { GradmeshError, InvalidParametersError, MalformedError, TooLargeError } from '../../common/index.ts'
import { freezeParameters } from '../freeze.ts'
import { constantOf, describe } from '../graph/attributes.ts'
import { isStatic } from '../graph/dims.ts'
import { Emitter } from '../graph/emitter.ts'
import { sizeOf } from '../graph/tensors.ts'
import { type Attribute, createGraph, type Dim, type Graph, type GraphNode, OPSET, type Tensor, type ValueType } from '../graph/types.ts'
import { inferNode, isKnownOperator } from '../shapes/index.ts'
import { appendBranches } from './branches.ts'
import { decodeAttribute, decodeTensor, decodeValue, type ExternalData, tensorType } from './decode.ts'
import { inlineFunctions } from './functions.ts'
import { inferenceForm } from './inference.ts'
import { type GraphProto, type ModelProto, ModelProtoSchema, type TensorProto } from './pb/onnx_pb.ts'
import { singlePrecision } from './precision.ts'
import { moduleTensors } from './torch.ts'
import { upgradeNode } from './upgrade.ts'
import { isSetting, takeParameters } from './weights.ts'

/** The oldest and newest supported opset version. */
const OPSETS = [13, 22]
/** The maximum number of nodes in a model. Differentiating that many takes up to a minute. */
const MAX_NODES = 50_000
/** The maximum length of a name. */
const MAX_NAME = 1024

export interface LoadOptions {
  /** The name of the file in error messages. @default 'model' */
  name?: string
  /** Glob patterns (`*`, `?`) for the parameters to freeze. */
  freeze?: string[]
  /** Reads tensors that are stored outside the file. If omitted, such tensors are rejected. */
  external?: ExternalData
  /** The shape of one sample. It fills in the dynamic dimensions of a single data input, or one dynamic dimension that several share. */
  sample?: number[]
  /** The sample shapes of inputs by name, which take the place of `sample` for them. A size of −1 leaves a dimension dynamic. */
  inputs?: ReadonlyMap<string, number[]>
  /** Whether the last of several inputs receives the labels. */
  labelled?: boolean
}

/**
 * Loads a forward model from the bytes of an ONNX file. Opsets 13 to 22 are accepted and upgraded to 22. Floating-point initializers become
 * float32 parameters with their stored values, whatever their precision. All other initializers become constants.
 *
 * @throws MalformedError with the names of the file and of the invalid node or tensor
 * @throws InvalidParametersError if the file is valid but uses an unsupported feature
 */
export function loadOnnx(bytes: Uint8Array, options: LoadOptions = {}): Graph {
  const file = options.name ?? 'model'
  try {
    const graph = build(parse(bytes), options)
    return options.freeze === undefined ? graph : freezeParameters(graph, options.freeze)
  } catch (error) {
    if (error instanceof MalformedError) throw new MalformedError(`${file}: ${error.message}`, { cause: error })
    if (error instanceof TooLargeError) throw new TooLargeError(`${file}: ${error.message}`, { cause: error })
    if (error instanceof InvalidParametersError) throw new InvalidParametersError(`${file}: ${error.message}`, { cause: error })
    if (error instanceof GradmeshError) throw error
    // Any other error means that the input made a rule fail unexpectedly, so it is not a valid model.
    throw new MalformedError(`${file}: not a valid ONNX model (${oneLine(error)})`, { cause: error })
  }
}

function oneLine(error: unknown): string {
  return (error instanceof Error ? error.message : String(error)).split('\n')[0].slice(0, 200)
}

function refuseExternal(tensor: string): never {
  throw new MalformedError(`${tensor} is stored in an external file; open the model by its path`)
}

export function parse(bytes: Uint8Array): ModelProto {
  try {
    return fromBinary(ModelProtoSchema, bytes)
  } catch (error) {
    throw new MalformedError(`not an ONNX file, or truncated after ${bytes.byteLength} bytes (${oneLine(error)})`)
  }
}

function build(model: ModelProto, { external = refuseExternal, sample, inputs, labelled = false }: LoadOptions): Graph {
  if (model.graph === undefined || model.graph.node.length === 0) throw new MalformedError('it contains no graph')
  if (model.graph.sparseInitializer.length > 0)
    throw new InvalidParametersError('sparse initializers are not supported; export the model with dense initializers')
  if (model.graph.node.length > MAX_NODES) throw new TooLargeError(`${model.graph.node.length} nodes exceed the limit of ${MAX_NODES}`)
  const opset = Number(model.opsetImport.find(o => o.domain === '' || o.domain === 'ai.onnx')?.version ?? 0)
  if (opset < OPSETS[0] || opset > OPSETS[1]) {
    throw new InvalidParametersError(
      `operator set ${opset} is not supported; convert the model to a version from ${OPSETS[0]} to ${OPSETS[1]}`
    )
  }
  const flat = inlineFunctions(model, opset, MAX_NODES)
  const proto = { ...model.graph, node: flat.nodes, initializer: [...model.graph.initializer, ...flat.initializers] }
  checkNames(proto)
  const graph = createGraph(proto.name, OPSET)
  graph.domains = new Map(model.opsetImport.map(o => [o.domain, Number(o.version)]))
  const initializers = readInitializers(proto, external)
  for (const [name, tensor] of initializers) {
    graph.constants.set(name, tensor)
    graph.types.set(name, tensorType(tensor))
  }
  let first: ValueType | undefined
  const dataInputs = proto.input.filter(input => !initializers.has(input.name))
  const singleInput = dataInputs.length === 1 || (dataInputs.length === 2 && labelled)
  // Record resolved symbols, because the labels may share a dimension with the data.
  const sizes = new Map<Dim, Dim>()
  if (!singleInput && sample !== undefined && inputs === undefined) {
    const data = dataInputs.slice(0, labelled ? -1 : undefined).map(input => decodeValue(input, 'input').shape.slice(1))
    const [symbol, size] = sharedSize(data, sizeOf(sample)) ?? []
    if (size !== undefined) sizes.set(symbol!, size)
  }
  for (const input of dataInputs) {
    if (input.name === '' || graph.types.has(input.name)) throw new MalformedError(`input '${input.name}' is declared twice or has no name`)
    graph.inputs.push(input.name)
    const given = decodeValue(input, 'input')
    const known = inputs?.get(input.name) ?? (first === undefined && singleInput ? sample : undefined)
    const opened = withDynamicBatch(given, first ?? given, known)
    const [batch, ...sampleShape] = opened.shape
    if (known !== undefined) for (const [i, d] of sampleShape.entries()) sizes.set(given.shape[i + 1], d)
    first ??= given
    graph.types.set(
      input.name,
      sampleShape.length === 0 ? opened : { ...opened, shape: [batch, ...sampleShape.map(d => sizes.get(d) ?? d)] }
    )
  }
  if (graph.inputs.length === 0) throw new InvalidParametersError('the model has no input to feed data to')
  graph.outputs = proto.output.map(o => o.name)
  const read = readNodes(proto, external)
  const branches = new Map(read.flatMap((node, i) => (flat.branches.has(proto.node[i]) ? [[node, flat.branches.get(proto.node[i])!]] : [])))
  const single = singlePrecision(graph, initializers, topologicalOrder(graph, read), isSetting)
  const nodes = inferenceForm(graph, single, new Set(graph.outputs))
  const e = new Emitter(graph, 'upgraded/')
  const described = new Map([...proto.valueInfo, ...proto.output].map(v => [v.name, v]))
  const declared = (name: string) => {
    const value = described.get(name)
    return value === undefined ? undefined : withDynamicBatch(decodeValue(value, 'value'), first!)
  }
  appendBranches(e, nodes, branches, node => append(e, node, opset, declared))
  if (graph.outputs.length === 0) throw new MalformedError('it has no outputs')
  for (const output of graph.outputs)
    if (!graph.types.has(output)) throw new MalformedError(`output '${output}' is not produced by any node`)
  takeParameters(graph, initializers, { module: moduleTensors(proto), producer: model.producerName })
  return graph
}

/** Makes the batch dimension of an input dynamic, and fills in its other dynamic dimensions from `sample`. */
function withDynamicBatch(given: ValueType, first: ValueType, sample?: number[]): ValueType {
  const [batch, ...rest] = given.shape
  const [leading] = first.shape
  // Exporters use a different batch symbol for each input, or the fixed size of their example if no dynamic axis was requested.
  if (batch === undefined || leading === undefined || (typeof batch === 'number' && batch !== leading)) return given
  const known = sample?.length === rest.length ? rest.map((d, i) => (typeof d === 'string' && sample[i] !== -1 ? sample[i] : d)) : rest
  return { ...given, shape: [typeof leading === 'number' ? 'N' : leading, ...known] }
}

/** Solves for the one dynamic size that several inputs share, such as tokens and their mask, from the length of their joined row. */
function sharedSize(shapes: Dim[][], row: number): [Dim, number] | undefined {
  const [symbol, ...others] = new Set(shapes.flat().filter(d => typeof d === 'string'))
  if (symbol === undefined || others.length > 0) return undefined
  let [fixed, steps] = [0, 0]
  for (const shape of shapes) {
    const rest = shape.filter(d => d !== symbol)
    if (!isStatic(rest) || shape.length > rest.length + 1) return undefined
    if (shape.length > rest.length) steps += sizeOf(rest)
    else fixed += sizeOf(rest)
  }
  const size = (row - fixed) / steps
  return Number.isInteger(size) && size > 0 ? [symbol, size] : undefined
}

/** Names appear in messages and terminals, so they must have a limited length and no control characters. */
function checkNames(proto: GraphProto): void {
  const check = (name: string, what: string) => {
    if (name.length > MAX_NAME)
      throw new MalformedError(`the name of ${what} has ${name.length} characters; at most ${MAX_NAME} are supported`)
    for (let i = 0; i < name.length; i++) {
      const c = name.charCodeAt(i)
      if (c < 32 || c === 127) throw new MalformedError(`the name of ${what} contains a control character at ${i}`)
    }
  }
  proto.input.forEach((v, i) => {
    check(v.name, `input ${i}`)
  })
  proto.output.forEach((v, i) => {
    check(v.name, `output ${i}`)
  })
  proto.initializer.forEach((v, i) => {
    check(v.name, `initializer ${i}`)
  })
  proto.node.forEach((n, i) => {
    for (const name of [n.name, n.opType, n.domain]) check(name, `node ${i}`)
    for (const name of [...n.input, ...n.output]) check(name, `a value of node ${i}`)
    for (const a of n.attribute) check(a.name, `an attribute of node ${i}`)
  })
}

function readInitializers(proto: GraphProto, external: ExternalData): Map<string, Tensor> {
  const initializers = new Map<string, Tensor>()
  for (const t of proto.initializer) {
    if (t.name === '' || initializers.has(t.name)) throw new MalformedError(`initializer '${t.name}' is declared twice or has no name`)
    initializers.set(t.name, decodeTensor(t, `initializer '${t.name}'`, external))
  }
  return initializers
}

function readNodes(proto: GraphProto, external: ExternalData): GraphNode[] {
  // Decode a function's tensors only once, however often it is called.
  const tensors = new Map<TensorProto, Attribute>()
  return proto.node.map(n => {
    const node: GraphNode = {
      op: n.opType,
      domain: n.domain === 'ai.onnx' ? '' : n.domain,
      name: n.name,
      inputs: [...n.input],
      outputs: [...n.output],
      attributes: {}
    }
    const where = `node ${describe(node)}`
    if (!node.outputs.some(o => o !== '')) throw new MalformedError(`${where} has no output`)
    for (const a of n.attribute) {
      if (a.name === '__proto__') throw new MalformedError(`${where} has an attribute called '${a.name}'`)
      const value = (a.t && tensors.get(a.t)) ?? decodeAttribute(a, where, external)
      if (a.t) tensors.set(a.t, value)
      node.attributes[a.name] = value
    }
    return node
  })
}

/** Returns the nodes in file order if that is topological, and otherwise sorts them (Kahn 1962). */
function topologicalOrder(graph: Graph, nodes: GraphNode[]): GraphNode[] {
  const producer = new Map<string, number>()
  let inOrder = true
  nodes.forEach((node, i) => {
    for (const output of node.outputs) {
      if (output === '') continue
      if (producer.has(output) || graph.types.has(output)) throw new MalformedError(`node ${describe(node)}: '${output}' is assigned twice`)
      producer.set(output, i)
    }
  })
  const waiting = new Array<number>(nodes.length).fill(0)
  const readers: number[][] = nodes.map(() => [])
  nodes.forEach((node, i) => {
    for (const input of new Set(node.inputs)) {
      if (input === '' || graph.types.has(input)) continue
      const from = producer.get(input)
      if (from === undefined)
        throw new MalformedError(`node ${describe(node)} reads '${input}', which no input, initializer or node produces`)
      if (from >= i) inOrder = false
      waiting[i]++
      readers[from].push(i)
    }
  })
  if (inOrder) return nodes
  const order: GraphNode[] = []
  const ready = nodes.flatMap((_, i) => (waiting[i] === 0 ? [i] : []))
  for (let at = 0; at < ready.length; at++) {
    order.push(nodes[ready[at]])
    for (const reader of readers[ready[at]]) if (--waiting[reader] === 0) ready.push(reader)
  }
  if (order.length < nodes.length) {
    const stuck = nodes.find((_, i) => waiting[i] > 0)!
    throw new MalformedError(`the graph has a cycle through or before node ${describe(stuck)}`)
  }
  return order
}

/** @param declared - returns the type that the file declares for a value, which is used for the results of unknown operators */
function append(e: Emitter, node: GraphNode, opset: number, declared: (name: string) => ValueType | undefined): void {
  const { graph } = e
  const constant = node.op === 'Constant' && node.domain === '' ? constantOf(node) : undefined
  if (constant !== undefined) {
    graph.constants.set(node.outputs[0], constant)
    graph.types.set(node.outputs[0], tensorType(constant))
    return
  }
  for (const [name, value] of Object.entries(node.attributes)) {
    if (typeof value === 'object' && !Array.isArray(value) && 'unknown' in value) {
      throw new InvalidParametersError(
        `node ${describe(node)}: attribute '${name}' has an unsupported type (If is the only supported control flow operator)`
      )
    }
  }
  if (node.domain === '') upgradeNode(e, node, opset)
  const types = isKnownOperator(node) ? inferNode(node, graph.types) : node.outputs.map(name => typeOf(node, name, declared(name)))
  graph.nodes.push(node)
  node.outputs.forEach((output, i) => {
    if (output === '') return
    if (types[i] === undefined)
      throw new MalformedError(`node ${describe(node)} has ${node.outputs.length} outputs, but the operator has ${types.length}`)
    graph.types.set(output, types[i])
  })
}

/** The operator domains that ONNX Runtime implements. */
const RUNTIME_DOMAINS = ['', 'ai.onnx.ml', 'com.microsoft']

/** An unknown operator is allowed if no gradient passes through it. Otherwise, differentiation rejects it later. */
function typeOf(node: GraphNode, name: string, declared: ValueType | undefined): ValueType {
  if (!RUNTIME_DOMAINS.includes(node.domain)) {
    throw new InvalidParametersError(
      `operator ${describe(node)} of '${node.domain}' is not implemented by ONNX Runtime; replace it before exporting the model`
    )
  }
  if (declared !== undefined || name === '') return declared ?? { type: 'float32', shape: [] }
  throw new InvalidParametersError(
    `operator ${describe(node)} is unknown, and the file does not declare the shape of '${name}'; ` +
      'add shapes to the file with onnx.shape_inference, or replace the operator'
  )
}
