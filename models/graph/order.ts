import type { Graph, GraphNode } from './types.ts'

/**
 * Moves the nodes whose results no other node reads to the end of the graph, with the first graph output last. ONNX Runtime visits such
 * nodes from last to first, and runs the missing dependencies of each just before it. The outputs are therefore produced in order, each
 * gradient is available as early as possible, and its inputs can be freed. In the original node order, all weight gradients would be
 * delayed until the end.
 */
export function orderOutputs(graph: Graph): void {
  const read = new Set(graph.nodes.flatMap(n => n.inputs))
  const place = new Map(graph.outputs.map((output, i) => [output, i]))
  const rank = (node: GraphNode) => Math.min(...node.outputs.map(o => place.get(o) ?? Number.POSITIVE_INFINITY))
  const last = (node: GraphNode) => node.outputs.every(o => !read.has(o))
  const ends = graph.nodes.filter(last).sort((a, b) => rank(b) - rank(a))
  graph.nodes = [...graph.nodes.filter(n => !last(n)), ...ends]
}
