import { InvalidParametersError } from '../../common/index.ts'
import { describe } from '../graph/attributes.ts'
import type { Graph, GraphNode } from '../graph/types.ts'
import { dropPaths } from './drop-path.ts'

/**
 * Converts a file's nodes, in place, to the form that is used for evaluation and export. It removes the training modes of batch
 * normalization and dropout along with their training-only outputs, and makes nodes read weights under their original names. Lowering
 * restores the training behaviour later.
 *
 * @param graph - the graph, with its initializers as constants
 * @param nodes - the nodes in topological order
 * @param outputs - the names of the model's outputs
 */
export function inferenceForm(graph: Graph, nodes: GraphNode[], outputs: ReadonlySet<string>): GraphNode[] {
  const alias = new Map<string, string>()
  const kept = dropPaths(graph, nodes, outputs).filter(node => {
    node.inputs = node.inputs.map(name => alias.get(name) ?? name)
    // Exporters use Identity nodes to share initializers that have equal values.
    const renames = node.op === 'Identity' && node.domain === '' && graph.constants.has(node.inputs[0]) && !outputs.has(node.outputs[0])
    if (renames) alias.set(node.outputs[0], node.inputs[0])
    return !renames
  })
  const read = new Set(outputs)
  for (const node of kept) for (const input of node.inputs) read.add(input)
  for (const node of kept) {
    if (node.domain !== '') continue
    if (node.op === 'BatchNormalization') {
      if (node.outputs.slice(1).some(name => read.has(name))) {
        throw new InvalidParametersError(
          `node ${describe(node)}: other nodes cannot read its updated statistics, because they are stored as model state`
        )
      }
      node.outputs = node.outputs.slice(0, 1)
      delete node.attributes['training_mode']
    } else if (node.op === 'Dropout') {
      if (!read.has(node.outputs[1] ?? '')) node.outputs = node.outputs.slice(0, 1)
      node.inputs = node.inputs.slice(0, 2)
    }
  }
  return kept
}
