import { intAttribute, intsAttribute, stringAttribute } from '../graph/attributes.ts'
import { addDims, isStatic, mulDims } from '../graph/dims.ts'
import type { Dim, ValueType } from '../graph/types.ts'
import { areSizes, windowOf } from '../graph/window.ts'
import type { Infer, InferContext } from './context.ts'
import { sizesFrom } from './movement.ts'

function pooled(c: InferContext): Dim[] {
  const shape = c.atLeast(0, 3)
  const kernel = intsAttribute(c.node, 'kernel_shape') ?? c.fail('attribute kernel_shape is missing')
  const window = windowOf(c.node, shape.slice(2), kernel) ?? c.fail('kernel, strides, dilations and pads do not match the input')
  if (window.output.some(d => typeof d === 'number' && d < 1)) c.fail(`the window is larger than the input [${shape.join(', ')}]`)
  if (kernel.some((k, i) => Math.max(window.padsBegin[i], window.padsEnd[i]) >= k)) c.fail('its padding must be smaller than its window')
  return [shape[0], shape[1], ...window.output]
}

/** @param bias - the index of the bias among the inputs */
function convolved(c: InferContext, bias: number): ValueType[] {
  const x = c.atLeast(0, 3)
  const w = c.shape(1)
  if (w.length !== x.length) c.fail(`weights of ${w.length} dimensions do not match an input of ${x.length}`)
  if (!isStatic(w)) c.fail('the weights must have a fixed shape')
  const group = intAttribute(c.node, 'group', 1)
  const channels = x[1]
  if (group < 1 || w[0] % group !== 0 || (typeof channels === 'number' && channels !== w[1] * group)) {
    c.fail(`weights [${w.join(', ')}] in ${group} groups do not match ${channels} channels`)
  }
  c.fits(bias, [w[0]])
  const declared = intsAttribute(c.node, 'kernel_shape')
  if (declared?.some((k, i) => k !== w[i + 2])) c.fail('kernel_shape differs from the weights')
  const window = windowOf(c.node, x.slice(2), w.slice(2)) ?? c.fail('kernel, strides, dilations and pads do not match the input')
  if (window.output.some(d => typeof d === 'number' && d < 1)) c.fail(`the window is larger than the input [${x.join(', ')}]`)
  return [{ type: c.sameType(), shape: [x[0], w[0], ...window.output] }]
}

/**
 * Computes the padding, output padding and output size of a transposed convolution with the ONNX formula. If the requested size extends
 * beyond the reach of the windows, the excess becomes output padding.
 */
export function transposedOutput(c: InferContext): { output: Dim[]; padsBegin: number[]; padsEnd: number[]; extra: number[] } {
  const x = c.atLeast(0, 3).slice(2)
  const kernel = c.shape(1).slice(2) as number[]
  const n = kernel.length
  const ones = new Array(n).fill(1)
  const strides = intsAttribute(c.node, 'strides', ones)
  const dilations = intsAttribute(c.node, 'dilations', ones)
  const extra = [...intsAttribute(c.node, 'output_padding', new Array(n).fill(0))]
  const auto = stringAttribute(c.node, 'auto_pad', 'NOTSET')
  const pads = intsAttribute(c.node, 'pads', new Array(2 * n).fill(0))
  if (![kernel, strides, dilations].every(sizes => areSizes(sizes, n, 1)) || !areSizes(extra, n, 0) || !areSizes(pads, 2 * n, 0)) {
    c.fail('kernel, strides, dilations, pads and output padding do not match the input')
  }
  const wanted = intsAttribute(c.node, 'output_shape')
  const output: Dim[] = []
  const padsBegin: number[] = []
  const padsEnd: number[] = []
  for (let i = 0; i < n; i++) {
    const full = addDims(mulDims(addDims(x[i], -1), strides[i]), extra[i] + (kernel[i] - 1) * dilations[i] + 1)
    if (wanted !== undefined || auto === 'SAME_UPPER' || auto === 'SAME_LOWER') {
      const size = wanted?.[wanted.length - n + i] ?? mulDims(x[i], strides[i])
      const over = typeof full === 'number' && typeof size === 'number' ? full - size : c.fail('output_shape needs an input of known size')
      if (over < 0) extra[i] -= over
      const total = Math.max(0, over)
      const half = Math.floor(total / 2)
      padsBegin.push(auto === 'SAME_UPPER' ? half : total - half)
      padsEnd.push(auto === 'SAME_UPPER' ? total - half : half)
      output.push(size)
    } else {
      padsBegin.push(auto === 'VALID' ? 0 : pads[i])
      padsEnd.push(auto === 'VALID' ? 0 : pads[n + i])
      output.push(addDims(full, -padsBegin[i] - padsEnd[i]))
    }
  }
  return { output, padsBegin, padsEnd, extra }
}

const globalPool: Infer = (c: InferContext) => {
  const x = c.atLeast(0, 3)
  return [{ type: c.input(0).type, shape: [x[0], x[1], ...x.slice(2).map(() => 1)] }]
}

const maxUnpool: Infer = (c: InferContext) => {
  const { type } = c.input(0)
  const [batch, channels, ...size] = c.atLeast(0, 3)
  if (c.inputs[2] !== undefined) return [{ type, shape: [batch, channels, ...sizesFrom(c, 2).slice(2)] }]
  const window =
    windowOf(c.node, size, intsAttribute(c.node, 'kernel_shape', [])) ?? c.fail('kernel, strides and pads do not match the input')
  const { kernel, strides, padsBegin, padsEnd } = window
  const output = size.map((d, i) => addDims(mulDims(addDims(d, -1), strides[i]), kernel[i] - padsBegin[i] - padsEnd[i]))
  return [{ type, shape: [batch, channels, ...output] }]
}

export const convolution: Record<string, Infer> = {
  Conv: c => convolved(c, 2),
  DeformConv: c => convolved(c, 3),
  ConvTranspose: (c: InferContext) => {
    const x = c.atLeast(0, 3)
    const w = c.shape(1)
    if (w.length !== x.length || !isStatic(w)) c.fail('the weights do not match the input')
    const group = intAttribute(c.node, 'group', 1)
    if (group < 1 || (typeof x[1] === 'number' && (x[1] !== w[0] || w[0] % group !== 0))) {
      c.fail(`weights [${w.join(', ')}] in ${group} groups do not match ${x[1]} channels`)
    }
    return [{ type: c.sameType(), shape: [x[0], w[1] * group, ...transposedOutput(c).output] }]
  },
  MaxPool: (c: InferContext) => {
    const shape = pooled(c)
    return [
      { type: c.input(0).type, shape },
      { type: 'int64', shape }
    ]
  },
  AveragePool: c => [{ type: c.input(0).type, shape: pooled(c) }],
  LpPool: c => [{ type: c.input(0).type, shape: pooled(c) }],
  GlobalAveragePool: globalPool,
  GlobalMaxPool: globalPool,
  GlobalLpPool: globalPool,
  MaxUnpool: maxUnpool
}
