import type { Graph, GraphNode } from '../../graph/types.ts'
import { hasDefaultActivations } from '../../lowering/recurrent.ts'
import type { Layer } from '../schema.ts'
import type { Composite, Lookup } from './lookup.ts'

/**
 * Recognizes LSTM and GRU layers as exporters write them. The input is time-major, the initial states are zeros, and various operators
 * convert the result back to batch-major order or select the last time step.
 */

/**
 * The axes of a value: L is the length, W the direction, N the batch and H the hidden size. WH is the directions' results, concatenated.
 */
type Axis = 'L' | 'W' | 'N' | 'H' | 'WH'

interface Walk {
  axes: Axis[]
  /** Whether only the last time step is left. */
  last: boolean
}

/** Operators that map a tensor of zeros to a tensor of zeros. */
const zeroPreserving = new Set(['Identity', 'Slice', 'Gather', 'Squeeze', 'Unsqueeze', 'Expand', 'Reshape', 'Transpose', 'Tile', 'Cast'])

function isZero(name: string, g: Lookup, settings: string[]): boolean {
  let from = name
  let producer = g.producer(from)
  while (producer?.domain === '' && zeroPreserving.has(producer.op)) {
    from = producer.inputs[0]
    producer = g.producer(from)
  }
  const tensor = g.tensor(from)
  if (tensor !== undefined) {
    if (g.graph.parameters.has(from)) settings.push(from)
    return tensor.data.every((x: number | bigint) => Number(x) === 0)
  }
  const value = producer?.attributes['value']
  const filled = typeof value === 'object' && 'tensor' in value ? Number(value.tensor.data[0]) : 0
  return from === '' || (producer?.domain === '' && producer.op === 'ConstantOfShape' && filled === 0)
}

/** Returns the nodes that read a value's elements. Shape nodes are ignored, because some exporters use them to compute a reshape. */
function readersOf(g: Lookup, value: string): GraphNode[] {
  return g.consumers(value).filter(node => node.op !== 'Shape')
}

/** Applies a node to the axes of a recurrent result. Returns undefined if the node does more than rearrange it or select the last step. */
function applyLayoutOp(node: GraphNode, { axes, last }: Walk, directions: number, forward: boolean, graph: Graph): Walk | undefined {
  if (node.domain !== '') return undefined
  const given = graph.types.get(node.inputs[1] ?? '')
  const without = (i: number) => axes.filter((_, k) => k !== i)
  const index = (axis: unknown) => (typeof axis === 'number' ? (axis + axes.length) % axes.length : Number.NaN)
  if (node.op === 'Identity') return { axes, last }
  if (node.op === 'Transpose') {
    const perm = node.attributes['perm']
    return Array.isArray(perm) ? { axes: perm.map(i => axes[Number(i)]), last } : undefined
  }
  if (node.op === 'Squeeze') {
    const at = given?.content?.length === 1 ? index(given.content[0]) : Number.NaN
    return axes[at] === 'W' && directions === 1 ? { axes: without(at), last } : undefined
  }
  if (node.op === 'Gather') {
    const at = index(node.attributes['axis'] ?? 0)
    const length = graph.types.get(node.inputs[0])!.shape[at]
    const picked = given?.shape.length === 0 ? given.content?.[0] : undefined
    if (picked === undefined) return undefined
    if (axes[at] === 'W' && directions === 1) return { axes: without(at), last }
    // At the last position, a reverse layer has seen only one step, so that is not its final state.
    return axes[at] === 'L' && forward && (picked === -1 || picked === Number(length) - 1) ? { axes: without(at), last: true } : undefined
  }
  const at = axes.indexOf('W')
  if (node.op !== 'Reshape' || at < 0) return undefined
  const joined: Axis[] = directions === 1 ? without(at) : axes[at + 1] === 'H' ? [...axes.slice(0, at), 'WH', ...axes.slice(at + 2)] : []
  const [from, to] = [node.inputs[0], node.outputs[0]].map(name => graph.types.get(name)!.shape)
  const sizes = joined.map(axis => (axis === 'WH' ? Number(from[at]) * Number(from[at + 1]) : from[axes.indexOf(axis)]))
  return joined.length > 0 && sizes.join() === to.join() ? { axes: joined, last } : undefined
}

const gates: Record<string, number> = { LSTM: 4, GRU: 3 }

/** Converts a recurrent node and the nodes around it to a layer. Returns undefined if a description cannot express it. */
export function readRecurrent(node: GraphNode, g: Lookup): { nodes: Set<GraphNode>; end: GraphNode; composite: Composite } | undefined {
  const { graph } = g
  const { hidden_size: size, direction = 'forward', ...rest } = node.attributes
  const [input, w, r, b = '', lengths = '', h = '', c = '', peepholes = ''] = node.inputs
  const states = node.op === 'LSTM' ? 2 : 1
  const { linear_before_reset: after, activations: _, ...other } = rest
  const plain = Object.values(other).every(value => value === 0 || (typeof value === 'object' && 'float' in value && value.float === 0))
  const settings: string[] = []
  if (typeof size !== 'number' || !plain || (node.op === 'GRU' && after !== 1) || !hasDefaultActivations(node, states)) return undefined
  if (lengths !== '' || peepholes !== '' || ![h, c].every(state => isZero(state, g, settings))) return undefined

  const nodes = new Set([node])
  const previous = g.producer(input)
  const between = previous?.op === 'Dropout' ? previous.inputs[0] : input
  const follows = g.timeFirst.has(between)
  const transposed =
    !follows && previous?.op === 'Transpose' && String(previous.attributes['perm']) === '1,0,2' && readersOf(g, input).length === 1
  if (transposed) nodes.add(previous)
  else if (!follows) return undefined
  const batch = graph.types.get(graph.inputs[0])!.shape[0]
  const [length, second, features] = graph.types.get(input)!.shape
  if (second !== batch || typeof length !== 'number' || typeof features !== 'number') return undefined

  const directions = direction === 'bidirectional' ? 2 : 1
  const used = node.outputs.flatMap((name, i) => (graph.outputs.includes(name) || readersOf(g, name).length > 0 ? [i] : []))
  if (used.length !== 1 || used[0] > 1) return undefined
  let value = node.outputs[used[0]]
  let walk: Walk | undefined = used[0] === 0 ? { axes: ['L', 'W', 'N', 'H'], last: false } : { axes: ['W', 'N', 'H'], last: true }
  let end: { node: GraphNode; last: boolean; inside: Set<GraphNode> } | undefined
  while (readersOf(g, value).length === 1 && !graph.outputs.includes(value)) {
    const [next] = readersOf(g, value)
    walk = applyLayoutOp(next, walk, directions, direction === 'forward', graph)
    if (walk === undefined) break
    nodes.add(next)
    value = next.outputs[0]
    const order = walk.axes.join('').replace('WH', 'H')
    const feedsRecurrentLayer = () => {
      const [reader] = readersOf(g, value)
      const readers = reader?.op === 'Dropout' ? readersOf(g, reader.outputs[0]) : readersOf(g, value)
      return readers.length > 0 && readers.every(n => Object.hasOwn(gates, n.op))
    }
    if (order === 'LNH' && feedsRecurrentLayer()) g.timeFirst.add(value)
    else if (order !== (walk.last ? 'NH' : 'NLH')) continue
    end = { node: next, last: walk.last, inside: new Set(nodes) }
    if (order === 'LNH') break
  }
  if (end === undefined) return undefined
  const shapes = { weight: [gates[node.op] * size, features], recurrence: [gates[node.op] * size, size], bias: [2 * gates[node.op] * size] }
  const tensors = { weight: w, recurrence: r, bias: b }
  const parameters = new Map<string, { tensor: string; shape: number[] }>()
  for (const [name, shape] of Object.entries(shapes)) {
    const tensor = tensors[name as keyof typeof tensors]
    if (name === 'bias' && tensor === '') continue
    if (!graph.parameters.has(tensor) && !graph.constants.has(tensor)) return undefined
    parameters.set(name, { tensor, shape: [directions, ...shape] })
  }
  const layer = {
    type: node.op.toLowerCase(),
    size,
    ...(direction === 'forward' ? {} : { direction }),
    ...(b === '' ? { bias: false } : {}),
    ...(end.last ? { last: true } : {})
  } as Layer
  return { nodes: end.inside, end: end.node, composite: { layer, x: transposed ? previous.inputs[0] : input, parameters, settings } }
}
