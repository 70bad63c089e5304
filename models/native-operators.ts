/**
 * Replaces operators of a training graph with the addon's fused CPU operators, which have the domain `gradmesh`. Each does in one pass what
 * takes ONNX Runtime several passes or a change of layout. A node that none of them fits keeps its portable form and gradient rule.
 *
 * | Operator | Inputs | Outputs |
 * | --- | --- | --- |
 * | Conv | x, weights, bias? | y |
 * | ConvWeightGradient | g, x | dWeights |
 * | MaxPool | x | y, taps |
 * | MaxPoolGradient | g, taps | dx |
 * | BatchNorm | x, scale, bias | y, mean, variance |
 * | BatchNormGradient | g, x, scale, mean, variance | dx, dScale, dBias |
 * | LayerNorm | x, scale, bias? | y |
 * | LayerNormGradient | g, x, scale | dx, dScale, dBias |
 * | GatherGradient | g, table, indices | dTable |
 * | ReluGradient | g, y | dx |
 * | Gelu | x | y |
 * | GeluGradient | g, x | dx |
 * | Attention | q, k, v, mask? | y |
 * | AttentionGradient | g, q, k, v, mask? | dq, dk, dv |
 */
import { spread } from './gradients/convolution.ts'
import { sum } from './gradients/rule.ts'
import { float, floatAttribute, intAttribute, intsAttribute, stringAttribute } from './graph/attributes.ts'
import { isStatic, sameShape } from './graph/dims.ts'
import type { Emitter } from './graph/emitter.ts'
import { sizeOf } from './graph/tensors.ts'
import type { Attribute, DataType, Dim, GraphNode } from './graph/types.ts'
import { type Window, windowOf } from './graph/window.ts'
import { typeNumbers } from './onnx/constants.ts'

const DOMAIN = 'gradmesh'

/**
 * A convolution is fused only if its weights and one sample have at most this many floats each, because its kernels keep both in the
 * cache. Larger convolutions spend little of their time on changes of layout.
 */
const MAX_CONVOLUTION_FLOATS = 2 ** 18
/** Max pooling stores the position of a maximum in one byte, and keeps eight planes in the cache. */
const MAX_POOLING_WINDOW = 256
const MAX_POOLING_PLANE = 2 ** 18
/** Batch normalization is vectorized along a channel's pixels. */
const MIN_NORMALIZED_PIXELS = 16

type Attributes = Record<string, Attribute>
type Gradients = (g: string) => (string | undefined)[]

/** The graph that is being rewritten, and how its values are connected. */
class Fusion {
  readonly e: Emitter
  readonly #producers = new Map<string, GraphNode>()
  readonly #readers = new Map<string, number>()
  readonly #trained: Set<string>

  /** @param trained - the parameters whose gradients will be computed */
  constructor(e: Emitter, trained: Iterable<string>) {
    this.e = e
    this.#trained = new Set(trained)
    const { nodes, outputs, types } = e.graph
    for (const name of [...outputs, ...nodes.flatMap(node => node.inputs)]) this.#readers.set(name, (this.#readers.get(name) ?? 0) + 1)
    for (const node of nodes) {
      for (const output of node.outputs) {
        this.#producers.set(output, node)
        if (types.get(output)?.type.includes('float') && node.inputs.some(input => this.#trained.has(input))) this.#trained.add(output)
      }
    }
  }

  /** Whether a value depends on a trained parameter, so that its gradient is needed. */
  wants(name: string): boolean {
    return this.#trained.has(name)
  }

  /** Whether anything reads an output of the node other than the first. */
  readsOtherOutputs(node: GraphNode): boolean {
    return node.outputs.slice(1).some(name => name !== '' && this.#readers.has(name))
  }

  /** Returns the node that computes `name` if it is one of `ops` and can be absorbed by the only node that reads `name`. */
  absorbable(name: string, ...ops: string[]): GraphNode | undefined {
    return this.absorbableBy(1, name, ...ops)
  }

  /** The same for a value that is read `readers` times within the pattern that absorbs it. */
  absorbableBy(readers: number, name: string, ...ops: string[]): GraphNode | undefined {
    const node = this.#producers.get(name)
    const unshared = this.#readers.get(name) === readers && !this.e.shortcuts.has(name)
    return unshared && node?.domain === '' && ops.includes(node.op) ? node : undefined
  }

  /** Returns the value of a constant with one element. */
  number(name: string): number | undefined {
    const values = this.e.graph.constants.get(name)?.data ?? this.e.type(name).values
    return values?.length === 1 && !this.wants(name) ? Number(values[0]) : undefined
  }

  /** Turns a node into a fused operator. `gradients` returns the gradients of its first inputs, given that of its first output. */
  replace(node: GraphNode, op: string, inputs: string[], attributes: Attributes, gradients: Gradients): void {
    Object.assign(node, { op, domain: DOMAIN, inputs, attributes })
    this.e.shortcuts.set(node.outputs[0], { inputs, rule: gradients })
  }

  /** Appends a fused operator whose outputs have the given shapes. */
  emit(op: string, inputs: string[], attributes: Attributes, ...shapes: Dim[][]): string[] {
    const outputs = shapes.map(shape => this.declare(op, shape))
    this.e.graph.nodes.push({ op, domain: DOMAIN, name: outputs[0], inputs, outputs, attributes })
    return outputs
  }

  declare(base: string, shape: Dim[], type: DataType = 'float32'): string {
    const name = this.e.fresh(base)
    this.e.graph.types.set(name, { type, shape })
    return name
  }
}

function givenInputs(node: GraphNode): string[] {
  return node.inputs.filter(name => name !== '')
}

/** Returns the window of a node that slides an undilated kernel over images of a fixed size. */
function imageWindow({ e }: Fusion, node: GraphNode, kernel: number[]): (Window & { image: number[]; output: number[] }) | undefined {
  const image = e.shape(node.inputs[0]).slice(2)
  if (image.length !== 2 || kernel.length !== 2 || !isStatic(image)) return undefined
  const window = windowOf(node, image, kernel)
  if (window === undefined || window.dilations.some(dilation => dilation !== 1)) return undefined
  const output = window.output as number[]
  const paddingIsSmall = kernel.every((size, i) => window.padsBegin[i] < size && window.padsEnd[i] < size)
  return paddingIsSmall && [...image, ...output].every(size => size > 0) ? { ...window, image, output } : undefined
}

function fuseConvolution(f: Fusion, node: GraphNode): void {
  const { e } = f
  const [x, w, bias] = givenInputs(node)
  const weights = e.shape(w)
  if (!isStatic(weights) || intAttribute(node, 'group', 1) !== 1) return
  const [outputs, channels, ...kernel] = weights
  const window = imageWindow(f, node, kernel)
  // A 1×1 convolution already is one matrix product per sample, and fewer outputs would leave most lanes of a vector empty.
  if (window === undefined || sizeOf(kernel) === 1 || outputs < 8) return
  const { strides, padsBegin: pads, image, output } = window
  if (Math.max(sizeOf(weights), channels * sizeOf(image), outputs * sizeOf(output)) > MAX_CONVOLUTION_FLOATS) return
  const attributes = { kernel, strides, pads, output }
  const inputGradient = (g: string): string => {
    // It is a convolution with the flipped kernel, which is the faster form unless it would mostly multiply padding or empty lanes.
    const dense = strides.every(stride => stride === 1) && channels >= 8 && sizeOf(image) <= 1.5 * sizeOf(output)
    if (!dense) return spread(e, g, w, window, x, 1)
    const flipped = { kernel, strides, pads: kernel.map((size, i) => size - 1 - pads[i]), output: image, flipped: 1 }
    return f.emit('Conv', [g, w], flipped, e.shape(x))[0]
  }
  f.replace(node, 'Conv', givenInputs(node), attributes, g => {
    const dBias = bias !== undefined && f.wants(bias) ? sum(e, g, [0, 2, 3], false) : undefined
    const dWeights = f.wants(w) ? f.emit('ConvWeightGradient', [g, x], attributes, weights)[0] : undefined
    return [f.wants(x) ? inputGradient(g) : undefined, dWeights, dBias]
  })
}

function fuseMaxPool(f: Fusion, node: GraphNode): void {
  const [[x], [y]] = [node.inputs, node.outputs]
  const window = imageWindow(f, node, intsAttribute(node, 'kernel_shape', []))
  if (window === undefined || f.readsOtherOutputs(node) || !f.wants(x)) return
  const { kernel, strides, padsBegin: pads, image, output } = window
  if (sizeOf(kernel) > MAX_POOLING_WINDOW || sizeOf(image) > MAX_POOLING_PLANE) return
  const taps = f.declare('Taps', f.e.shape(y), 'uint8')
  const attributes = { kernel, strides, pads, output }
  node.outputs = [y, taps]
  f.replace(node, 'MaxPool', [x], attributes, g => f.emit('MaxPoolGradient', [g, taps], { ...attributes, image }, f.e.shape(x)))
}

/** Fuses the form that lowering gives to batch normalization with the batch's statistics, which its momentum of 0 makes it output. */
function fuseBatchNormalization(f: Fusion, node: GraphNode): void {
  const [[x, scale, bias], [, mean, variance]] = [node.inputs, node.outputs]
  if (intAttribute(node, 'training_mode', 0) === 0 || floatAttribute(node, 'momentum', 0.9) !== 0) return
  const shape = f.e.shape(x)
  const pixels = shape.slice(2)
  if (isStatic(pixels) && sizeOf(pixels) < MIN_NORMALIZED_PIXELS) return
  const attributes = { epsilon: float(floatAttribute(node, 'epsilon', 1e-5)) }
  f.replace(node, 'BatchNorm', [x, scale, bias], attributes, g =>
    f.emit('BatchNormGradient', [g, x, scale, mean, variance], attributes, shape, f.e.shape(scale), f.e.shape(bias))
  )
}

function fuseLayerNormalization(f: Fusion, node: GraphNode): void {
  const [x, ...vectors] = givenInputs(node)
  const shape = f.e.shape(x)
  const row = shape.slice(-1)
  if (!isLastAxis(node, shape) || f.readsOtherOutputs(node) || !vectors.every(name => sameShape(f.e.shape(name), row))) return
  const attributes = { epsilon: float(floatAttribute(node, 'epsilon', 1e-5)) }
  node.outputs = node.outputs.slice(0, 1)
  f.replace(node, 'LayerNorm', [x, ...vectors], attributes, g =>
    f.emit('LayerNormGradient', [g, x, vectors[0]], attributes, shape, row, row)
  )
}

function isLastAxis(node: GraphNode, shape: Dim[]): boolean {
  return [-1, shape.length - 1].includes(intAttribute(node, 'axis', -1))
}

/** Fuses the gradient of an embedding, which otherwise copies a table of zeros and is not safe with several threads. */
function fuseGather(f: Fusion, node: GraphNode): void {
  const { e } = f
  const [table, indices] = node.inputs
  if (intAttribute(node, 'axis', 0) !== 0) return
  const wide = () => (e.type(indices).type === 'int64' ? indices : e.op('Cast', [indices], { to: typeNumbers.int64 }))
  e.shortcuts.set(node.outputs[0], { inputs: [table], rule: g => f.emit('GatherGradient', [g, table, wide()], {}, e.shape(table)) })
}

/** The forward node stays, because ONNX Runtime runs it in place. */
function fuseRelu(f: Fusion, { inputs, outputs: [y] }: GraphNode): void {
  f.e.shortcuts.set(y, { inputs, rule: g => f.emit('ReluGradient', [g, y], {}, f.e.shape(y)) })
}

function replaceByGelu(f: Fusion, node: GraphNode, x: string, tanh: boolean): void {
  const attributes = { tanh: Number(tanh) }
  f.replace(node, 'Gelu', [x], attributes, g => f.emit('GeluGradient', [g, x], attributes, f.e.shape(x)))
}

function fuseGelu(f: Fusion, node: GraphNode): void {
  replaceByGelu(f, node, node.inputs[0], stringAttribute(node, 'approximate', 'none') === 'tanh')
}

/** A product of values and a number. */
interface Product {
  terms: string[]
  scale: number
}

/** Multiplies values, looking through the nodes that multiply, cube or divide by a number. */
function productOf(f: Fusion, ...names: string[]): Product {
  const factors = names.map((name): Product => {
    const number = f.number(name)
    if (number !== undefined) return { terms: [], scale: number }
    const { op, inputs: [a, b] = [] } = f.absorbable(name, 'Mul', 'Div', 'Pow') ?? {}
    if (op === 'Mul') return productOf(f, a, b)
    if (op === 'Pow' && f.number(b) === 3) return { terms: [a, a, a], scale: 1 }
    const divisor = op === 'Div' ? f.number(b) : undefined
    if (divisor === undefined) return { terms: [name], scale: 1 }
    const { terms, scale } = productOf(f, a)
    return { terms, scale: scale / divisor }
  })
  return { terms: factors.flatMap(({ terms }) => terms), scale: factors.reduce((all, { scale }) => all * scale, 1) }
}

/** Whether a product has `count` terms, and `scale` up to the rounding of float32 constants. */
function hasForm(product: Product, count: number, scale: number): boolean {
  return product.terms.length === count && Math.abs(product.scale / scale - 1) < 1e-6
}

/** Returns the other operand if `name` is a sum of which one operand passes `test`. */
function addedTo(f: Fusion, name: string, test: (operand: string) => boolean): string | undefined {
  const operands = f.absorbable(name, 'Add')?.inputs ?? []
  const at = operands.findIndex(test)
  return at < 0 ? undefined : operands[1 - at]
}

/**
 * Fuses the arithmetic that older operator sets and Hugging Face's GPT-2 have for GELU: x/2·(1 + erf(x/√2)), or
 * x/2·(1 + tanh(√(2/π)·(x + 0.044715·x³))).
 */
function fuseWrittenGelu(f: Fusion, node: GraphNode): void {
  const outer = productOf(f, ...node.inputs)
  if (!hasForm(outer, 2, 0.5)) return
  for (const [x, gate] of [outer.terms, outer.terms.toReversed()]) {
    const curve = f.absorbable(addedTo(f, gate, name => f.number(name) === 1) ?? '', 'Erf', 'Tanh')
    if (curve === undefined || !sameShape(f.e.shape(x), f.e.shape(node.outputs[0]))) continue
    const inner = productOf(f, curve.inputs[0])
    const tanh = curve.op === 'Tanh'
    if (!hasForm(inner, 1, tanh ? Math.sqrt(2 / Math.PI) : Math.SQRT1_2)) continue
    const cubic = tanh ? addedTo(f, inner.terms[0], name => name === x) : undefined
    const power = cubic === undefined ? inner : productOf(f, cubic)
    const fits = power.terms.every(name => name === x) && (!tanh || hasForm(power, 3, 0.044715))
    if (fits) replaceByGelu(f, node, x, tanh)
  }
}

/** Looks through multiplications and divisions by numbers. */
function unscaled(f: Fusion, name: string): { name: string; scale: number } {
  const { terms, scale } = productOf(f, name)
  return terms.length === 1 && sameShape(f.e.shape(terms[0]), f.e.shape(name)) ? { name: terms[0], scale } : { name, scale: 1 }
}

/** Returns the softmax behind attention weights. PyTorch's exports guard it with nodes that replace NaN by 0. */
function softmaxOf(f: Fusion, weights: string): { softmax: GraphNode | undefined; guarded: boolean } {
  const [condition, fill, value] = f.absorbable(weights, 'Where')?.inputs ?? []
  const guarded = value !== undefined && f.absorbable(condition, 'IsNaN')?.inputs[0] === value && f.number(fill) === 0
  return { softmax: guarded ? f.absorbableBy(2, value, 'Softmax') : f.absorbable(weights, 'Softmax'), guarded }
}

/** Looks through the addition of a mask that is not trained, has one value per key, and broadcasts to the scores. */
function unmasked(f: Fusion, name: string): { name: string; mask: string[] } {
  const scores = f.e.shape(name)
  const [a, b] = f.absorbable(name, 'Add')?.inputs ?? []
  if (a === undefined) return { name, mask: [] }
  const [other, mask] = f.wants(a) ? [a, b] : [b, a]
  const fits = !f.wants(mask) && sameShape(f.e.shape(other), scores) && sameShape(f.e.shape(mask).slice(-1), scores.slice(-1))
  return fits ? { name: other, mask: [mask] } : { name, mask: [] }
}

/** Fuses the product of attention weights and values with the nodes that compute those weights: softmax(q·kᵀ·scale + mask)·v. */
function fuseAttention(f: Fusion, node: GraphNode): void {
  const { e } = f
  const [weights, v] = node.inputs
  const { softmax, guarded } = softmaxOf(f, weights)
  if (softmax === undefined || !isLastAxis(softmax, e.shape(weights))) return
  const { name: scores, mask } = unmasked(f, softmax.inputs[0])
  const product = unscaled(f, scores)
  const factors = f.absorbable(product.name, 'MatMul')?.inputs.map(name => unscaled(f, name))
  if (factors === undefined) return
  const [q, keys] = factors
  const heads = e.shape(q.name).slice(0, -2)
  if (heads.length === 0 || ![keys.name, v].every(name => sameShape(e.shape(name).slice(0, -2), heads))) return
  const transpose = f.absorbable(keys.name, 'Transpose')
  const swapsLast =
    transpose !== undefined && intsAttribute(transpose, 'perm', []).join() === [...heads.keys(), heads.length + 1, heads.length].join()
  const inputs = [q.name, swapsLast ? transpose.inputs[0] : keys.name, v]
  const attributes = { scale: float(product.scale * q.scale * keys.scale), transposed: Number(!swapsLast), guarded: Number(guarded) }
  f.replace(node, 'Attention', [...inputs, ...mask], attributes, g =>
    f.emit('AttentionGradient', [g, ...inputs, ...mask], attributes, ...inputs.map(name => e.shape(name)))
  )
}

const fusions = new Map<string, (f: Fusion, node: GraphNode) => void>([
  ['Conv', fuseConvolution],
  ['MaxPool', fuseMaxPool],
  ['BatchNormalization', fuseBatchNormalization],
  ['LayerNormalization', fuseLayerNormalization],
  ['Gather', fuseGather],
  ['Relu', fuseRelu],
  ['Gelu', fuseGelu],
  ['Mul', fuseWrittenGelu],
  ['MatMul', fuseAttention]
])

/**
 * Rewrites a lowered forward graph to use the addon's operators, and registers their gradients with the emitter. Call it just before the
 * backward pass is built, and prune the graph afterwards. The graph then runs only in a CPU session of the addon.
 *
 * @param trained - the parameters whose gradients will be computed
 */
export function useNativeOperators(e: Emitter, trained: Iterable<string>): void {
  const fusion = new Fusion(e, trained)
  for (const node of e.graph.nodes) {
    const fuse = node.domain === '' ? fusions.get(node.op) : undefined
    if (fuse === undefined || e.type(node.outputs[0]).type !== 'float32') continue
    // Batch normalization has a shortcut of its own, which the fused gradient replaces. Any other shortcut is kept.
    if (node.op === 'BatchNormalization' || !e.shortcuts.has(node.outputs[0])) fuse(fusion, node)
  }
}
