/** The number of 8-bit codes that share one scale. */
export const INT8_BLOCK = 4096

/**
 * The forms of SGD, which differ in where the learning rate α is applied. g' is the mean gradient with weight decay, and m the momentum:
 *
 *     plain:             w ← w − α·g'
 *     caffe:             v ← m·v + α·g';  w ← w − v
 *     caffe-nesterov:    v ← m·v + α·g';  w ← w − ((1+m)·v − m·v_old)
 *     pytorch:           v ← m·v + g';    w ← w − α·v
 *     pytorch-nesterov:  v ← m·v + g';    w ← w − α·(g' + m·v)
 */
export const SGD_FORMS = ['plain', 'caffe', 'caffe-nesterov', 'pytorch', 'pytorch-nesterov'] as const

/**
 * Kernels on flat float32 arrays. Every product, sum, quotient and root is rounded to float32, and there are no fused multiply-adds. A
 * reduction accumulates in float64 over 16 lanes (element i goes to lane i mod 16) and sums the lanes pairwise (16 → 8 → 4 → 2 → 1). So all
 * implementations are bit-identical, except for the payload of a NaN.
 *
 * The arrays of one call must have the same length, and must not overlap unless they are the same array. Every update rule uses
 * g' = (g·scale + decay·w) + l1·sign(w) and takes its scalars as float32 in this order, where `rate` is the learning rate:
 *
 *     sgd       scale decay l1 rate momentum 1+momentum
 *     adagrad   scale decay l1 rate ε
 *     adadelta  scale decay l1 rate ε ρ 1−ρ
 *     rmsprop   scale decay l1 rate ε ρ 1−ρ momentum
 *     adam      scale decay l1 rate ε β₁ 1−β₁ β₂ 1−β₂ root keep
 *     lamb      scale 0     l1 rate ε β₁ 1−β₁ β₂ 1−β₂ root mean decay
 */
export interface Kernels {
  /** into[i] = from[i] + into[i] */
  add(into: Float32Array, from: Float32Array): void
  /** into[i] += factor · (from[i] − into[i]) */
  blend(into: Float32Array, from: Float32Array, factor: number): void
  /** into[i] = alpha · into[i] + beta · from[i] */
  combine(into: Float32Array, from: Float32Array, alpha: number, beta: number): void
  /** into[i] += factor · from[i] */
  addScaled(into: Float32Array, from: Float32Array, factor: number): void
  /** into[i] = factor · into[i] */
  scale(into: Float32Array, factor: number): void
  /** into[i] = (from[0][i] + from[1][i] + …) ÷ from.length; `into` may be one of the inputs */
  average(into: Float32Array, from: readonly Float32Array[]): void

  /** Σ x[i]·y[i] in float64, with exact products */
  dot(x: Float32Array, y: Float32Array): number
  /** Σ x[i]² in float64: the square of the L2 norm; it cannot overflow */
  sumSquares(x: Float32Array): number
  /** Σ |x[i]| in float64: the L1 norm */
  sumAbs(x: Float32Array): number
  /** max |x[i]|, ignoring NaNs; 0 for an empty array */
  maxAbs(x: Float32Array): number

  /** Converts to little-endian IEEE half precision, rounding to nearest even. `into` has 2 bytes per float and need not be aligned. */
  packHalf(from: Float32Array, into: Uint8Array): void
  unpackHalf(from: Uint8Array, into: Float32Array): void
  /** Like {@link packHalf}, but converts to bfloat16, the upper half of a float32. */
  packBfloat(from: Float32Array, into: Uint8Array): void
  unpackBfloat(from: Uint8Array, into: Float32Array): void
  /**
   * Quantizes blocks of {@link INT8_BLOCK} floats (the last may be shorter). A block is stored as its scale u = max|x| ÷ 127, a
   * little-endian float32, followed by one int8 per float: x·(1÷u) rounded to nearest even, or 0 for NaN. `into` has `int8Bytes(n)` bytes.
   */
  packInt8(from: Float32Array, into: Uint8Array): void
  /** into[i] = u · code[i] */
  unpackInt8(from: Uint8Array, into: Float32Array): void

  /** Selects the `indices.length` elements of largest magnitude, in index order. NaN counts as largest, and ties go to the lower index. */
  topK(x: Float32Array, indices: Uint32Array, values: Float32Array): void
  /** into[indices[j]] += values[j], in order. @returns false, with nothing written, if an index is out of range */
  scatterAdd(into: Float32Array, indices: Uint32Array, values: Float32Array): boolean
  /**
   * For each element with |r| > threshold, writes its index, with bit 31 set if r is negative, and subtracts the threshold from |r|. It
   * proceeds in index order and stops when `words` is full.
   *
   * @returns the number of indices written
   */
  encodeThreshold(residual: Float32Array, threshold: number, words: Uint32Array): number
  /** into[index] ± threshold for each word, in order. @returns false, with nothing written, if an index is out of range */
  decodeThreshold(words: Uint32Array, threshold: number, into: Float32Array): boolean
  /**
   * The dense form of {@link encodeThreshold}: 2 bits per float, low bits first (1 is +threshold, 2 is −threshold).
   *
   * @returns the number of nonzero codes
   */
  encodeBitmap(residual: Float32Array, threshold: number, bytes: Uint8Array): number
  decodeBitmap(bytes: Uint8Array, threshold: number, into: Float32Array): void

  /** @param form - an index into {@link SGD_FORMS}. The `plain` form does not use `v`. */
  sgd(form: number, w: Float32Array, g: Float32Array, v: Float32Array | undefined, scalars: Float32Array): void
  /** h ← h + g'²; w ← w − α·g' ÷ (√h + ε) */
  adagrad(w: Float32Array, g: Float32Array, h: Float32Array, scalars: Float32Array): void
  /** h ← ρh + (1−ρ)g'²; s = √((u+ε) ÷ (h+ε)) · g'; u ← ρu + (1−ρ)s²; w ← w − α·s */
  adadelta(w: Float32Array, g: Float32Array, h: Float32Array, u: Float32Array, scalars: Float32Array): void
  /** h ← ρh + (1−ρ)g'²; without b: w ← w − α·g' ÷ (√h + ε); with: b ← m·b + g' ÷ (√h + ε), w ← w − α·b */
  rmsprop(w: Float32Array, g: Float32Array, h: Float32Array, b: Float32Array | undefined, scalars: Float32Array): void
  /** m ← β₁m + (1−β₁)g'; v ← β₂v + (1−β₂)g'²; w ← keep·w − α·m ÷ (√v·root + ε) */
  adam(w: Float32Array, g: Float32Array, m: Float32Array, v: Float32Array, scalars: Float32Array): void
  /**
   * Updates the moments like {@link adam}. With u = m·mean ÷ (√v·root + ε) + decay·w, it returns Σ w² and Σ u², summed like {@link
   * sumSquares}.
   */
  lambMoments(w: Float32Array, g: Float32Array, m: Float32Array, v: Float32Array, scalars: Float32Array): [number, number]
  /** w ← w − α·u */
  lambApply(w: Float32Array, m: Float32Array, v: Float32Array, scalars: Float32Array): void

  /** Returns the unsigned CRC-32C. @param seed - the checksum of the preceding data. @default 0 */
  checksum(bytes: Uint8Array, seed?: number): number
}

/** Returns the size of `n` floats after {@link Kernels.packInt8}, which is 3.996 times smaller. */
export function int8Bytes(n: number): number {
  return n + 4 * Math.ceil(n / INT8_BLOCK)
}
