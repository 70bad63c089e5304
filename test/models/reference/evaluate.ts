/**
 * A float64 reference evaluator of graphs, for tests. Every operator is a direct implementation of the ONNX specification and shares no
 * code with the code under test.
 */
import type { Graph, GraphNode } from '../../../models/graph/types.ts'
import { elementwise } from './elementwise.ts'
import { linear } from './linear.ts'
import { movement } from './movement.ts'
import type { Call, Operator } from './node.ts'
import { normalization } from './normalization.ts'
import { recurrent } from './recurrent.ts'
import { reduction } from './reduction.ts'
import { resizing } from './resize.ts'
import { fromTensor, integer, type Ref, ref } from './tensor.ts'
import { windows } from './windows.ts'

const operators = new Map<string, Operator>(
  Object.entries({ ...elementwise, ...linear, ...movement, ...reduction, ...windows, ...normalization, ...recurrent, ...resizing })
)

function call(node: GraphNode, x: (Ref | undefined)[], graph: Graph): Call {
  const a = node.attributes as Record<string, any>
  return {
    node,
    x,
    int: (name, fallback) => a[name] ?? fallback,
    ints: (name, fallback) => a[name] ?? fallback,
    float: (name, fallback) => Math.fround(a[name]?.float ?? fallback),
    text: (name, fallback) => a[name] ?? fallback,
    isInteger: i => integer.has(graph.types.get(node.inputs[i])!.type)
  }
}

/** All values of `graph` for the given inputs and parameters. */
export function evaluate(graph: Graph, feeds: ReadonlyMap<string, Ref>): Map<string, Ref> {
  const values = new Map(feeds)
  for (const [name, tensor] of graph.constants) values.set(name, fromTensor(tensor))
  return run(graph, graph.nodes, values)
}

/**
 * Computes central finite differences of the scalar `output` with respect to the elements of `source`. Only the nodes between the two are
 * evaluated again.
 *
 * @param values - all values of `graph`, as returned by {@link evaluate}
 */
export function slopes(
  graph: Graph,
  values: ReadonlyMap<string, Ref>,
  output: string,
  source: string,
  step: number
): (at: number) => number {
  const moving = reached(graph.nodes, source, 'inputs', 'outputs')
  const nodes = reached(moving.reverse(), output, 'outputs', 'inputs').reverse()
  const { shape, data } = values.get(source)!
  const scratch = new Map(values)
  const moved = (at: number, by: number) =>
    run(graph, nodes, scratch.set(source, ref(shape, data.with(at, data[at] + by)))).get(output)!.data[0]
  return at => (moved(at, step) - moved(at, -step)) / (2 * step)
}

function reached(nodes: GraphNode[], start: string, from: 'inputs' | 'outputs', to: 'inputs' | 'outputs'): GraphNode[] {
  const names = new Set([start])
  return nodes.filter(node => {
    if (!node[from].some(name => names.has(name))) return false
    for (const name of node[to]) names.add(name)
    return true
  })
}

function run(graph: Graph, nodes: GraphNode[], values: Map<string, Ref>): Map<string, Ref> {
  for (const node of nodes) {
    const operator = operators.get(node.op)
    if (operator === undefined) throw new Error(`the reference does not know ${node.op}`)
    const inputs = node.inputs.map(name => {
      if (name === '') return undefined
      const value = values.get(name)
      if (value === undefined) throw new Error(`nothing assigns '${name}'`)
      return value
    })
    const outputs = operator(call(node, inputs, graph))
    node.outputs.forEach((name, i) => {
      if (name === '') return
      const expected = graph.types.get(name)?.shape
      const { shape } = outputs[i]
      if (
        expected !== undefined &&
        (expected.length !== shape.length || expected.some((d, k) => typeof d === 'number' && d !== shape[k]))
      ) {
        throw new Error(`${node.op} ${node.name}: inferred [${expected}] and is [${shape}]`)
      }
      values.set(name, outputs[i])
    })
  }
  return values
}
