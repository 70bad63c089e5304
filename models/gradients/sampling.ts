import { floatAttribute, intAttribute, intsAttribute, stringAttribute } from '../graph/attributes.ts'
import { floats, sizeOf } from '../graph/tensors.ts'
import { windowOf } from '../graph/window.ts'
import { typeNumbers } from '../onnx/constants.ts'
import { along, type Decomposition, dimension, imageSize, iota } from './decompose.ts'
import { masked, type Rule, type RuleContext, reshape } from './rule.ts'
import { offsets } from './windows.ts'

/**
 * Operators that read an image at computed coordinates: GridSample and AffineGrid (Jaderberg 2015), RoiAlign (He 2017), MaxRoiPool
 * (Girshick 2015) and DeformConv (Dai 2017, Zhu 2019). Each is decomposed into a Gather of whole pixels and a weighted sum.
 */

/** One of the pixels that an interpolation reads along an axis. The position is a whole number in a float tensor. */
interface Tap {
  position: string
  weight: string
}

const toIndex = (c: RuleContext, x: string): string => c.e.op('Cast', [x], { to: typeNumbers.int64 })
const affine = (c: RuleContext, x: string, slope: number, offset: number): string =>
  c.op('Add', c.op('Mul', x, c.scalar(slope)), c.scalar(offset))

/** As in PyTorch, a coordinate that is exactly on the border gets no gradient. */
function clamp(c: RuleContext, x: string, last: number): string {
  const low = c.op('Where', c.op('Greater', x, c.scalar(0)), x, c.scalar(0))
  return c.op('Where', c.op('Less', x, c.scalar(last)), low, c.scalar(last))
}

function linearTaps(c: RuleContext, x: string): Tap[] {
  const position = c.op('Floor', x)
  const fraction = c.op('Sub', x, position)
  return [
    { position, weight: c.op('Sub', c.scalar(1), fraction) },
    { position: c.op('Add', position, c.scalar(1)), weight: fraction }
  ]
}

/** The weights of the four pixels around a coordinate, as cubics in its fractional part (Keys 1981, with a = −0.75). */
const CUBIC_WEIGHTS = [
  [-0.75, 1.5, -0.75, 0],
  [1.25, -2.25, 0, 1],
  [-1.25, 1.5, 0.75, 0],
  [0.75, -0.75, 0, 0]
]

function cubicTaps(c: RuleContext, x: string): Tap[] {
  const [{ position }, { weight: fraction }] = linearTaps(c, x)
  return CUBIC_WEIGHTS.map((coefficients, i) => ({
    position: c.op('Add', position, c.scalar(i - 1)),
    weight: coefficients.map(a => c.scalar(a)).reduce((value, a) => c.op('Add', c.op('Mul', value, fraction), a))
  }))
}

/**
 * Reads pixels of `images`, which is [images, channels, …size]. The positions must be inside the image.
 *
 * @param image - the int64 index of the image, which is broadcast with the positions
 * @returns a tensor with the broadcast shape and one more axis for the channels
 */
function pixelsAt(c: RuleContext, images: string, image: string, positions: string[]): string {
  const size = imageSize(c)
  const channelsLast = c.e.op('Transpose', [images], { perm: [0, ...size.map((_, i) => i + 2), 1] })
  const row = positions.reduce((outer, at, i) => c.op('Add', c.op('Mul', outer, c.e.int(size[i])), toIndex(c, at)), image)
  return c.op('Gather', c.e.op('Flatten', [channelsLast], { axis: size.length + 1 }), row)
}

/** Returns the terms of an interpolation, one for each combination of one tap per axis. Pixels outside the image count as 0. */
function interpolationTerms(c: RuleContext, images: string, image: string, taps: Tap[][]): string[] {
  const size = imageSize(c)
  const inside = taps.map((axis, i) =>
    axis.map(tap => {
      const position = clamp(c, tap.position, size[i] - 1)
      return { position, weight: masked(c.e, tap.weight, c.op('Equal', position, tap.position)) }
    })
  )
  return offsets(taps.map(axis => axis.length)).map(choice => {
    const corner = choice.map((k, i) => inside[i][k])
    const weight = corner.map(tap => tap.weight).reduce((a, b) => c.op('Mul', a, b))
    const positions = corner.map(tap => tap.position)
    return c.op('Mul', pixelsAt(c, images, image, positions), c.op('Unsqueeze', weight, c.e.ints([-1])))
  })
}

/** Moves the last axis to the place of the channels. */
function channelsFirst(c: RuleContext, x: string): string {
  const rank = c.e.shape(x).length
  return c.e.op('Transpose', [x], { perm: [0, rank - 1, ...Array.from({ length: rank - 2 }, (_, i) => i + 1)] })
}

/** Reflects a coordinate at the borders `low` and `low + span` until it is between them. */
function reflect(c: RuleContext, x: string, low: number, span: number): string {
  if (span === 0) return c.op('Mul', x, c.scalar(0))
  const shifted = c.op('Sub', x, c.scalar(low))
  const periods = c.op('Round', c.op('Div', shifted, c.scalar(2 * span)))
  return c.op('Add', c.op('Abs', c.op('Sub', shifted, c.op('Mul', periods, c.scalar(2 * span)))), c.scalar(low))
}

const gridSample: Decomposition = (c, [x, grid]) => {
  const size = imageSize(c)
  const mode = stringAttribute(c.node, 'mode', 'linear')
  const padding = stringAttribute(c.node, 'padding_mode', 'zeros')
  const aligned = intAttribute(c.node, 'align_corners', 0) !== 0
  if (!['linear', 'nearest', 'cubic'].includes(mode)) c.refuse(`mode '${mode}' is not supported`)
  const taps = size.map((length, axis): Tap[] => {
    const span = aligned ? length - 1 : length
    const pad = (at: string) =>
      padding === 'zeros' ? at : clamp(c, padding === 'border' ? at : reflect(c, at, aligned ? 0 : -0.5, span), length - 1)
    // The grid lists the coordinates of the last axis first, scaled to [−1, 1].
    const given = c.e.op('Gather', [grid, c.e.int(size.length - 1 - axis)], { axis: size.length + 1 })
    const at = affine(c, given, span / 2, (length - 1) / 2)
    if (mode === 'nearest') return [{ position: pad(c.op('Round', at)), weight: c.scalar(1) }]
    return (mode === 'linear' ? linearTaps : cubicTaps)(c, at).map(tap => ({ ...tap, position: pad(tap.position) }))
  })
  const image = along(c, iota(c, dimension(c, x, 0)), 0, size.length + 1)
  return channelsFirst(c, c.op('Sum', ...interpolationTerms(c, x, image, taps)))
}

/** The grid is the product of the matrix and the grid of the identity, with a column of ones for the translation. */
const affineGrid: Rule = c => {
  const { e } = c
  const axes = e.shape(c.y).length - 2
  const identity = offsets([axes, axes + 1]).map(([row, column]) => (row === column ? 1 : 0))
  const size = e.op('Concat', [e.ints([1]), c.op('Slice', c.x(1), e.ints([1]), e.ints([axes + 2]))], { axis: 0 })
  const base = e.op('AffineGrid', [e.castLike(e.constant(floats(identity, [1, axes, axes + 1])), c.g), size], c.node.attributes)
  const points = c.op('Pad', reshape(e, base, [-1, axes]), e.ints([0, 0, 0, 1]), c.scalar(1))
  return [c.op('MatMul', e.op('Transpose', [reshape(e, c.g, [0, -1, axes])], { perm: [0, 2, 1] }), points)]
}

/** The region operators work on tensors of [regions, bin rows, bin columns, rows in a bin, columns in a bin]. */
const REGION_RANK = 5

/** Emits one column of the regions. As in torchvision, the regions get no gradient. */
const regionColumn = (c: RuleContext, column: number): string =>
  along(c, c.e.op('Gather', [c.x(1), c.e.int(column)], { axis: 1 }), 0, REGION_RANK)

const regionIndices = (c: RuleContext, count: number | string, axis: number): string =>
  along(c, c.e.castLike(iota(c, count), c.x()), axis, REGION_RANK)

/** Emits the largest of the counts, and at least 1, as an int64 scalar. */
const largest = (c: RuleContext, counts: string): string =>
  toIndex(c, c.op('Max', c.e.op('ReduceMax', [counts], { keepdims: 0 }), c.scalar(1)))

const overBins = (c: RuleContext, op: string, x: string): string => channelsFirst(c, c.e.op(op, [x, c.e.ints([3, 4])], { keepdims: 0 }))

const roiAlign: Decomposition = (c, [x]) => {
  const { node } = c
  const halfPixel = stringAttribute(node, 'coordinate_transformation_mode', 'half_pixel') === 'half_pixel'
  const average = stringAttribute(node, 'mode', 'avg') === 'avg'
  const ratio = intAttribute(node, 'sampling_ratio', 0)
  const edge = (column: number) => affine(c, regionColumn(c, column), floatAttribute(node, 'spatial_scale', 1), halfPixel ? -0.5 : 0)
  const taps = imageSize(c).map((length, axis) => {
    const bins = intAttribute(node, axis === 0 ? 'output_height' : 'output_width', 1)
    const start = edge(1 - axis)
    const extent = c.op('Sub', edge(3 - axis), start)
    const binSize = c.op('Div', halfPixel ? extent : c.op('Max', extent, c.scalar(1)), c.scalar(bins))
    const samples = ratio > 0 ? c.scalar(ratio) : c.op('Ceil', binSize)
    const divisor = c.op('Max', samples, c.scalar(1))
    // A region with fewer samples than the largest repeats its last one, which changes no maximum and is masked in an average.
    const all = regionIndices(c, ratio > 0 ? ratio : largest(c, samples), 3 + axis)
    const sample = c.op('Min', all, c.op('Sub', samples, c.scalar(1)))
    const inBins = c.op('Add', regionIndices(c, bins, 1 + axis), c.op('Div', c.op('Add', sample, c.scalar(0.5)), divisor))
    const at = c.op('Add', start, c.op('Mul', inBins, binSize))
    const near = c.op('And', c.op('GreaterOrEqual', at, c.scalar(-1)), c.op('LessOrEqual', at, c.scalar(length)))
    const counted = c.e.castLike(c.op('And', near, c.op('Less', average ? all : c.scalar(0), samples)), x)
    const share = average ? c.op('Div', counted, divisor) : counted
    return linearTaps(c, clamp(c, at, length - 1)).map(tap => ({ ...tap, weight: c.op('Mul', tap.weight, share) }))
  })
  const terms = interpolationTerms(c, x, along(c, toIndex(c, c.x(2)), 0, REGION_RANK), taps)
  // In max mode, ONNX takes the largest of the weighted corners and not the largest interpolated value.
  return average ? overBins(c, 'ReduceSum', c.op('Sum', ...terms)) : overBins(c, 'ReduceMax', c.op('Max', ...terms))
}

const maxRoiPool: Decomposition = (c, [x]) => {
  const edge = (column: number) => {
    // Halves are rounded away from 0, whereas Round takes them to the even number.
    const scaled = affine(c, regionColumn(c, column), floatAttribute(c.node, 'spatial_scale', 1), 0)
    return c.op('Mul', c.op('Sign', scaled), c.op('Floor', c.op('Add', c.op('Abs', scaled), c.scalar(0.5))))
  }
  const taps = imageSize(c).map((length, axis) => {
    const bins = intsAttribute(c.node, 'pooled_shape', [1, 1])[axis]
    const start = edge(2 - axis)
    const binSize = c.op('Div', c.op('Max', affine(c, c.op('Sub', edge(4 - axis), start), 1, 1), c.scalar(1)), c.scalar(bins))
    const bound = (round: string, next: number) =>
      clamp(c, c.op('Add', start, c.op(round, c.op('Mul', affine(c, regionIndices(c, bins, 1 + axis), 1, next), binSize))), length)
    const [from, to] = [bound('Floor', 0), bound('Ceil', 1)]
    // A bin that is smaller than the largest repeats its last pixel. An empty bin gives 0.
    const all = c.op('Add', from, regionIndices(c, largest(c, c.op('Sub', to, from)), 3 + axis))
    return [{ position: c.op('Min', all, c.op('Sub', to, c.scalar(1))), weight: c.e.castLike(c.op('Less', from, to), x) }]
  })
  return overBins(c, 'ReduceMax', interpolationTerms(c, x, toIndex(c, regionColumn(c, 0)), taps)[0])
}

/** Samples the input at the shifted kernel positions, and multiplies the samples by the weights as one matrix per group. */
const deformConv: Decomposition = (c, [x, w, offset, bias, mask]) => {
  const { e, node } = c
  const size = imageSize(c)
  const [filters, perGroup, ...kernel] = c.shape(1) as number[]
  const window = windowOf(node, size, kernel) ?? c.refuse('its window does not match its input')
  const output = window.output as number[]
  const [groups, offsetGroups] = [intAttribute(node, 'group', 1), intAttribute(node, 'offset_group', 1)]
  const [area, windows] = [sizeOf(kernel), sizeOf(output)]
  // Each offset group of each sample is treated as an image of its own.
  const images = reshape(e, x, [-1, (groups * perGroup) / offsetGroups, ...size])
  const shifts = reshape(e, offset, [-1, area, size.length, windows])
  const taps = size.map((_, axis) => {
    const inKernel = offsets(kernel).map(at => at[axis] * window.dilations[axis] - window.padsBegin[axis])
    const ofWindow = offsets(output).map(at => at[axis] * window.strides[axis])
    const regular = e.castLike(c.op('Add', e.constant(floats(inKernel, [area, 1])), e.constant(floats(ofWindow))), x)
    return linearTaps(c, c.op('Add', e.op('Gather', [shifts, e.int(axis)], { axis: 2 }), regular))
  })
  const sampled = c.op('Sum', ...interpolationTerms(c, images, along(c, iota(c, dimension(c, images, 0)), 0, 3), taps))
  const modulated = c.has(4) ? c.op('Mul', sampled, reshape(e, mask, [-1, area, windows, 1])) : sampled
  const columns = reshape(e, channelsFirst(c, modulated), [-1, groups, perGroup * area, windows])
  const y = reshape(e, c.op('MatMul', reshape(e, w, [groups, filters / groups, perGroup * area]), columns), [-1, filters, ...output])
  return c.has(3) ? c.op('Add', y, along(c, bias, 0, size.length + 1)) : y
}

export const sampling: Record<string, Rule> = { AffineGrid: affineGrid }

export const samplingDecompositions: Record<string, Decomposition> = {
  GridSample: gridSample,
  RoiAlign: roiAlign,
  MaxRoiPool: maxRoiPool,
  DeformConv: deformConv
}
