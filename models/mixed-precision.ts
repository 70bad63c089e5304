/**
 * Mixed precision for training graphs, in the manner of PyTorch's autocast. Matrix products and convolutions run in 16 bits, in the forward
 * and in the backward pass. Everything else, and every input and output of the graph, stays float32.
 *
 * @see Micikevicius et al. 2018, Mixed precision training, arXiv 1710.03740
 */
import { InvalidParametersError } from '../common/index.ts'
import { backward } from './gradients/index.ts'
import { Emitter } from './graph/emitter.ts'
import { prune } from './graph/prune.ts'
import type { Graph, GraphNode } from './graph/types.ts'
import { typeNumbers } from './onnx/constants.ts'

export type Precision = 'fp16' | 'bf16'

/** The input of a float16 training graph that takes the loss scale, as one float32. */
export const LOSS_SCALE = 'lossScale'

const PRODUCTS = ['MatMul', 'Gemm', 'FusedMatMul']
const MOVEMENTS = ['Reshape', 'Transpose', 'Slice', 'Concat', 'Squeeze', 'Unsqueeze', 'Flatten', 'Identity']

/**
 * The operators that compute in each type, and those that may move its values. ONNX Runtime's CUDA provider has no bfloat16 kernels for
 * ConvTranspose, Einsum and Pad.
 */
const OPERATORS = {
  fp16: { type: 'float16', computing: [...PRODUCTS, 'Conv', 'ConvTranspose', 'Einsum'], moving: [...MOVEMENTS, 'Pad'] },
  bf16: { type: 'bfloat16', computing: [...PRODUCTS, 'Conv'], moving: MOVEMENTS }
} as const

/** Conv takes bfloat16 from this opset on. */
const BFLOAT16_CONV_OPSET = 22
/** The CUDA provider has no kernels for these operators in that opset, so they would run on the CPU. */
const OLDER_OPSET_ONLY = new Set(['MaxPool', 'Elu', 'Selu', 'InstanceNormalization'])

/**
 * Appends a backward pass with loss scaling, and otherwise behaves like {@link backward}. The pass runs on the loss times the new input
 * {@link LOSS_SCALE}, and the gradients that it returns are divided by that input again, in float32.
 */
export function scaledBackward(e: Emitter, loss: string, sources: Iterable<string>): Map<string, string> {
  const { graph } = e
  if (graph.types.has(LOSS_SCALE)) throw new InvalidParametersError(`the model has a value called '${LOSS_SCALE}'; give it another name`)
  graph.inputs.push(LOSS_SCALE)
  graph.types.set(LOSS_SCALE, { type: 'float32', shape: [1] })
  const scale = e.op('Squeeze', [LOSS_SCALE, e.ints([0])])
  const scaled = backward(e, e.op('Mul', [loss, scale]), sources)
  return new Map([...scaled].map(([source, gradient]) => [source, e.op('Div', [gradient, scale])]))
}

/** Rewrites a graph in place so that its matrix products and convolutions compute in 16 bits. */
export function autocast(graph: Graph, precision: Precision): void {
  const { type } = OPERATORS[precision]
  const narrow = narrowNodes(graph, precision)
  if (precision === 'bf16' && [...narrow].some(node => node.op === 'Conv')) graph.opset = Math.max(graph.opset, BFLOAT16_CONV_OPSET)
  const nodes = graph.nodes
  graph.nodes = []
  const e = new Emitter(graph, `${precision}/`)
  /** The 16-bit form of each float32 value that has one. */
  const halves = new Map<string, string>()
  const halfOf = (name: string): string => {
    if (graph.types.get(name)?.type !== 'float32') return name
    return halves.get(name) ?? e.op('Cast', [name], { to: typeNumbers[type] })
  }
  for (const node of nodes) {
    if (!narrow.has(node)) {
      graph.nodes.push(readsOnlyShape(node) ? { ...node, inputs: node.inputs.map(name => halves.get(name) ?? name) } : node)
      continue
    }
    const [output] = node.outputs
    const half = e.fresh(node.op)
    const inputs = node.inputs.map(halfOf)
    graph.nodes.push({ ...node, name: half, inputs, outputs: [half] })
    graph.types.set(half, { type, shape: e.shape(output) })
    halves.set(output, half)
    // Pruning removes this cast if only 16-bit nodes read the value.
    e.op('Cast', [half], { to: typeNumbers.float32 }, output)
  }
  prune(graph)
}

/**
 * Selects the nodes that run in 16 bits: those that compute products, and those that only move data to them. Rounding before a move gives
 * the same values as rounding after it, and halves the bytes that are moved.
 */
function narrowNodes(graph: Graph, precision: Precision): Set<GraphNode> {
  const computing = new Set<string>(OPERATORS[precision].computing)
  const moving = new Set<string>(OPERATORS[precision].moving)
  const keepsOpset = graph.opset < BFLOAT16_CONV_OPSET && graph.nodes.some(node => OLDER_OPSET_ONLY.has(node.op))
  if (precision === 'bf16' && keepsOpset) computing.delete('Conv')
  const readAsHalf = new Set<string>()
  const readAsFloat = new Set(graph.outputs)
  const narrow = new Set<GraphNode>()
  for (const node of graph.nodes.toReversed()) {
    const [output] = node.outputs
    const known = node.domain === '' || node.op === 'FusedMatMul'
    const feedsProducts = moving.has(node.op) && readAsHalf.has(output) && !readAsFloat.has(output)
    if (known && graph.types.get(output)?.type === 'float32' && (computing.has(node.op) || feedsProducts)) narrow.add(node)
    if (!readsOnlyShape(node)) for (const input of node.inputs) (narrow.has(node) ? readAsHalf : readAsFloat).add(input)
  }
  return narrow
}

function readsOnlyShape({ op, domain }: GraphNode): boolean {
  return domain === '' && (op === 'Shape' || op === 'Size')
}
