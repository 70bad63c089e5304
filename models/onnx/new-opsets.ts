/**
 * Expands the operators that opsets 23 to 26 introduced into operators of opset 22, which have gradient rules.
 *
 * @see the ONNX specification of each operator
 */
import { InvalidParametersError } from '../../common/index.ts'
import { describe, floatAttribute, has, intAttribute } from '../graph/attributes.ts'
import type { Emitter } from '../graph/emitter.ts'
import type { GraphNode } from '../graph/types.ts'

/** The longest axis of a CumProd, which becomes one multiplication per element. */
const MAX_FACTORS = 1024

/** Emits the nodes that compute an operator, and returns the name of each of its results. */
type Expansion = (e: Emitter, node: GraphNode) => string[]

function refuse(node: GraphNode, why: string): never {
  throw new InvalidParametersError(`operator ${describe(node)} ${why}; export the model for operator set 22 or older`)
}

function fixedSize(e: Emitter, node: GraphNode, name: string, axis: number): number {
  const size = e.shape(name).at(axis)
  return typeof size === 'number' ? size : refuse(node, `needs a fixed size for dimension ${axis} of '${name}'`)
}

const slice = (e: Emitter, x: string, axis: number, from: number, to: number, step = 1): string =>
  e.op('Slice', [x, e.ints([from]), e.ints([to]), e.ints([axis]), e.ints([step])])

const swish: Expansion = (e, node) => {
  const [x] = node.inputs
  const alpha = floatAttribute(node, 'alpha', 1)
  return [e.op('Mul', [x, e.op('Sigmoid', [alpha === 1 ? x : e.op('Mul', [x, e.scalarLike(x, alpha)])])])]
}

const rmsNormalization: Expansion = (e, node) => {
  const [x, scale] = node.inputs
  const axes = [...e.shape(x).keys()].slice(intAttribute(node, 'axis', -1))
  const meanSquare = e.op('ReduceMean', [e.op('Mul', [x, x]), e.ints(axes)])
  const root = e.op('Sqrt', [e.op('Add', [meanSquare, e.scalarLike(x, floatAttribute(node, 'epsilon', 1e-5))])])
  return [e.op('Mul', [e.castLike(e.op('Div', [x, root]), scale), scale])]
}

/** Turns [batch, positions, heads · size] into [batch, heads, positions, size]. A value that has that form already is returned as it is. */
function splitHeads(e: Emitter, node: GraphNode, x: string, attribute: string): string {
  if (e.shape(x).length === 4) return x
  const heads = intAttribute(node, attribute, 0)
  const size = fixedSize(e, node, x, 2) / heads
  if (!Number.isInteger(size)) refuse(node, `cannot divide '${x}' into ${heads} heads`)
  return e.op('Transpose', [e.op('Reshape', [x, e.ints([0, 0, heads, size])])], { perm: [0, 2, 1, 3] })
}

/** The inverse of {@link splitHeads} for the input `like`. */
function joinHeads(e: Emitter, node: GraphNode, x: string, like: string): string {
  if (e.shape(like).length === 4) return x
  const width = fixedSize(e, node, x, 1) * fixedSize(e, node, x, 3)
  return e.op('Reshape', [e.op('Transpose', [x], { perm: [0, 2, 1, 3] }), e.ints([0, 0, width])])
}

const rotaryEmbedding: Expansion = (e, node) => {
  const [input, cosCache, sinCache, positions = ''] = node.inputs
  const x = splitHeads(e, node, input, 'num_heads')
  const size = fixedSize(e, node, x, 3)
  const rotated = intAttribute(node, 'rotary_embedding_dim', 0) || size
  const [cos, sin] = [cosCache, sinCache].map(cache =>
    e.op('Unsqueeze', [positions === '' ? cache : e.op('Gather', [cache, positions]), e.ints([1])])
  )
  const interleaved = intAttribute(node, 'interleaved', 0) !== 0
  const a = interleaved ? slice(e, x, 3, 0, rotated, 2) : slice(e, x, 3, 0, rotated / 2)
  const b = interleaved ? slice(e, x, 3, 1, rotated, 2) : slice(e, x, 3, rotated / 2, rotated)
  let parts = [e.op('Sub', [e.op('Mul', [a, cos]), e.op('Mul', [b, sin])]), e.op('Add', [e.op('Mul', [a, sin]), e.op('Mul', [b, cos])])]
  if (interleaved) {
    const columns = parts.map(part => e.op('Unsqueeze', [part, e.ints([4])]))
    parts = [e.op('Reshape', [e.op('Concat', columns, { axis: 4 }), e.ints([0, 0, 0, rotated])])]
  }
  if (rotated < size) parts.push(slice(e, x, 3, rotated, size))
  return [joinHeads(e, node, e.op('Concat', parts, { axis: 3 }), input)]
}

const attention: Expansion = (e, node) => {
  const [query, key, value, mask = '', ...cache] = node.inputs
  if (cache.some(name => name !== '')) refuse(node, 'reads a key-value cache, which only generation needs')
  const q = splitHeads(e, node, query, 'q_num_heads')
  const present = [key, value].map(x => splitHeads(e, node, x, 'kv_num_heads'))
  // In grouped-query attention, several consecutive query heads share one key and value head.
  const [heads, groups] = [q, present[0]].map(x => fixedSize(e, node, x, 1))
  const shared = Array.from({ length: heads }, (_, head) => Math.floor((head * groups) / heads))
  const [k, v] = present.map(x => (groups === heads ? x : e.op('Gather', [x, e.ints(shared)], { axis: 1 })))
  const scale = has(node, 'scale') ? floatAttribute(node, 'scale', 1) : 1 / Math.sqrt(fixedSize(e, node, q, 3))
  const product = e.op('MatMul', [e.op('Mul', [q, e.scalarLike(q, scale)]), e.op('Transpose', [k], { perm: [0, 1, 3, 2] })])
  const cap = floatAttribute(node, 'softcap', 0)
  let scores = product
  if (cap > 0) scores = e.op('Mul', [e.op('Tanh', [e.op('Div', [scores, e.scalarLike(q, cap)])]), e.scalarLike(q, cap)])
  const hide = (visible: string) => e.op('Where', [visible, e.scalarLike(q, 0), e.scalarLike(q, Number.NEGATIVE_INFINITY)])
  if (intAttribute(node, 'is_causal', 0) !== 0) {
    const positions = (x: string) => e.op('Range', [e.int(0), e.op('Gather', [e.op('Shape', [x]), e.int(2)]), e.int(1)])
    scores = e.op('Add', [scores, hide(e.op('GreaterOrEqual', [e.op('Unsqueeze', [positions(q), e.ints([1])]), positions(k)]))])
  }
  if (mask !== '') scores = e.op('Add', [scores, e.type(mask).type === 'bool' ? hide(mask) : mask])
  // A query that may see no key at all gets zeros, as in PyTorch. Its softmax would be NaN, and so would every gradient.
  const sees = mask && e.op('Greater', [e.op('ReduceMax', [scores, e.ints([3])]), e.scalarLike(q, Number.NEGATIVE_INFINITY)])
  const ifSeeing = (x: string) => (sees === '' ? x : e.op('Where', [sees, x, e.scalarLike(q, 0)]))
  const weights = ifSeeing(e.op('Softmax', [ifSeeing(scores)], { axis: 3 }))
  const mode = intAttribute(node, 'qk_matmul_output_mode', 0)
  const inner = mode === 0 ? product : mode === 3 ? weights : scores
  if (node.outputs[3] && cap > 0 && inner === scores) refuse(node, `has a softcap and the output mode ${mode}`)
  return [joinHeads(e, node, e.op('MatMul', [weights, v]), query), ...present, inner]
}

const cumProd: Expansion = (e, node) => {
  const [x] = node.inputs
  const axis = e.known(node.inputs[1])?.[0]
  if (typeof axis !== 'number') refuse(node, 'needs a constant axis')
  const length = fixedSize(e, node, x, axis)
  if (length > MAX_FACTORS) refuse(node, `multiplies ${length} factors, but at most ${MAX_FACTORS} are supported`)
  const factors = Array.from({ length }, (_, i) => slice(e, x, axis, i, i + 1))
  const reverse = intAttribute(node, 'reverse', 0) !== 0
  if (reverse) factors.reverse()
  if (intAttribute(node, 'exclusive', 0) !== 0)
    factors.unshift(e.op('Expand', [e.scalarLike(x, 1), e.op('Shape', [factors.pop() as string])]))
  for (let i = 1; i < length; i++) factors[i] = e.op('Mul', [factors[i - 1], factors[i]])
  return [e.op('Concat', reverse ? factors.reverse() : factors, { axis })]
}

const expansions: Record<string, Expansion> = {
  Attention: attention,
  CumProd: cumProd,
  RMSNormalization: rmsNormalization,
  RotaryEmbedding: rotaryEmbedding,
  Swish: swish
}

/** The operators from opset 23 on that can be trained. */
export const expanded: readonly string[] = Object.keys(expansions)

/** The attributes that older operators gained from opset 23 on. They only concern 8-bit floats and the precision of quantization. */
const NEW_ATTRIBUTES: Record<string, string> = {
  Cast: 'round_mode',
  CastLike: 'round_mode',
  QuantizeLinear: 'precision',
  DequantizeLinear: 'output_dtype'
}

/**
 * Appends the equivalent of a node whose operator is newer than opset 22, and returns true. Any other node only loses the attributes that
 * opset 22 does not know.
 */
export function expandNewOperator(e: Emitter, node: GraphNode): boolean {
  if (node.op === 'TensorScatter') refuse(node, 'updates a key-value cache, which only generation needs')
  if (node.op === 'BitCast') refuse(node, 'has no equivalent that can be trained')
  if (Object.hasOwn(NEW_ATTRIBUTES, node.op)) delete node.attributes[NEW_ATTRIBUTES[node.op]]
  if (!Object.hasOwn(expansions, node.op)) return false
  const results = expansions[node.op](e, node)
  node.outputs.forEach((output, i) => {
    if (output !== '') e.op('Identity', [results[i]], {}, output)
  })
  return true
}
