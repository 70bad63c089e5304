import { writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { create, toBinary } from '@bufbuild/protobuf'
import { InvalidParametersError, MalformedError } from '../common/index.ts'
import {
  bundleOnnx,
  type GraphProto,
  type ModelProto,
  ModelProtoSchema,
  type NodeProto,
  parse,
  typeNames,
  type ValueInfoProto,
  ValueInfoProtoSchema
} from '../models/onnx/format.ts'
import type { TensorInfo } from './types.ts'

/** Operators that at most rearrange their input. */
const LAYOUT_OPERATORS = ['Identity', 'Squeeze', 'Unsqueeze', 'Reshape', 'Flatten', 'Transpose']
/** An error lists at most this many layers. */
const MAX_LISTED_LAYERS = 400

/** A node that uses an input's values as the rows of a table. */
export interface TableLookup {
  input: string
  node: string
  entries: number
}

/** The name of the file with the weights of a model that is too large for one file. */
export const DATA_FILE = 'model.onnx.data'

/** An ONNX file as inference sees it. Unlike a model that is trained, it may use any operator and version that ONNX Runtime supports. */
export class OnnxModel {
  readonly bytes: Uint8Array
  /** The weights that `bytes` refers to as the file `model.onnx.data`. Only a model of 2 GiB or more has them. */
  readonly data: Uint8Array | undefined
  /** The model's name in messages. */
  readonly name: string
  readonly inputs: TensorInfo[]
  /** The outputs that are tensors. */
  readonly outputs: TensorInfo[]
  readonly metadata: Record<string, string>
  readonly #proto: ModelProto
  readonly #graph: GraphProto

  /** Reads a file and its external data. @throws InvalidParametersError or MalformedError that names the file */
  static async read(path: string, options: { signal?: AbortSignal; name?: string } = {}): Promise<OnnxModel> {
    const { model, data } = await bundleOnnx(path, { location: DATA_FILE, signal: options.signal })
    return new OnnxModel(model, options.name ?? path, data)
  }

  /** @throws MalformedError if `bytes` is not an ONNX model */
  constructor(bytes: Uint8Array, name = 'the model', data?: Uint8Array) {
    try {
      this.#proto = parse(bytes)
    } catch (cause) {
      throw new MalformedError(`${name}: ${(cause as Error).message}`, { cause })
    }
    if (!this.#proto.graph?.node.length) throw new MalformedError(`${name} is not an ONNX model, because it contains no graph`)
    this.#graph = this.#proto.graph
    const weights = new Set(this.#graph.initializer.map(tensor => tensor.name))
    this.bytes = bytes
    this.data = data
    this.name = name
    this.inputs = this.#graph.input.filter(input => !weights.has(input.name)).flatMap(infoOf)
    this.outputs = this.#graph.output.flatMap(infoOf)
    this.metadata = Object.fromEntries(this.#proto.metadataProps.map(({ key, value }) => [key, value]))
    if (this.inputs.length === 0 || this.outputs.length === 0) throw new MalformedError(`${name} needs a tensor as input and as output`)
  }

  /** The output that holds the scores, which is the first one of a floating-point type. */
  get scores(): TensorInfo {
    return this.outputs.find(output => output.type.startsWith('float')) ?? this.outputs[0]!
  }

  /** The operator with which the model itself turns its scores into probabilities, if it does. */
  get activation(): 'Softmax' | 'Sigmoid' | undefined {
    return this.#activationNode()?.opType as 'Softmax' | 'Sigmoid' | undefined
  }

  /** Writes the model to `name` in a folder, with any data file next to it. Returns the names of the files. */
  async write(folder: string, name: string): Promise<string[]> {
    await writeFile(join(folder, name), this.bytes)
    if (this.data === undefined) return [name]
    const dataName = join(dirname(name), DATA_FILE)
    await writeFile(join(folder, dataName), this.data)
    return [name, dataName]
  }

  /** Returns the name of the value that each layer computes, in the order of the graph. Values that do not depend on the input are omitted. */
  layers(): Map<string, string> {
    const computed = new Set(this.inputs.map(input => input.name))
    const layers = new Map<string, string>()
    for (const { name, opType, input, output } of this.#graph.node) {
      if (opType === 'Shape' || !input.some(value => computed.has(value))) continue
      for (const value of output) computed.add(value)
      // PyTorch calls a node `/layer1/0/conv1/Conv`, and the last node of a module computes its output.
      const module = /^\/(.+)\/[^/]+$/.exec(name)?.[1]?.replaceAll('/', '.')
      // gradmesh calls the helper nodes of a layer `ip1.Flatten_0`.
      if (!name.match(/\.[A-Z]\w*_\d+$/) || output[0] !== name) layers.set(module ?? (name || output[0]!), output[0]!)
    }
    return layers
  }

  /** Returns the `Gather` nodes that look up the values of one of the model's inputs in a table of weights. */
  lookups(): TableLookup[] {
    const sources = new Map(this.inputs.map(({ name }) => [name, name]))
    const tables = new Map(this.#graph.initializer.map(({ name, dims }) => [name, dims]))
    const found: TableLookup[] = []
    for (const { name, opType, input, output, attribute } of this.#graph.node) {
      const integer = (key: string) => Number(attribute.find(({ name }) => name === key)?.i ?? 0)
      const keepsIds = LAYOUT_OPERATORS.includes(opType) || (opType === 'Cast' && /^int(32|64)$/.test(typeNames[integer('to')] ?? ''))
      if (keepsIds && sources.has(input[0]!)) sources.set(output[0]!, sources.get(input[0]!)!)
      if (opType !== 'Gather') continue
      const [source, entries] = [sources.get(input[1]!), tables.get(input[0]!)?.at(integer('axis'))]
      if (source !== undefined && entries !== undefined) found.push({ input: source, node: name || output[0]!, entries: Number(entries) })
    }
    return found
  }

  /** Returns the value that a layer computes. The name of any value in the graph works too. @throws InvalidParametersError */
  layerValue(layer: string): string {
    const layers = this.layers()
    const value = layers.get(layer) ?? (this.#graph.node.some(node => node.output.includes(layer)) ? layer : undefined)
    if (value !== undefined) return value
    const names = [...layers.keys()]
    const shown = `${names.length > MAX_LISTED_LAYERS ? '…, ' : ''}${names.slice(-MAX_LISTED_LAYERS).join(', ')}`
    throw new InvalidParametersError(`${this.name} has no layer '${layer}'; its layers are ${shown}`)
  }

  /** Returns the bytes of a model that has `values` as further outputs and, with `logits`, lacks its final activation. */
  edited({ values, logits }: { values: string[]; logits: boolean }): Uint8Array {
    const graph = this.#graph
    const added = [...new Set(values)].filter(value => !graph.output.some(output => output.name === value))
    const removed = logits ? this.#activationNode() : undefined
    if (added.length === 0 && removed === undefined) return this.bytes
    const node = graph.node.map(node => (node === removed ? { ...node, opType: 'Identity', attribute: [] } : node))
    const output = [...graph.output, ...added.map(name => create(ValueInfoProtoSchema, { name }))]
    return toBinary(ModelProtoSchema, { ...this.#proto, graph: { ...graph, node, output } })
  }

  #activationNode(): NodeProto | undefined {
    let value = this.scores.name
    // The nodes of a valid graph are in topological order.
    for (const node of this.#graph.node.toReversed()) {
      if (node.output[0] !== value) continue
      if (!LAYOUT_OPERATORS.includes(node.opType)) return ['Softmax', 'Sigmoid'].includes(node.opType) ? node : undefined
      value = node.input[0]!
    }
    return undefined
  }
}

function infoOf({ name, type }: ValueInfoProto): TensorInfo[] {
  if (type?.value.case !== 'tensorType') return []
  const { elemType, shape } = type.value.value
  const sizes = (shape?.dim ?? []).map(({ value }) => (value.case === 'dimValue' && value.value > 0n ? Number(value.value) : -1))
  return [{ name, type: typeNames[elemType] ?? 'unknown', shape: sizes }]
}
