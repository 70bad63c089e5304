import { intAttribute, intsAttribute } from './graph/attributes.ts'
import { Emitter } from './graph/emitter.ts'
import type { Graph, GraphNode } from './graph/types.ts'
import { windowOf } from './graph/window.ts'
import { InferContext } from './shapes/context.ts'
import { transposedOutput } from './shapes/convolution.ts'

/** The last operator set for which onnxruntime 1.30's CUDA provider has MaxPool, Elu, Selu and InstanceNormalization. */
const GPU_OPSET = 21

/**
 * Brings a graph into forms that onnxruntime's CUDA provider has kernels for; its results stay as they are. Any other node runs on the CPU, with copies
 * of its tensors there and back in every step.
 */
export function keepOnGpu(graph: Graph): void {
  const nodes = graph.nodes
  graph.nodes = []
  const e = new Emitter(graph, 'p/')
  for (const node of nodes) if (!padsAlike(e, node)) graph.nodes.push(node)
  // All that operator set 22 changed.
  const needsNewest = nodes.some(node => dropsWindow(e, node)) || [...graph.types.values()].some(({ type }) => type === 'bfloat16')
  if (!needsNewest) graph.opset = GPU_OPSET
}

/**
 * Emits a transposed convolution whose pads differ at the two ends of an axis, as the gradients of most strided windows do, with equal ones: output
 * padding makes up for a smaller one at the end where it can, and what else is too much is cut off afterwards.
 *
 * @returns whether the node was such a one
 */
function padsAlike(e: Emitter, node: GraphNode): boolean {
  if (node.op !== 'ConvTranspose' || node.domain !== '') return false
  const types = node.inputs.map(x => (x === '' ? undefined : e.type(x)))
  const { padsBegin, padsEnd, extra } = transposedOutput(new InferContext(node, types))
  if (padsBegin.every((begin, i) => begin === padsEnd[i])) return false
  const strides = intsAttribute(node, 'strides')
  const axes = padsBegin.map((begin, i) => {
    const more = extra[i] + begin - padsEnd[i]
    if (more >= 0 && more < (strides?.[i] ?? 1)) return { pad: begin, extra: more, front: 0, back: 0 }
    const pad = Math.min(begin, padsEnd[i])
    return { pad, extra: extra[i], front: begin - pad, back: padsEnd[i] - pad }
  })
  const { auto_pad: _auto, output_shape: _shape, ...kept } = node.attributes
  const pads = axes.map(axis => axis.pad)
  const attributes = { ...kept, pads: [...pads, ...pads], output_padding: axes.map(axis => axis.extra) }
  const [output] = node.outputs
  if (axes.every(({ front, back }) => front + back === 0)) e.op('ConvTranspose', node.inputs, attributes, output)
  else {
    const bounds = [axes.map(axis => axis.front), axes.map(({ back }) => (back === 0 ? 2 ** 31 - 1 : -back)), axes.map((_, i) => i + 2)]
    e.op('Slice', [e.op('ConvTranspose', node.inputs, attributes), ...bounds.map(values => e.ints(values))], {}, output)
  }
  return true
}

/** Whether a pooling that rounds up leaves out a last window, which shapes of older operator sets count. */
function dropsWindow(e: Emitter, node: GraphNode): boolean {
  if (intAttribute(node, 'ceil_mode', 0) === 0 || node.domain !== '') return false
  const sizes = e.shape(node.inputs[0]).slice(2)
  const window = windowOf(node, sizes, intsAttribute(node, 'kernel_shape', []))
  if (window === undefined) return true
  const { kernel, strides, dilations, padsBegin, padsEnd, output } = window
  return sizes.some((size, i) => {
    const reach = (kernel[i] - 1) * dilations[i] + 1
    return typeof size === 'number' && output[i] !== Math.ceil((size + padsBegin[i] + padsEnd[i] - reach) / strides[i]) + 1
  })
}
