import { isStatic } from './graph/dims.ts'
import { Emitter } from './graph/emitter.ts'
import { rename } from './graph/prune.ts'
import { floats, sizeOf } from './graph/tensors.ts'
import { copyGraph, type DataType, type Graph } from './graph/types.ts'
import { typeNumbers } from './onnx/constants.ts'

/** How the data was converted from bytes: (byte − mean[channel])·scale. */
export interface Scaling {
  /** The mean of each channel. Channels are the first dimension of a sample. */
  mean: readonly number[]
  scale: number
}

/** The integer input types, which cannot represent scaled values. */
export const integers: ReadonlySet<DataType> = new Set(['int32', 'int64', 'uint8'])

/** These operators only rearrange or select the elements of their first input. */
const MOVEMENTS = ['Identity', 'Reshape', 'Flatten', 'Squeeze', 'Unsqueeze', 'Transpose', 'Slice', 'Split', 'Gather']

/** Returns an input of floats of which the graph converts some or all to integers as they are, as it does with the ids of an embedding. */
export function findCutInput({ inputs, nodes, types }: Graph): string | undefined {
  const origins = new Map(inputs.filter(name => types.get(name)!.type.startsWith('float')).map(name => [name, name]))
  for (const { op, inputs: operands, outputs } of nodes) {
    const origin = origins.get(operands[0])
    if (origin === undefined) continue
    if (op === 'Cast' && integers.has(types.get(outputs[0])!.type)) return origin
    if (MOVEMENTS.includes(op)) for (const output of outputs) origins.set(output, origin)
  }
  return undefined
}

/**
 * If the model's first input takes integer bytes, returns a graph that accepts scaled floats instead and converts them back to bytes. Any
 * other graph is returned unchanged.
 */
export function withByteInput(original: Graph, scaling?: Scaling): Graph {
  const [input] = original.inputs
  const { type, shape } = original.types.get(input)!
  const sampleShape = shape.slice(1)
  if (scaling === undefined || !integers.has(type) || !isStatic(sampleShape)) return original
  const { mean, scale } = scaling
  const plane = sizeOf(sampleShape) / mean.length
  // The input shape does not match the data. That error is reported elsewhere.
  if (!Number.isInteger(plane)) return original
  const graph = copyGraph(original)
  const bytes = `${input}/bytes`
  rename(graph, new Map([[input, bytes]]))
  graph.inputs[0] = input
  graph.types.set(input, { type: 'float32', shape })
  const e = new Emitter(graph, `${bytes}/`)
  e.ahead(graph.nodes[0], () => {
    const channels = e.op('Reshape', [input, e.ints([-1, mean.length, plane])])
    const sums = e.op('Add', [e.op('Div', [channels, e.scalar(scale)]), e.constant(floats(mean, [mean.length, 1]))])
    e.op('Reshape', [e.op('Cast', [e.op('Round', [sums])], { to: typeNumbers[type] }), e.ints([-1, ...sampleShape])], {}, bytes)
  })
  return graph
}
