// Recovers the `state_dict` of the PyTorch module that a trained model was exported from.
import { InvalidParametersError, MalformedError } from '../../common/index.ts'
import type { DataType, Tensor } from '../../models/index.ts'
import type { GraphProto, ModelProto, TensorProto } from '../../models/onnx/format.ts'
import { decodeTensor, moduleOf, moduleTensors, parse, recordOf, signatureOf, typeNumbers } from '../../models/onnx/format.ts'
import type { TypedTensor } from '../../training/index.ts'

const DTYPES: Partial<Record<DataType, string>> = {
  ...{ float16: 'F16', bfloat16: 'BF16', float32: 'F32', float64: 'F64', bool: 'BOOL' },
  ...{ int8: 'I8', int16: 'I16', int32: 'I32', int64: 'I64', uint8: 'U8', uint16: 'U16', uint32: 'U32', uint64: 'U64' }
}
/** The names that PyTorch's older exporter gives to values that it has computed. */
const GENERATED_NAME = /^(onnx::|\/|\d+$)/
/** Matches a persistent buffer in the signature that PyTorch's newer exporter stores. */
const PERSISTENT_BUFFER = /\bBUFFER(?:: \d+>, arg=\w+\(name='[^']*'\),)? target='([^']*)',? persistent=True/g
const RUNNING_MEAN = /(?<=^|\.)running_mean$/

/**
 * Returns a trained model's weights and buffers by name.
 *
 * @param trained - a model that gradmesh exported
 * @param original - the ONNX file that was trained, if there was one; it also has tied weights and buffers that training does not use
 * @throws InvalidParametersError if the export from PyTorch has lost parameters or their names
 */
export function stateDict(trained: Uint8Array, original: Uint8Array = trained): TypedTensor[] {
  const result = parse(trained)
  const source = original === trained ? result : parse(original)
  const graph = source.graph!
  // The trained model has its buffers in Constant nodes, and --weights may have changed them.
  const constants = result.graph!.node.flatMap(({ opType, output, attribute }) =>
    opType === 'Constant' && attribute[0]?.t?.dataType === typeNumbers.float32 ? [[output[0]!, attribute[0].t] as const] : []
  )
  const byName = ({ initializer }: GraphProto) => initializer.map(tensor => [tensor.name, tensor] as const)
  const stored = new Map([...byName(graph), ...constants, ...byName(result.graph!)])
  const keys = keysOf(source, result.graph!)
  const entries = new Map(keys.map(([key, name]) => [key, decode(stored.get(key) ?? stored.get(name)!)]))

  // ONNX has no counterpart of this buffer. Every step has updated the statistics once.
  const steps = BigInt(result.metadataProps.find(({ key }) => key === 'step')?.value ?? 0)
  const normalized = new Set(graph.node.flatMap(node => (node.opType === 'BatchNormalization' ? node.input : [])))
  for (const key of [...entries.keys()].filter(key => RUNNING_MEAN.test(key))) {
    const counter = key.replace(RUNNING_MEAN, 'num_batches_tracked')
    if (normalized.has(key) || entries.has(counter)) entries.set(counter, { type: 'int64', shape: [], data: BigInt64Array.of(steps) })
  }
  // With the widest elements first, every tensor is aligned in the file.
  const sorted = [...entries].sort(([, a], [, b]) => b.data.BYTES_PER_ELEMENT - a.data.BYTES_PER_ELEMENT)
  return sorted.map(([name, { type, shape, data }]) => ({ name, shape, data, dtype: DTYPES[type]! }))
}

/**
 * Returns each key of the module's `state_dict` with the initializer that holds its values.
 *
 * @param trained - the trained graph, in which weights that the exporter renamed or merged may have their own names again
 */
function keysOf(source: ModelProto, trained: GraphProto): [key: string, initializer: string][] {
  const graph = source.graph!
  const fromPyTorch = source.producerName === 'pytorch'
  const named = graph.initializer.filter(({ name }) => !fromPyTorch || !GENERATED_NAME.test(name))
  const names = new Set([...named, ...trained.initializer].map(({ name }) => name))
  const module = moduleTensors(graph)
  if (module !== undefined) {
    // gradmesh.export records the ties, and the exporter stores a tied weight under one of its names.
    const tied = recordOf(source)?.tied ?? []
    const storedAs = (name: string) => tied.find(group => group.includes(name))?.find(other => names.has(other)) ?? name
    const lost = [...module.parameters].find(name => !names.has(storedAs(name)) || names.has(`${name}.folded`))
    if (lost !== undefined) {
      throw new InvalidParametersError(
        `the trained ONNX file lacks the parameter '${lost}' of its PyTorch module, because it is tied, unused or merged into another; ` +
          'export it with gradmesh.export(model, example, path), and train again'
      )
    }
    const buffers = Array.from(signatureOf(graph)!.matchAll(PERSISTENT_BUFFER), match => match[1]!)
    return [...module.parameters, ...buffers.filter(name => names.has(name))].map(name => [name, storedAs(name)])
  }
  const folded = fromPyTorch ? [...names].find(name => GENERATED_NAME.test(name) || name.endsWith('.folded')) : undefined
  if (folded !== undefined) {
    throw new InvalidParametersError(
      `PyTorch merged or renamed weights in the trained ONNX file, such as '${folded}'; ` +
        'export it with gradmesh.export(model, example, path), and train again'
    )
  }
  const others = [graph, trained].flatMap(each => otherNames(each, names, fromPyTorch))
  return [...Array.from(names, (name): [string, string] => [name, name]), ...others]
}

/**
 * Finds the further names of weights that the older exporter stores only once. It names a copy of equal values with an Identity node. A
 * tied weight shows only in that a node of another module, such as `/head/MatMul`, reads it.
 */
function otherNames(graph: GraphProto, names: Set<string>, fromPyTorch: boolean): [key: string, initializer: string][] {
  const modules = new Set(graph.node.map(node => moduleOf(node.name)))
  const found = new Map<string, string>()
  const transposed = new Map(graph.node.flatMap(({ opType, input, output }) => (opType === 'Transpose' ? [[output[0], input[0]!]] : [])))
  for (const { name, opType, input, output } of graph.node) {
    for (const weight of input.map(value => transposed.get(value) ?? value).filter(value => names.has(value))) {
      if (opType === 'Identity' && !GENERATED_NAME.test(output[0]!)) found.set(output[0]!, weight)
      // The nodes of a module's second call are in `head_1`.
      const called = moduleOf(name)
      const first = called.replace(/_\d+(?=\.|$)/, '')
      const module = modules.has(first) ? first : called
      if (!fromPyTorch || module === '' || weight.startsWith(`${module}.`)) continue
      const key = `${module}.${weight.split('.').at(-1)}`
      if (!names.has(key) && /\.(weight|bias)$/.test(weight)) found.set(key, weight)
    }
  }
  return [...found]
}

function decode(tensor: TensorProto): Tensor {
  return decodeTensor(tensor, `the tensor '${tensor.name}'`, name => {
    throw new MalformedError(`${name} is stored in an external file`)
  })
}
