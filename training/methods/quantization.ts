/** The bins of {@link quantize} together span this many standard deviations. */
const RANGE_IN_DEVIATIONS = 6

/** Rounds like Python and PyTorch, which round a half to the even neighbour. */
export function roundHalfEven(x: number): number {
  const up = Math.round(x)
  return up - x === 0.5 && up % 2 !== 0 ? up - 1 : up
}

/**
 * Sorts values into bins of equal width around their mean, as SparseLoCo does.
 *
 * @param table - has one float per bin, and receives the mean of each bin's values
 * @returns the bin of each value
 */
export function quantize(values: Float32Array, table: Float32Array): Uint8Array {
  const bins = table.length
  const mean = values.reduce((sum, value) => sum + value, 0) / values.length
  const squares = values.reduce((sum, value) => sum + (value - mean) * (value - mean), 0)
  // A single value has no deviation, and equal values have a deviation of 0. Any width puts them into the middle bin.
  const width = (RANGE_IN_DEVIATIONS * Math.sqrt(squares / (values.length - 1))) / bins || 1
  const codes = new Uint8Array(values.length)
  const sums = new Float64Array(bins)
  const counts = new Float64Array(bins)
  for (let i = 0; i < values.length; i++) {
    codes[i] = Math.max(0, Math.min(bins - 1, roundHalfEven((values[i] - mean) / width + bins / 2)))
    sums[codes[i]] += values[i]
    counts[codes[i]]++
  }
  for (let bin = 0; bin < bins; bin++) table[bin] = counts[bin] === 0 ? 0 : sums[bin] / counts[bin]
  return codes
}

const wordsOf = (floats: Float32Array) => new Uint32Array(floats.buffer, floats.byteOffset, floats.length)

/** Stores integers of `bits` bits each, from 1 to 31, without gaps in the raw bits of `into`. */
export function packBits(values: Uint32Array, bits: number, into: Float32Array): void {
  const words = wordsOf(into).fill(0)
  for (let i = 0; i < values.length; i++) {
    const word = Math.floor((i * bits) / 32)
    const shift = (i * bits) % 32
    words[word] |= values[i] << shift
    if (shift + bits > 32) words[word + 1] |= values[i] >>> (32 - shift)
  }
}

/** Reads `count` integers that {@link packBits} has stored. */
export function unpackBits(from: Float32Array, bits: number, count: number): Uint32Array {
  const words = wordsOf(from)
  const values = new Uint32Array(count)
  for (let i = 0; i < count; i++) {
    const word = Math.floor((i * bits) / 32)
    const shift = (i * bits) % 32
    const high = shift + bits > 32 ? words[word + 1] << (32 - shift) : 0
    values[i] = ((words[word] >>> shift) | high) & (2 ** bits - 1)
  }
  return values
}
