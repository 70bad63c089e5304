import { matmul } from '../toolkit/api.ts'

const bases = new Map<number, Float32Array>()

/** Returns the orthonormal DCT-II matrix of size n. Row k holds the cosine of frequency k. */
function basis(n: number): Float32Array {
  const known = bases.get(n)
  if (known !== undefined) return known
  const matrix = Float32Array.from({ length: n * n }, (_, at) => {
    const [k, i] = [Math.floor(at / n), at % n]
    return Math.sqrt((k === 0 ? 1 : 2) / n) * Math.cos((Math.PI * k * (2 * i + 1)) / (2 * n))
  })
  bases.set(n, matrix)
  return matrix
}

/**
 * Replaces each chunk of a band with its two-dimensional discrete cosine transform, or with the inverse. A band is a row-major matrix of
 * `height` rows, in which chunks of `width` columns lie side by side. Two products transform all of them.
 */
export function cosineTransform(band: Float32Array, height: number, width: number, inverse: boolean): void {
  if (height > 1) matmul(band, basis(height), band, { rows: height, inner: height, columns: band.length / height, transposeA: inverse })
  if (width > 1) matmul(band, band, basis(width), { rows: band.length / width, inner: width, columns: width, transposeB: !inverse })
}
