import type { Operator } from './node.ts'
import { forEachIndex, offset, ref, strides } from './tensor.ts'

const single = Math.fround

/** Uses ONNX Runtime's precision, which decides the nearest element close to the midpoint between two. */
function position(mode: string, i: number, scale: number, from: number, to: number): number {
  if (mode === 'asymmetric') return single(i / scale)
  if (mode === 'align_corners') return to === 1 ? 0 : single(single(i * (from - 1)) / (to - 1))
  if (mode === 'pytorch_half_pixel' && to === 1) return 0
  if (mode !== 'half_pixel_symmetric') return single(single((i + 0.5) / scale) - 0.5)
  // Round only at the end, as ONNX Runtime does.
  const offset = single((from / 2) * single(1 - single(to / single(scale * from))))
  return single(offset + (i + 0.5) / scale - 0.5)
}

function rounded(mode: string, x: number): number {
  if (mode === 'floor') return Math.floor(x)
  if (mode === 'ceil') return Math.ceil(x)
  const below = Math.floor(x)
  if (Math.abs(x - below - 0.5) <= 1e-6) return mode === 'round_prefer_ceil' ? below + 1 : below
  return Math.round(x)
}

/** The weights of the four elements around a position that is `s` past the second one, as in the ONNX reference implementation. */
function cubic(a: number, s: number): number[] {
  return [
    ((a * (s + 1) - 5 * a) * (s + 1) + 8 * a) * (s + 1) - 4 * a,
    ((a + 2) * s - (a + 3)) * s * s + 1,
    ((a + 2) * (1 - s) - (a + 3)) * (1 - s) * (1 - s) + 1,
    ((a * (2 - s) - 5 * a) * (2 - s) + 8 * a) * (2 - s) - 4 * a
  ]
}

/** Nearest, linear and cubic interpolation. The corners of an output element's cell are weighted by their distance. */
const resize: Operator = c => {
  const x = c.x[0]!
  const axes = c
    .ints(
      'axes',
      x.shape.map((_, i) => i)
    )
    .map(a => (a + x.shape.length) % x.shape.length)
  const shape = [...x.shape]
  const scale = x.shape.map(() => 1)
  axes.forEach((axis, k) => {
    const sizes = c.x[3]
    shape[axis] = sizes === undefined ? Math.floor(single(x.shape[axis] * c.x[2]!.data[k])) : sizes.data[k]
    scale[axis] = single(sizes === undefined ? c.x[2]!.data[k] : shape[axis] / x.shape[axis])
  })
  // ONNX Runtime does this regardless of the scales.
  if (shape.every((d, i) => d === x.shape[i])) return [x]
  const coordinates = c.text('coordinate_transformation_mode', 'half_pixel')
  const nearest = c.text('mode', 'nearest') === 'nearest'
  const s = strides(x.shape)
  const y = ref(shape)
  const clamp = (v: number, d: number) => Math.min(Math.max(v, 0), x.shape[d] - 1)
  forEachIndex(shape, (index, flat) => {
    let corners: [number[], number][] = [[[], 1]]
    index.forEach((i, d) => {
      if (shape[d] === x.shape[d] && scale[d] === 1) {
        corners = corners.map(([at, w]) => [[...at, i], w])
        return
      }
      const p = position(coordinates, i, scale[d], x.shape[d], shape[d])
      if (nearest) {
        const at = clamp(rounded(c.text('nearest_mode', 'round_prefer_floor'), p), d)
        corners = corners.map(([rest, w]) => [[...rest, at], w])
        return
      }
      if (c.text('mode', 'nearest') === 'cubic') {
        const first = Math.floor(p) - 1
        const weights = cubic(c.float('cubic_coeff_a', -0.75), p - first - 1)
        corners = corners.flatMap(([rest, w]) => weights.map((v, k): [number[], number] => [[...rest, clamp(first + k, d)], w * v]))
        return
      }
      const q = clamp(p, d)
      const low = Math.floor(q)
      corners = corners.flatMap(([rest, w]): [number[], number][] => [
        [[...rest, low], w * (1 - (q - low))],
        [[...rest, clamp(low + 1, d)], w * (q - low)]
      ])
    })
    y.data[flat] = corners.reduce((sum, [at, w]) => sum + w * x.data[offset(at, s)], 0)
  })
  return [y]
}

export const resizing: Record<string, Operator> = { Resize: resize }
