import { InvalidParametersError } from '../../common/index.ts'
import { describe, intAttribute } from '../graph/attributes.ts'
import type { Emitter } from '../graph/emitter.ts'
import type { GraphNode } from '../graph/types.ts'

/** The maximum number of pieces that one value may be split into. */
const MAX_PIECES = 1024

/**
 * Replaces the operators on sequences with operators on tensors, by keeping the names of each sequence's elements. PyTorch's exporters use
 * sequences for a split and for a list that a loop appends to. Lengths and positions must be known before the model runs.
 *
 * @see the ONNX specification of SplitToSequence, SequenceAt, SequenceInsert and ConcatFromSequence
 */
export class Sequences {
  readonly #e: Emitter
  readonly #elements = new Map<string, readonly string[]>()

  constructor(e: Emitter) {
    this.#e = e
  }

  /** Appends the equivalent of a node that makes or reads a known sequence. Returns false for any other node. */
  append(node: GraphNode): boolean {
    const made = this.#make(node)
    if (made !== undefined) {
      this.#elements.set(node.outputs[0], made)
      return true
    }
    const e = this.#e
    const elements = this.#elements.get(node.inputs[0])
    if (elements === undefined) return false
    if (node.op === 'SequenceAt') e.op('Identity', [elements.at(this.#position(node, 1)) ?? ''], {}, node.outputs[0])
    else if (node.op === 'SequenceLength') e.op('Identity', [e.int(elements.length)], {}, node.outputs[0])
    else if (node.op === 'ConcatFromSequence') {
      const axis = intAttribute(node, 'axis', 0)
      const stacked = intAttribute(node, 'new_axis', 0) !== 0
      const parts = elements.map(name => (stacked ? e.op('Unsqueeze', [name, e.ints([axis])]) : name))
      e.op('Concat', parts, { axis }, node.outputs[0])
    } else throw new InvalidParametersError(`operator ${describe(node)} is not supported on a sequence; use a tensor instead`)
    return true
  }

  #make(node: GraphNode): readonly string[] | undefined {
    if (node.op === 'SequenceEmpty' || node.op === 'SequenceConstruct') return node.inputs
    if (node.op === 'SplitToSequence') return split(this.#e, node)
    const elements = this.#elements.get(node.inputs[0])
    if (elements === undefined || node.op === 'Identity') return elements
    const changed = [...elements]
    if (node.op === 'SequenceInsert') changed.splice(this.#position(node, 2, elements.length), 0, node.inputs[1])
    else if (node.op === 'SequenceErase') changed.splice(this.#position(node, 1, -1), 1)
    else return undefined
    return changed
  }

  #position(node: GraphNode, input: number, fallback?: number): number {
    const position = (node.inputs[input] ?? '') === '' ? fallback : this.#e.known(node.inputs[input])?.[0]
    if (typeof position === 'number') return position
    throw new InvalidParametersError(`node ${describe(node)}: its position must be known before the model runs; make it a constant`)
  }
}

/**
 * If no size is given, each piece has one element and the split dimension may be removed. If the sizes are given as a list, ONNX Runtime
 * always keeps that dimension.
 */
function split(e: Emitter, node: GraphNode): string[] | undefined {
  const sizes = sizesOf(e, node)
  if (sizes === undefined) return undefined
  const axis = intAttribute(node, 'axis', 0)
  const pieces = e.ops('Split', [node.inputs[0], e.ints(sizes)], { axis }, sizes.length)
  if (intAttribute(node, 'keepdims', 1) !== 0 || e.graph.types.get(node.inputs[1] ?? '')?.shape.length === 1) return pieces
  return pieces.map(piece => e.op('Squeeze', [piece, e.ints([axis])]))
}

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
