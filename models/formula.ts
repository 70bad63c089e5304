import { Emitter } from './graph/emitter.ts'
import { type Attribute, createGraph, type ValueType } from './graph/types.ts'
import { encodeGraph } from './onnx/encode.ts'
import { GPU_OPSET } from './portable.ts'

/** Applies an ONNX operator to named values and float32 constants, and returns the name of the result. */
export type Apply = (op: string, inputs: (string | number)[], attributes?: Record<string, Attribute>) => string

/**
 * Builds a small ONNX model for a GPU, such as the update rule of an optimizer.
 *
 * @param build - applies operators to the inputs, and returns the value of each output by the output's name
 * @returns the model and the types of its outputs
 */
export function formulaModel(
  inputs: Record<string, ValueType>,
  build: (apply: Apply) => Record<string, string>
): { model: Uint8Array; outputs: Record<string, ValueType> } {
  const graph = createGraph('formula', GPU_OPSET)
  const e = new Emitter(graph, 'f/')
  for (const [name, type] of Object.entries(inputs)) graph.types.set(name, type)
  const named = (x: string | number) => (typeof x === 'number' ? e.scalar(x) : x)
  const results = build((op, operands, attributes) => e.op(op, operands.map(named), attributes))
  graph.outputs = Object.entries(results).map(([name, value]) => e.op('Identity', [value], {}, name))
  graph.inputs = Object.keys(inputs).filter(name => graph.nodes.some(node => node.inputs.includes(name)))
  return { model: encodeGraph(graph), outputs: Object.fromEntries(graph.outputs.map(name => [name, e.type(name)])) }
}
