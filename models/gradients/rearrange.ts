import { isStatic } from '../graph/dims.ts'
import { floats, int64s, sizeOf } from '../graph/tensors.ts'
import { windowOf } from '../graph/window.ts'
import { type Rule, reshape, reshapeLike } from './rule.ts'
import { offsets, padded } from './windows.ts'

/** Gradients of the less common operators that rearrange elements. movement.ts has the common ones. */

/**
 * The rule for any operator whose output elements are copies of elements of its first input, or zeros. It applies the operator to the
 * positions of the input's elements to learn where each output element came from, and adds the gradients up there.
 */
export const traceElements: Rule = c => {
  const { e, node } = c
  // Positions count from 1, so that the gradients of the zeros are collected at position 0.
  const end = c.op('Add', c.op('Size', c.x()), e.int(1))
  const positions = c.op('Reshape', c.op('Range', e.int(1), end, e.int(1)), c.op('Shape', c.x()))
  const others = node.inputs.slice(1).map(x => (x !== '' && e.type(x).type.startsWith('float') ? '' : x))
  const sources = reshape(e, e.op(node.op, [positions, ...others], node.attributes), [-1])
  const length = reshape(e, end, [1])
  const sums = e.op('ScatterElements', [e.zeros(length, c.g), sources, reshape(e, c.g, [-1])], { reduction: 'add' })
  return [c.op('Reshape', c.op('Slice', sums, e.ints([1]), length), c.op('Shape', c.x()))]
}

/** Col2Im adds blocks into an image, so its gradient reads those blocks out of the image's gradient. */
const col2Im: Rule = c => {
  const { e } = c
  const [size, block] = [e.known(c.x(1)), e.known(c.x(2))]
  if (size === undefined || block === undefined || !isStatic(size) || !isStatic(block)) return c.refuse('its shapes are not constants')
  const window = windowOf(c.node, size, block) ?? c.refuse('its blocks do not match its image')
  const g = padded(e, c.g, window.padsBegin, window.padsEnd)
  const paddedSize = size.map((d, i) => d + window.padsBegin[i] + window.padsEnd[i])
  const flatIndices = (counts: number[], steps: number[]) =>
    offsets(counts).map(at => at.reduce((outer, k, i) => outer * paddedSize[i] + k * steps[i], 0))
  const inBlock = e.constant(int64s(flatIndices(block, window.dilations), [sizeOf(block), 1]))
  const indices = c.op('Add', inBlock, e.ints(flatIndices(window.output as number[], window.strides)))
  return [reshapeLike(e, e.op('Gather', [reshape(e, g, [0, 0, -1]), indices], { axis: 2 }), c.x())]
}

/** The first value fills the result except at the indices, which get the second. */
const oneHot: Rule = c => {
  if (!c.wants(2)) return []
  const parts = [
    [1, 0],
    [0, 1]
  ].map(values => {
    const places = c.e.op('OneHot', [c.x(0), c.x(1), c.e.constant(floats(values))], c.node.attributes)
    return reshape(c.e, c.op('ReduceSum', c.op('Mul', c.g, c.e.castLike(places, c.g))), [1])
  })
  return [undefined, undefined, c.e.op('Concat', parts, { axis: 0 })]
}

export const rearranging: Record<string, Rule> = {
  CenterCropPad: traceElements,
  Compress: traceElements,
  ReverseSequence: traceElements,
  Col2Im: col2Im,
  MaxUnpool: c => [c.op('Gather', reshape(c.e, c.g, [-1]), c.x(1))],
  OneHot: oneHot
}
