import { intAttribute, intsAttribute, stringAttribute } from './attributes.ts'
import { addDims, ceilDivDims, divDims } from './dims.ts'
import type { Dim, GraphNode } from './types.ts'

/** The geometry of a sliding window, with one entry per spatial axis. */
export interface Window {
  kernel: number[]
  strides: number[]
  dilations: number[]
  padsBegin: number[]
  /** The declared end padding. In ceil mode, the last window may extend beyond it. */
  padsEnd: number[]
  output: Dim[]
}

/**
 * Computes the window of a convolution or pooling node for an input of the given spatial shape.
 *
 * In ceil mode, a last window that would start in the end padding is dropped, as in ONNX opset 22, Caffe and PyTorch.
 *
 * @returns undefined if the attributes are invalid, or if `auto_pad` needs an input size that is not known statically
 */
export function windowOf(node: GraphNode, input: readonly Dim[], kernel: number[]): Window | undefined {
  const rank = kernel.length
  const ones = new Array(rank).fill(1)
  const strides = intsAttribute(node, 'strides', ones)
  const dilations = intsAttribute(node, 'dilations', ones)
  const ceil = intAttribute(node, 'ceil_mode', 0) !== 0
  const auto = stringAttribute(node, 'auto_pad', 'NOTSET')
  const pads = intsAttribute(node, 'pads', new Array(2 * rank).fill(0))
  if (input.length !== rank || ![kernel, strides, dilations].every(x => areSizes(x, rank, 1)) || !areSizes(pads, 2 * rank, 0))
    return undefined
  const padsBegin: number[] = []
  const padsEnd: number[] = []
  const output: Dim[] = []
  for (let i = 0; i < rank; i++) {
    const reach = (kernel[i] - 1) * dilations[i] + 1
    if (auto === 'SAME_UPPER' || auto === 'SAME_LOWER') {
      const size = input[i]
      const out = ceilDivDims(size, strides[i])
      if (typeof size !== 'number' && strides[i] !== 1) return undefined
      const total = typeof size === 'number' ? Math.max(0, ((out as number) - 1) * strides[i] + reach - size) : reach - 1
      const small = Math.floor(total / 2)
      padsBegin.push(auto === 'SAME_UPPER' ? small : total - small)
      padsEnd.push(auto === 'SAME_UPPER' ? total - small : small)
      output.push(out)
      continue
    }
    const begin = auto === 'VALID' ? 0 : pads[i]
    const end = auto === 'VALID' ? 0 : pads[rank + i]
    padsBegin.push(begin)
    padsEnd.push(end)
    output.push(outputSize(input[i], begin, end, reach, strides[i], ceil))
  }
  return { kernel, strides, dilations, padsBegin, padsEnd, output }
}

/** Whether there are exactly `count` values, each at least `min` and small enough that a product of two still fits in an attribute. */
export function areSizes(values: readonly number[], count: number, min: number): boolean {
  return values.length === count && values.every(value => value >= min && value < 2 ** 31)
}

function outputSize(size: Dim, begin: number, end: number, reach: number, stride: number, ceil: boolean): Dim {
  const slack = addDims(size, begin + end - reach)
  if (!ceil) return stride === 1 ? addDims(slack, 1) : addDims(divDims(slack, stride), 1)
  if (typeof slack !== 'number' || typeof size !== 'number') return addDims(ceilDivDims(slack, stride), 1)
  const out = Math.ceil(slack / stride) + 1
  return (out - 1) * stride >= size + begin ? out - 1 : out
}
