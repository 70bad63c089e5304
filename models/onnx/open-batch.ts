/**
 * Makes a model that was exported for one batch size accept any.
 *
 * An exporter writes the size of its example into constants, above all into the target shapes of Reshape. Which of those numbers mean the
 * batch cannot be read off: with a batch of 1, [5, 2, 4] may stand for [5N, 2, 4], [5, 2N, 4] or [5, 2, 4N]. So this file searches. It
 * infers all shapes again for a batch whose size is a large prime, which marks the dimension that holds the batch in every value. Wherever
 * a node no longer fits, it tries the edits that could repair it, and it returns to an earlier choice if a later node mixes samples or
 * loses the batch.
 *
 * Fitting shapes do not prove that the result is right, for example if a constant differs between the samples of the example. Callers
 * compare the outputs of both graphs before they train.
 */
import { GradmeshError } from '../../common/index.ts'
import { describe, intAttribute, stringAttribute } from '../graph/attributes.ts'
import { isStatic } from '../graph/dims.ts'
import { Emitter } from '../graph/emitter.ts'
import { RESHAPES } from '../graph/nodes.ts'
import { prune } from '../graph/prune.ts'
import { sizeOf } from '../graph/tensors.ts'
import { copyGraph, type Dim, type Graph, type GraphNode } from '../graph/types.ts'
import { isKnownOperator } from '../shapes/index.ts'

/** The batch size of the search. No other dimension of a real model is a multiple of this prime. */
const PROBE = 104_729
/** The search gives up after this many attempts in addition to those that a graph needs without backtracking. */
const MAX_RETRIES = 20_000

/** Operators that read a batch and may return something without one. */
const SUMMARIES = new Set(['Shape', 'Size', 'SoftmaxCrossEntropyLoss', 'NegativeLogLikelihoodLoss'])
/** Operators that keep the shape but combine the elements along their `axis`, which is the last one by default. */
const ALONG_AXIS = new Set(['Softmax', 'LogSoftmax', 'Hardmax', 'LayerNormalization', 'LpNormalization'])

/** Where a value holds the batch: index i of dimension `axis` belongs to sample ⌊i / inner⌋ mod N. */
interface Position {
  axis: number
  /** The size of that dimension divided by the batch size. */
  perSample: number
  inner: number
}

/** Returns the replacement for a node, after emitting any helper nodes. It must work for any batch size of the emitter's graph. */
type Edit = (e: Emitter) => GraphNode

/** The opened graph, or the reason why there is none and the operator of the node that it names. */
export type Opening = { graph: Graph } | { obstacle: string; obstacleOperator: string }

/** Whether a graph with a symbolic batch really accepts any batch size. It is assumed to if its inputs have other symbolic sizes. */
export function acceptsAnyBatch(graph: Graph, size: number): boolean {
  if (!graph.inputs.every(name => isStatic(graph.types.get(name)!.shape.slice(1)))) return true
  const search = new Search(graph, size)
  return graph.nodes.every(node => search.attempt(node, () => node))
}

/** @param fixed - a graph in which the first dimension of the first input is a number */
export function openBatch(fixed: Graph): Opening {
  const { nodes } = fixed
  const size = fixed.types.get(fixed.inputs[0])!.shape[0] as number
  const search = new Search(fixed, size)
  // The edits that remain to be tried for each node up to the current one. The first is the one in effect.
  const choices: Edit[][] = []
  let furthest = 0
  let attempts = MAX_RETRIES + 4 * nodes.length
  for (let at = 0; at < nodes.length;) {
    furthest = Math.max(furthest, at)
    choices[at] ??= search.editsOf(nodes[at])
    if (search.attempt(nodes[at], choices[at][0])) {
      at++
      continue
    }
    while (at >= 0 && choices[at].length === 1) at--
    if (at < 0 || attempts-- === 0) {
      const node = nodes[furthest]
      return { obstacle: `node ${describe(node)} works only for a batch of ${size}`, obstacleOperator: node.op }
    }
    choices.length = at + 1
    choices[at].shift()
  }
  const graph = withBatch(fixed, 'N')
  for (const [i, node] of nodes.entries()) apply(graph, fixed, node, choices[i][0])
  prune(graph)
  for (const name of fixed.frozen ?? []) graph.constants.set(name, fixed.constants.get(name)!)
  return { graph }
}

/** Returns a copy of the graph with another batch size and no nodes. */
function withBatch(source: Graph, batch: Dim): Graph {
  const graph = { ...copyGraph(source), nodes: [] }
  const [leading] = source.types.get(source.inputs[0])!.shape
  for (const name of graph.inputs) {
    const type = graph.types.get(name)!
    if (type.shape[0] === leading) graph.types.set(name, { ...type, shape: [batch, ...type.shape.slice(1)] })
  }
  return graph
}

/** Appends the edited node to `graph`, and infers its types. */
function apply(graph: Graph, source: Graph, node: GraphNode, edit: Edit): GraphNode {
  const e = new Emitter(graph, `${node.outputs.find(name => name !== '')}/batch/`)
  const edited = edit(e)
  if (isKnownOperator(edited)) e.push(edited)
  else {
    // The file declares the types of an unknown operator's results. They keep the batch if they have it in front.
    graph.nodes.push(edited)
    const [before, now] = [source, graph].map(({ types }) => types.get(node.inputs[0])?.shape[0])
    for (const name of node.outputs.filter(name => name !== '')) {
      const type = source.types.get(name)!
      graph.types.set(name, now !== undefined && type.shape[0] === before ? { ...type, shape: [now, ...type.shape.slice(1)] } : type)
    }
  }
  return edited
}

const batchAxesOf = (shape: readonly Dim[]): number[] =>
  shape.flatMap((size, axis) => (typeof size === 'number' && size > 0 && size % PROBE === 0 ? [axis] : []))

class Search {
  readonly #source: Graph
  /** The batch size at export. */
  readonly #size: number
  /** The graph so far, for a batch of {@link PROBE} samples. Only its types are used. */
  readonly #probe: Graph
  readonly #positions = new Map<string, Position>()

  constructor(source: Graph, size: number) {
    this.#source = source
    this.#size = size
    this.#probe = withBatch(source, PROBE)
    for (const name of source.inputs) if (this.#shape(name)[0] === PROBE) this.#positions.set(name, { axis: 0, perSample: 1, inner: 1 })
  }

  #shape(name: string): Dim[] {
    return this.#probe.types.get(name)?.shape ?? []
  }

  /** Applies an edit to a node, and returns whether its results still keep the samples apart. */
  attempt(original: GraphNode, edit: Edit): boolean {
    let node: GraphNode
    try {
      node = apply(this.#probe, this.#source, original, edit)
    } catch (error) {
      if (error instanceof GradmeshError) return false
      throw error
    }
    const from = original.inputs.flatMap(name => this.#positions.get(name) ?? [])
    // Inference does not check that the target of an Expand fits.
    if (node.op === 'Expand' && !this.#expands(node)) return false
    if (ALONG_AXIS.has(node.op) && batchAxesOf([this.#shape(node.inputs[0]).at(intAttribute(node, 'axis', -1)) ?? 1]).length > 0)
      return false
    return node.outputs.every((name, i) => {
      this.#positions.delete(name)
      if (name === '') return true
      const shape = this.#shape(name)
      const [axis, second] = batchAxesOf(shape)
      if (axis === undefined) return from.length === 0 || SUMMARIES.has(node.op) || this.#isTotal(node, shape) || i > 0
      const perSample = (shape[axis] as number) / PROBE
      const inner = RESHAPES.has(node.op) ? this.#innerAfterReshape(node.inputs[0], shape, axis) : innerOf(from, perSample)
      if (second !== undefined || !Number.isInteger(perSample / inner) || !Number.isInteger(inner) || perSample % PROBE === 0) return false
      this.#positions.set(name, { axis, perSample, inner })
      return this.#matchesSource(name, axis, perSample) && (name !== this.#source.outputs[0] || axis === 0)
    })
  }

  /** Whether a node reduces a whole batch to one number, as a loss does. */
  #isTotal(node: GraphNode, shape: Dim[]): boolean {
    return node.op.startsWith('Reduce') && shape.every(size => size === 1)
  }

  #expands({ inputs: [x, target] }: GraphNode): boolean {
    const wanted = this.#probe.types.get(target)?.content ?? []
    return this.#shape(x).every((size, axis, shape) => size === 1 || [1, size].includes(wanted.at(axis - shape.length) ?? 1))
  }

  /** Whether a value has the shape that it had at export, apart from the batch. */
  #matchesSource(name: string, axis: number, perSample: number): boolean {
    const [before, now] = [this.#source.types.get(name)!.shape, this.#shape(name)]
    const expected = (i: number) => (i === axis ? perSample * this.#size : now[i])
    return before.length === now.length && before.every((size, i) => typeof size === 'string' || size === expected(i))
  }

  #innerAfterReshape(x: string, shape: Dim[], axis: number): number {
    const from = this.#positions.get(x)
    if (from === undefined) return 1
    return (from.inner * sizeOf(this.#shape(x).slice(from.axis + 1) as number[])) / sizeOf(shape.slice(axis + 1) as number[])
  }

  /** Lists the forms in which a node might accept any batch size, with the most likely one first. */
  editsOf(node: GraphNode): Edit[] {
    const keep: Edit = () => node
    const first = this.#positions.get(node.inputs[0])
    if (node.domain !== '' || !node.inputs.some(name => this.#positions.has(name))) return [keep]
    const withInput = (i: number, values: Dim[] | undefined, attributes = node.attributes): Edit[] =>
      values === undefined || !isStatic(values)
        ? [keep]
        : [keep, e => ({ ...node, attributes, inputs: node.inputs.map((name, k) => (k === i ? e.ints(values) : name)) })]
    const content = (i: number) => this.#source.types.get(node.inputs[i])?.content
    if (first !== undefined && RESHAPES.has(node.op)) return this.#reshapes(node, first)
    if (first !== undefined && node.op === 'Expand') {
      const fromEnd = this.#shape(node.inputs[0]).length - first.axis
      const target = content(1)?.map((size, i, all) => (all.length - i === fromEnd ? 1 : size))
      return withInput(1, target)
    }
    if (first !== undefined && node.op === 'Slice') {
      const rank = this.#shape(node.inputs[0]).length
      const isBatch = (k: number) => (Number(content(3)?.[k] ?? k) + rank) % rank === first.axis
      const ends = content(2)?.map((end, k) => (isBatch(k) && Number(end) >= first.perSample * this.#size ? Number.MAX_SAFE_INTEGER : end))
      return withInput(2, ends)
    }
    if (first?.axis === 0 && node.op === 'Resize' && node.attributes['axes'] === undefined) {
      const axes = [...this.#shape(node.inputs[0]).keys()].slice(1)
      const cropped = stringAttribute(node, 'coordinate_transformation_mode', '') === 'tf_crop_and_resize'
      return withInput(3, cropped ? undefined : content(3)?.slice(1), { ...node.attributes, axes })
    }
    return this.#repeats(node)
  }

  /** The batch can go into every dimension whose range of strides contains the stride between two samples. */
  #reshapes(node: GraphNode, from: Position): Edit[] {
    const target = this.#source.types.get(node.outputs[0])!.shape
    const rest = this.#shape(node.inputs[0]).slice(from.axis + 1)
    if (!isStatic(target) || !isStatic(rest)) return [() => node]
    const stride = from.inner * sizeOf(rest)
    const candidates = [...target.keys()].flatMap(axis => {
      const inner = stride / sizeOf(target.slice(axis + 1))
      if (!Number.isInteger(inner) || target[axis] % (inner * this.#size) !== 0) return []
      // Models give the batch a dimension of its own or put it in front of the heads, but rarely merge it with the features.
      return [{ axis, rank: target[axis] === this.#size ? 0 : axis === target.length - 1 ? 3 : inner === target[axis] ? 1 : 2 }]
    })
    const edits = candidates
      .sort((a, b) => a.rank - b.rank)
      .map(({ axis }): Edit => {
        const shape = target.map((size, i) => (i === axis ? -1 : size))
        return e => ({ ...node, op: 'Reshape', inputs: [node.inputs[0], e.ints(shape)], attributes: {} })
      })
    // If the node fits as it is, it equals one of the edits. That one is dropped, because trying both would double the search.
    if (!this.attempt(node, () => node)) return edits.length > 0 ? edits : [() => node]
    const kept = this.#positions.get(node.outputs[0])?.axis
    return [() => node, ...edits.filter((_, i) => candidates[i].axis !== kept)]
  }

  /** Repeats the inputs that do not depend on the data but were expanded to the batch, such as a class token, a mask or a first state. */
  #repeats(node: GraphNode): Edit[] {
    const partner = node.inputs.find(name => this.#positions.has(name))!
    const position = this.#positions.get(partner)!
    const recurrent = ['LSTM', 'GRU', 'RNN'].includes(node.op)
    const axisOf = (name: string, i: number): number | undefined => {
      const shape = this.#shape(name)
      const axis = recurrent ? (i >= 5 ? 1 : -1) : position.axis + shape.length - this.#shape(partner).length
      return !this.#positions.has(name) && isStatic(shape) && shape[axis] === position.perSample * this.#size ? axis : undefined
    }
    const axes = node.inputs.map(axisOf)
    // An edit that is not needed would only lengthen the search.
    if (axes.every(axis => axis === undefined) || (!recurrent && this.attempt(node, () => node))) return [() => node]
    const repeat = (e: Emitter, name: string, axis: number): string => {
      const shape = e.shape(name) as number[]
      const apart = [sizeOf(shape.slice(0, axis)) * (position.perSample / position.inner), this.#size, -1]
      const one = e.op('Slice', [e.op('Reshape', [name, e.ints(apart)]), e.ints([0]), e.ints([1]), e.ints([1])])
      const batch = e.op('Shape', [e.graph.inputs[0]], { end: 1 })
      const all = e.op('Expand', [one, e.op('Concat', [e.ints([1]), batch, e.ints([1])], { axis: 0 })])
      return e.op('Reshape', [all, e.ints(shape.map((size, i) => (i === axis ? -1 : size)))])
    }
    return [e => ({ ...node, inputs: node.inputs.map((name, i) => (axes[i] === undefined ? name : repeat(e, name, axes[i]))) })]
  }
}

/** Returns the `inner` of a result from those of the node's inputs, or NaN if they order their samples differently. */
function innerOf(inputs: Position[], perSample: number): number {
  const [inner = 1, other] = new Set(inputs.filter(input => input.perSample === perSample).map(input => input.inner))
  return other === undefined ? inner : Number.NaN
}
