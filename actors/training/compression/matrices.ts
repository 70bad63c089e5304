import { createRng } from '../../../common/index.ts'

/** A tensor of two dimensions or more in the flat parameters, as a matrix of its first dimension by all others, row by row. */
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

/** into ← into·keep + scale·op(a)·op(b), op(a) of rows × inner and op(b) of inner × columns; sums in float64, in ascending order. */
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

/** Columns that are shorter than this part of what they were are a sum of the ones before. */
const DEPENDENT = 1e-6

/** Gram–Schmidt on the columns of a matrix, twice over, which is enough; a column that depends on those before becomes 0. */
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

/** Standard normal numbers in those columns of a matrix that hold nothing but 0. */
export function fillEmpty(matrix: Float32Array, rows: number, columns: number, seed: number): void {
  const rng = createRng(seed)
  for (let j = 0; j < columns; j++) {
    let empty = true
    for (let i = 0; i < rows && empty; i++) empty = matrix[i * columns + j] === 0
    for (let i = 0; i < rows && empty; i++) matrix[i * columns + j] = rng.normal()
  }
}
