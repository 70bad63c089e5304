/** Shape rules of the operators that sample images and signals. */
import { intAttribute, intsAttribute } from '../graph/attributes.ts'
import { addDims, divDims, mulDims, subDims } from '../graph/dims.ts'
import type { Dim } from '../graph/types.ts'
import { typeNames } from '../onnx/constants.ts'
import type { Infer, InferContext } from './context.ts'
import { sizesFrom, unknown } from './movement.ts'

/** Returns the value of the scalar input `i`, which is the size of dimension `axis` of the result. */
const sizeFrom = (c: InferContext, i: number, axis: number): Dim => c.input(i).content?.[0] ?? unknown(c, axis)

/** Returns the number of frequencies in the one-sided spectrum of a real signal. */
const halfSpectrum = (length: Dim): Dim => addDims(divDims(length, 2), 1)

const dft: Infer = (c: InferContext) => {
  const { type } = c.input(0)
  const x = c.atLeast(0, 2).slice(0, -1)
  const given = c.inputs[2] === undefined ? -2 : c.content(2)?.[0]
  const onesided = intAttribute(c.node, 'onesided', 0) !== 0
  const toReal = onesided && intAttribute(c.node, 'inverse', 0) !== 0
  if (typeof given !== 'number') return [{ type, shape: [...x.map((_, i) => unknown(c, i)), toReal ? 1 : 2] }]
  const axis = c.axis(given, x.length + 1)
  if (axis === x.length) c.fail('its axis must not be the last one, which holds the real and imaginary parts')
  const length = c.inputs[1] !== undefined ? sizeFrom(c, 1, axis) : toReal ? mulDims(2, addDims(x[axis], -1)) : x[axis]
  return [{ type, shape: [...x.with(axis, onesided && !toReal ? halfSpectrum(length) : length), toReal ? 1 : 2] }]
}

const stft: Infer = (c: InferContext) => {
  const [batch, samples] = c.atLeast(0, 2)
  const length = c.inputs[2] === undefined ? sizeFrom(c, 3, 2) : c.atLeast(2, 1)[0]
  const frames = addDims(divDims(subDims(samples, length), sizeFrom(c, 1, 1)), 1)
  return [{ type: c.input(0).type, shape: [batch, frames, intAttribute(c.node, 'onesided', 1) !== 0 ? halfSpectrum(length) : length, 2] }]
}

const generated = (c: InferContext, shape: Dim[]) => [{ type: typeNames[intAttribute(c.node, 'output_datatype', 1)] ?? 'float32', shape }]
const window: Infer = c => generated(c, [sizeFrom(c, 0, 0)])

const regions = (c: InferContext, bins: number[]) => [{ type: c.input(0).type, shape: [c.atLeast(1, 2)[0], c.atLeast(0, 4)[1], ...bins] }]

export const sampling: Record<string, Infer> = {
  AffineGrid: (c: InferContext) => {
    const size = sizesFrom(c, 1).slice(2)
    return [{ type: c.input(0).type, shape: [c.atLeast(0, 3)[0], ...size, size.length] }]
  },
  GridSample: (c: InferContext) => {
    const x = c.atLeast(0, 3)
    const size = c.shape(1).slice(1, -1)
    c.fits(1, [x[0], ...size, x.length - 2])
    return [{ type: c.input(0).type, shape: [x[0], x[1], ...size] }]
  },
  RoiAlign: c => regions(c, [intAttribute(c.node, 'output_height', 1), intAttribute(c.node, 'output_width', 1)]),
  MaxRoiPool: c => regions(c, intsAttribute(c.node, 'pooled_shape') ?? c.fail('attribute pooled_shape is missing')),
  DFT: dft,
  STFT: stft,
  HannWindow: window,
  HammingWindow: window,
  BlackmanWindow: window,
  MelWeightMatrix: c => generated(c, [halfSpectrum(sizeFrom(c, 1, 0)), sizeFrom(c, 0, 1)])
}
