/** Upgrades the operators that changed between opsets 9 and 13. Most changes turned an attribute into an input. */
import { MalformedError } from '../../common/index.ts'
import { describe, floatAttribute, has, intAttribute, intsAttribute, stringAttribute } from '../graph/attributes.ts'
import type { Emitter } from '../graph/emitter.ts'
import type { GraphNode } from '../graph/types.ts'

/** For each operator, the opset from which on these integer lists are inputs, in this order after the first input. */
const LISTS_AS_INPUTS: Record<string, [since: number, ...attributes: string[]]> = {
  Slice: [10, 'starts', 'ends', 'axes'],
  Pad: [11, 'pads'],
  Squeeze: [13, 'axes'],
  Unsqueeze: [13, 'axes'],
  ReduceSum: [13, 'axes'],
  Split: [13, 'split']
}

/** Rewrites a node of `opset` in place to its form in opset 13. Any helper nodes are appended to the emitter's graph. */
export function upgradeToOpset13(e: Emitter, node: GraphNode, opset: number): void {
  const take = (attribute: string, input: () => string) => {
    node.inputs.push(has(node, attribute) ? input() : '')
    delete node.attributes[attribute]
  }
  const takeFloat = (name: string) => take(name, () => e.castLike(e.scalar(floatAttribute(node, name, 0)), node.inputs[0]))
  const [since = 0, ...lists] = Object.hasOwn(LISTS_AS_INPUTS, node.op) ? LISTS_AS_INPUTS[node.op] : []
  if (opset < since) for (const name of lists) take(name, () => e.ints(intsAttribute(node, name)!))
  if (opset < 11 && node.op === 'Pad') takeFloat('value')
  if (opset < 11 && node.op === 'Clip') for (const bound of ['min', 'max']) takeFloat(bound)
  if (opset < 12 && node.op === 'Dropout') takeFloat('ratio')
  if (opset < 10 && node.op === 'TopK') take('k', () => e.ints([intAttribute(node, 'k', 1)]))
  if (node.op === 'Scatter') node.op = 'ScatterElements'
  if (node.op === 'Upsample' || node.op === 'Resize') upgradeResize(e, node, opset)
  if (['Softmax', 'LogSoftmax', 'Hardmax'].includes(node.op)) upgradeSoftmax(e, node)
  while (node.inputs.at(-1) === '') node.inputs.pop()
}

function upgradeResize(e: Emitter, node: GraphNode, opset: number): void {
  if (node.op === 'Upsample' || opset < 11) {
    const mode = stringAttribute(node, 'mode', 'nearest').replace('bilinear', 'linear')
    node.op = 'Resize'
    node.inputs = [node.inputs[0], '', node.inputs[1] ?? '']
    node.attributes = { mode, coordinate_transformation_mode: 'asymmetric', ...(mode === 'nearest' && { nearest_mode: 'floor' }) }
  }
  // Before opset 13, an empty tensor stood for an omitted input.
  else node.inputs = node.inputs.map((name, i) => (i > 0 && e.graph.types.get(name)?.shape[0] === 0 ? '' : name))
}

/** Before opset 13, these operators normalized over all dimensions from `axis` on, and `axis` defaulted to 1. */
function upgradeSoftmax(e: Emitter, node: GraphNode): void {
  const [x] = node.inputs
  const shape = e.shape(x)
  const given = intAttribute(node, 'axis', 1)
  const axis = given < 0 ? given + shape.length : given
  if (!(axis >= 0 && axis < shape.length))
    throw new MalformedError(`node ${describe(node)}: axis ${given} is out of range for a tensor of ${shape.length} dimensions`)
  node.attributes['axis'] = axis
  if (shape.slice(axis + 1).every(size => size === 1)) return
  const normalized = e.op(node.op, [e.op('Flatten', [x], { axis })], { axis: 1 })
  Object.assign(node, { op: 'Reshape', inputs: [normalized, e.op('Shape', [x])], attributes: {} })
}
