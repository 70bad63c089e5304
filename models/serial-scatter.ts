import { stringAttribute } from './graph/attributes.ts'
import { Emitter } from './graph/emitter.ts'
import type { Graph, GraphNode } from './graph/types.ts'

/**
 * Rewrites a graph in place so that it is correct with several CPU threads. ONNX Runtime divides the indices of a ScatterND among its
 * threads, so a reduction loses updates where an index repeats, as it does in the gradient of an embedding. ScatterElements is slower, but
 * has no such race and applies the updates in the same order as one thread.
 */
export function avoidRacingScatters(graph: Graph): void {
  const nodes = graph.nodes
  graph.nodes = []
  const e = new Emitter(graph, 's/')
  for (const node of nodes) {
    const races = node.domain === '' && node.op === 'ScatterND' && stringAttribute(node, 'reduction', 'none') !== 'none'
    if (races) emitAsElements(e, node)
    else graph.nodes.push(node)
  }
}

/** Views the data as a matrix whose rows are what one index addresses. */
function emitAsElements(e: Emitter, { inputs: [data, indices, updates], outputs: [output], attributes }: GraphNode): void {
  const indexShape = e.shape(indices)
  const depth = indexShape.at(-1) as number
  const sizes = e.op('Shape', [data], { end: depth })
  const given = e.op('Reshape', [indices, e.ints([-1, depth])])
  const positions = e.op('Where', [e.op('Less', [given, e.int(0)]), e.op('Add', [given, sizes]), given])
  const column = (axis: number) => e.op('Gather', [positions, e.ints([axis])], { axis: 1 })
  let rows = column(0)
  for (let axis = 1; axis < depth; axis++) rows = e.op('Add', [e.op('Mul', [rows, e.op('Gather', [sizes, e.int(axis)])]), column(axis)])
  const values = e.op('Flatten', [updates], { axis: indexShape.length - 1 })
  const everywhere = e.op('Expand', [rows, e.op('Shape', [values])])
  const scattered = e.op('ScatterElements', [e.op('Flatten', [data], { axis: depth }), everywhere, values], attributes)
  const type = e.type(output)
  e.op('Reshape', [scattered, e.op('Shape', [data])], {}, output)
  // The reshapes have lost the names of the dimensions.
  e.graph.types.set(output, type)
}
