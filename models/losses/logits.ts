import { intAttribute, intsAttribute } from '../graph/attributes.ts'
import { product } from '../graph/dims.ts'
import { Emitter } from '../graph/emitter.ts'
import { copyGraph, type Dim, type Graph, type GraphNode } from '../graph/types.ts'
import type { LossName } from './index.ts'
import { classAxis } from './softmax-cross-entropy.ts'
import type { LossDefinition } from './types.ts'

/** The activation that each loss applies internally. */
const activations: Partial<Record<LossName, string>> = { 'softmax-ce': 'Softmax', 'soft-ce': 'Softmax', bce: 'Sigmoid' }

/** Operators that keep all elements and at most rearrange them. */
const layoutOps = new Set(['Identity', 'Squeeze', 'Unsqueeze', 'Reshape', 'Flatten', 'Transpose'])

/**
 * Removes a final activation that the loss applies itself. Inference models often end in a softmax or sigmoid, which must not be applied
 * twice. Layout operators that follow the activation are applied to the logits instead.
 */
export function withLogits(original: Graph, loss: LossName | LossDefinition): Graph {
  const activation = typeof loss === 'string' ? activations[loss] : undefined
  if (activation === undefined) return original
  const graph = copyGraph(original)
  const e = new Emitter(graph, 'logits/')
  const producers = new Map(graph.nodes.map(node => [node.outputs[0], node]))
  const shapeOf = (name: string) => graph.types.get(name)!.shape
  const logitsOf = (scores: string): string => {
    const moves: GraphNode[] = []
    let last = producers.get(scores)
    while (last?.domain === '' && layoutOps.has(last.op)) {
      moves.push(last)
      last = producers.get(last.inputs[0])
    }
    if (last?.op !== activation || last.domain !== '') return scores
    if (activation === 'Softmax') {
      const shape = shapeOf(last.outputs[0])
      const axis = intAttribute(last, 'axis', -1)
      let classes: number | undefined = classAxis(shapeOf(scores), scores)
      for (const move of moves) classes = classes === undefined ? undefined : axisBefore(move, classes, shapeOf)
      if (classes !== (axis < 0 ? axis + shape.length : axis)) return scores
    }
    return moves.reduceRight((x, { op, inputs, attributes }) => e.op(op, [x, ...inputs.slice(1)], attributes), last.inputs[0])
  }
  graph.outputs = graph.outputs.map(logitsOf)
  graph.auxiliary = new Map([...graph.auxiliary].map(([name, w]) => [logitsOf(name), w]))
  return graph
}

/** Returns the input axis that corresponds exactly to `axis` of the node's output, or undefined if that axis was split or merged. */
function axisBefore(node: GraphNode, axis: number, shapeOf: (name: string) => Dim[]): number | undefined {
  const [from, to] = [shapeOf(node.inputs[0]), shapeOf(node.outputs[0])]
  if (node.op === 'Transpose') return intsAttribute(node, 'perm')?.[axis] ?? to.length - 1 - axis
  const lead = product(to.slice(0, axis))
  const at = from.findIndex((d, i) => d === to[axis] && product(from.slice(0, i)) === lead)
  return at < 0 ? undefined : at
}
