import { createRng } from '../../common/index.ts'

/** A parameter tensor with at least two dimensions, viewed as a row-major matrix of its first dimension by all the others. */
export interface Matrix {
  offset: number
  rows: number
  columns: number
}

/** The matrices among a model's parameters. */
export function matricesOf(parameters: readonly { offset: number; size: number; shape?: readonly number[] }[]): Matrix[] {
  return parameters.flatMap(({ offset, size, shape = [] }) => {
    const rows = shape[0]!
    return shape.length < 2 || size === 0 ? [] : [{ offset, rows, columns: size / rows }]
  })
}

/** The sizes and options of a matrix product. */
export interface ProductShape {
  rows: number
  inner: number
  columns: number
  transposeA?: boolean
  transposeB?: boolean
  /** @default 1 */
  scale?: number
  /** @default 0 */
  keep?: number
}

/** A product is computed in square tiles of this size, so that each value that is loaded is used several times. */
const TILE = 4
const tile = new Float64Array(TILE * TILE)

/**
 * Computes into ← keep·into + scale·op(a)·op(b) for row-major matrices, where op(a) is rows × inner and op(b) is inner × columns. It sums in
 * float64 and in order, so the result is the same on every machine. `into` must not overlap `a` or `b`.
 */
export function multiply(into: Float32Array, a: Float32Array, b: Float32Array, shape: ProductShape): void {
  const { rows, columns, transposeA = false, transposeB = false, scale = 1, keep = 0 } = shape
  // The product of a matrix with its own transpose is symmetric, so only half of its tiles are computed.
  const symmetric = a === b && transposeA !== transposeB && rows === columns
  for (let top = 0; top < rows; top += TILE) {
    for (let left = symmetric ? top : 0; left < columns; left += TILE) {
      sumTile(a, b, shape, top, left)
      for (let i = top; i < Math.min(top + TILE, rows); i++) {
        for (let j = left; j < Math.min(left + TILE, columns); j++) {
          const product = scale * tile[(i - top) * TILE + j - left]!
          into[i * columns + j] = (keep === 0 ? 0 : keep * into[i * columns + j]!) + product
          if (symmetric && left > top) into[j * columns + i] = (keep === 0 ? 0 : keep * into[j * columns + i]!) + product
        }
      }
    }
  }
}

/** Computes the tile of a product that starts at row `top` and column `left`. Beyond an edge, it repeats the last row or column. */
// biome-ignore format: the statements are laid out like the tile
function sumTile(a: Float32Array, b: Float32Array, shape: ProductShape, top: number, left: number): void {
  const { rows, inner, columns, transposeA, transposeB } = shape
  const rowStride = transposeA ? 1 : inner, stepA = transposeA ? rows : 1
  const columnStride = transposeB ? inner : 1, stepB = transposeB ? 1 : columns
  const a0 = top * rowStride, a1 = Math.min(top + 1, rows - 1) * rowStride
  const a2 = Math.min(top + 2, rows - 1) * rowStride, a3 = Math.min(top + 3, rows - 1) * rowStride
  const b0 = left * columnStride, b1 = Math.min(left + 1, columns - 1) * columnStride
  const b2 = Math.min(left + 2, columns - 1) * columnStride, b3 = Math.min(left + 3, columns - 1) * columnStride
  let s00 = 0, s01 = 0, s02 = 0, s03 = 0
  let s10 = 0, s11 = 0, s12 = 0, s13 = 0
  let s20 = 0, s21 = 0, s22 = 0, s23 = 0
  let s30 = 0, s31 = 0, s32 = 0, s33 = 0
  for (let k = 0, i = 0, j = 0; k < inner; k++, i += stepA, j += stepB) {
    const x0 = a[a0 + i], x1 = a[a1 + i], x2 = a[a2 + i], x3 = a[a3 + i]
    const y0 = b[b0 + j], y1 = b[b1 + j], y2 = b[b2 + j], y3 = b[b3 + j]
    s00 += x0 * y0; s01 += x0 * y1; s02 += x0 * y2; s03 += x0 * y3
    s10 += x1 * y0; s11 += x1 * y1; s12 += x1 * y2; s13 += x1 * y3
    s20 += x2 * y0; s21 += x2 * y1; s22 += x2 * y2; s23 += x2 * y3
    s30 += x3 * y0; s31 += x3 * y1; s32 += x3 * y2; s33 += x3 * y3
  }
  tile[0] = s00; tile[1] = s01; tile[2] = s02; tile[3] = s03
  tile[4] = s10; tile[5] = s11; tile[6] = s12; tile[7] = s13
  tile[8] = s20; tile[9] = s21; tile[10] = s22; tile[11] = s23
  tile[12] = s30; tile[13] = s31; tile[14] = s32; tile[15] = s33
}

/** A column that shrinks below this fraction of its length counts as linearly dependent on the previous columns. */
const DEPENDENT = 1e-6

/** Orthonormalises the columns with two passes of Gram–Schmidt, which is numerically sufficient. A linearly dependent column becomes 0. */
export function orthonormalise(matrix: Float32Array, rows: number, columns: number): void {
  const m = Float64Array.from(matrix)
  const dot = (a: number, b: number) => {
    let sum = 0
    for (let i = 0; i < rows; i++) sum += m[i * columns + a]! * m[i * columns + b]!
    return sum
  }
  const scaleColumn = (j: number, by: number) => {
    for (let i = 0; i < rows; i++) m[i * columns + j] = by === 0 ? 0 : m[i * columns + j]! * by
  }
  for (let j = 0; j < columns; j++) {
    const before = Math.sqrt(dot(j, j))
    for (let pass = 0; pass < 2; pass++) {
      for (let k = 0; k < j; k++) {
        const along = dot(j, k)
        for (let i = 0; i < rows; i++) m[i * columns + j] = m[i * columns + j]! - along * m[i * columns + k]!
      }
    }
    const after = Math.sqrt(dot(j, j))
    scaleColumn(j, after > DEPENDENT * before ? 1 / after : 0)
  }
  matrix.set(m)
}

/** Fills every all-zero column of a matrix with standard normal numbers. */
export function fillEmpty(matrix: Float32Array, rows: number, columns: number, seed: number): void {
  const rng = createRng(seed)
  for (let j = 0; j < columns; j++) {
    let empty = true
    for (let i = 0; i < rows && empty; i++) empty = matrix[i * columns + j] === 0
    for (let i = 0; i < rows && empty; i++) matrix[i * columns + j] = rng.normal()
  }
}
