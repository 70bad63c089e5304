import { sumSquares } from '../../native/index.ts'

/** Returns the index of the first NaN or infinity in `values`, or -1 if there is none. */
export function firstNonFinite(values: Float32Array): number {
  // The kernel sums in float64, where the squares of finite float32 values cannot overflow.
  return Number.isFinite(sumSquares(values)) ? -1 : values.findIndex(value => !Number.isFinite(value))
}
