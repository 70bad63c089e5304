import { intAttribute } from '../graph/attributes.ts'
import type { Emitter } from '../graph/emitter.ts'
import type { GraphNode } from '../graph/types.ts'

/** The maximum number of pieces that one value may be split into. */
const MAX_PIECES = 1024

/**
 * Rewrites a sequence whose elements are read by constant index as the outputs of a Split. This is how PyTorch's newer exporter writes a
 * split. Other sequences are left unchanged. If no size is given, each piece has one element and the split dimension may be removed. If the
 * sizes are given as a list, ONNX Runtime always keeps that dimension.
 *
 * @see the ONNX specification of SplitToSequence and SequenceAt
 */
export function unpackSequence(e: Emitter, node: GraphNode): void {
  const { types } = e.graph
  if (node.op === 'SplitToSequence') {
    const sizes = sizesOf(e, node)
    if (sizes === undefined) return
    const axis = intAttribute(node, 'axis', 0)
    const outputs = sizes.map((_, i) => elementOf(node.outputs[0], i))
    if (outputs.some(name => types.has(name))) return
    const inputs = [node.inputs[0], e.ints(sizes)]
    if (intAttribute(node, 'keepdims', 1) !== 0 || types.get(node.inputs[1] ?? '')?.shape.length === 1) {
      Object.assign(node, { op: 'Split', inputs, outputs, attributes: { axis } })
      return
    }
    const pieces = e.ops('Split', inputs, { axis }, sizes.length)
    const [first, ...others] = pieces.map((piece, i) => ({ inputs: [piece, e.ints([axis])], output: outputs[i] }))
    for (const { inputs, output } of others) e.op('Squeeze', inputs, {}, output)
    Object.assign(node, { op: 'Squeeze', inputs: first.inputs, outputs: [first.output], attributes: {} })
  } else if (node.op === 'SequenceAt') {
    const element = elementOf(node.inputs[0], types.get(node.inputs[1])?.content?.[0])
    if (types.has(element)) Object.assign(node, { op: 'Identity', inputs: [element] })
  }
}

const elementOf = (sequence: string, position: unknown) => `${sequence}/${position}`

function sizesOf({ graph }: Emitter, node: GraphNode): number[] | undefined {
  const shape = graph.types.get(node.inputs[0])?.shape
  const split = graph.types.get(node.inputs[1] ?? '')
  const given = (node.inputs[1] ?? '') === '' ? [1] : split?.content
  if (shape === undefined || given === undefined || given.length > MAX_PIECES || !given.every(n => typeof n === 'number')) return undefined
  if (split?.shape.length === 1) return given as number[]
  const axis = intAttribute(node, 'axis', 0)
  const length = shape[axis < 0 ? axis + shape.length : axis]
  const [size] = given as number[]
  if (typeof length !== 'number' || !(size > 0) || length / size > MAX_PIECES) return undefined
  return Array.from({ length: Math.ceil(length / size) }, (_, i) => Math.min(size, length - i * size))
}
