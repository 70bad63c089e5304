// Writes small ONNX files node by node, without checking them, in the forms that exporters produce.
import { create, fromBinary, toBinary } from '@bufbuild/protobuf'
import { createRng } from '../../common/index.ts'
import { floats, int64s } from '../../models/graph/tensors.ts'
import { type Attribute, createGraph, type DataType, type Dim, type Tensor } from '../../models/graph/types.ts'
import { encodeGraph } from '../../models/onnx/encode.ts'
import {
  AttributeProtoSchema,
  type ModelProto,
  ModelProtoSchema,
  StringStringEntryProtoSchema,
  ValueInfoProtoSchema
} from '../../models/onnx/pb/onnx_pb.ts'
import { normal } from './reference/check.ts'

const rng = createRng(11)
export const random = (...shape: number[]): Tensor => floats(normal(rng, shape).data, shape)
export const filled = (value: number, ...shape: number[]): Tensor =>
  floats(new Float32Array(random(...shape).data.length).fill(value), shape)
const entry = (key: string, value: string) => create(StringStringEntryProtoSchema, { key, value })

export class FileBuilder {
  readonly #graph = createGraph('file')
  readonly #values = new Map<string, Tensor>()
  readonly #changes: ((model: ModelProto) => void)[] = []

  /** Starts a file whose input is `x`. */
  constructor(shape: Dim[], { opset = 20, producer = '', type = 'float32' as DataType } = {}) {
    this.input('x', shape, type)
    this.#changes.push(model => {
      model.opsetImport[0].version = BigInt(opset)
      model.producerName = producer
    })
  }

  input(name: string, shape: Dim[], type: DataType = 'float32'): string {
    this.#graph.inputs.push(name)
    this.#graph.types.set(name, { type, shape })
    return name
  }

  /** Adds an initializer. `origins` are the values that PyTorch's newer exporter has folded into it. */
  weight(name: string, tensor: Tensor, ...origins: string[]): string {
    this.#values.set(name, tensor)
    const metadataProps = [entry('pkg.onnxscript.optimizer.folded_from', `['${origins.join("', '")}']`)]
    if (origins.length > 0) this.#changes.push(model => model.graph!.valueInfo.push(create(ValueInfoProtoSchema, { name, metadataProps })))
    return name
  }

  constant(tensor: Tensor, name?: string): string {
    return this.op('Constant', [], { value: { tensor } }, name)
  }

  ints(...values: number[]): string {
    return this.constant(int64s(values))
  }

  op(op: string, inputs: string[], attributes: Record<string, Attribute> = {}, ...outputs: (string | undefined)[]): string {
    const name = outputs[0] ?? `/${op}_${this.#graph.nodes.length}`
    this.#graph.nodes.push({ op, domain: '', name, inputs, outputs: [name, ...(outputs.slice(1) as string[])], attributes })
    return name
  }

  /** Records the PyTorch call that a value's node comes from, as the newer exporter does. */
  call(value: string, operator: string, args: string): string {
    const text = `%value : [num_users=1] = call_function[target=torch.ops.aten.${operator}.default](args = (${args}), kwargs = {})`
    this.#changes.push(model =>
      model.graph!.node.find(node => node.name === value)!.metadataProps.push(entry('pkg.torch.onnx.fx_node', text))
    )
    return value
  }

  /** Lists the module's tensors, as the newer exporter does. */
  module(parameters: string[], buffers: string[] = []): void {
    const line = (kind: string) => (name: string) => `${kind[0].toLowerCase()}_${name.replaceAll('.', '_')}: ${kind} target='${name}'`
    const text = [...parameters.map(line('PARAMETER')), ...buffers.map(line('BUFFER'))].join('\n')
    this.#changes.push(model => model.graph!.metadataProps.push(entry('pkg.torch.export.ExportedProgram.graph_signature', text)))
  }

  /** Gives the node of a value a body. */
  body(value: string, body: FileBuilder, outputs: string[]): string {
    const g = fromBinary(ModelProtoSchema, body.bytes(...outputs)).graph!
    for (const node of g.node) node.name = ''
    const attribute = create(AttributeProtoSchema, { name: 'body', type: 5, g })
    this.#changes.push(model => model.graph!.node.find(node => node.name === value)!.attribute.push(attribute))
    return value
  }

  bytes(...outputs: string[]): Uint8Array {
    const types = new Map([...outputs.map(name => [name, { type: 'float32' as const, shape: [] }] as const), ...this.#graph.types])
    const model = fromBinary(ModelProtoSchema, encodeGraph({ ...this.#graph, outputs, types }, { values: this.#values }))
    // The types of the outputs are left to be inferred.
    for (const output of model.graph!.output) output.type = undefined
    for (const change of this.#changes) change(model)
    return toBinary(ModelProtoSchema, model)
  }
}
