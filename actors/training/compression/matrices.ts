import { createRng } from '../../../common/index.ts'

/** A parameter tensor with at least two dimensions, viewed as a row-major matrix of its first dimension by all the others. */
export interface Matrix {
  offset: number
  rows: number
  columns: number
}

/** The matrices among a model's parameters. */
export function matricesOf(parameters: readonly { offset: number; size: number; shape: readonly number[] }[]): Matrix[] {
  return parameters.flatMap(({ offset, size, shape }) => {
    const rows = shape[0]!
    return shape.length < 2 || size === 0 ? [] : [{ offset, rows, columns: size / rows }]
  })
}

/**
 * Computes into ← keep·into + scale·op(a)·op(b), where op(a) is rows × inner and op(b) is inner × columns. It sums in float64, in order.
 */
export function multiply(
  into: Float32Array,
  a: Float32Array,
  b: Float32Array,
  shape: { rows: number; inner: number; columns: number; transposeA: boolean; transposeB: boolean; scale: number; keep: number }
): void {
  const { rows, inner, columns, transposeA, transposeB, scale, keep } = shape
  for (let i = 0; i < rows; i++) {
    for (let j = 0; j < columns; j++) {
      let sum = 0
      for (let k = 0; k < inner; k++)
        sum += a[transposeA ? k * rows + i : i * inner + k]! * b[transposeB ? j * inner + k : k * columns + j]!
      const at = i * columns + j
      into[at] = (keep === 0 ? 0 : keep * into[at]!) + scale * sum
    }
  }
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
