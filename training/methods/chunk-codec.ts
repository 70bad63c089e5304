import { type GroupLayout, type Matrix, topK } from '../toolkit/api.ts'
import { cosineTransform } from './dct.ts'
import { packBits, quantize, unpackBits } from './quantization.ts'

/** The value of {@link ChunkSettings.bits} that sends values as float32. */
export const UNQUANTIZED = 32

/** How a {@link ChunkCodec} divides tensors and what it sends of them. */
export interface ChunkSettings {
  /** The largest side of a chunk. */
  chunk: number
  /** Returns how many values to send from a chunk of `area` values. The result is clamped to between 1 and `area`. */
  count(area: number): number
  /** Whether the values are chosen from the chunk's discrete cosine transform. */
  dct: boolean
  /** The bits per value: at most 8, or {@link UNQUANTIZED}. */
  bits: number
  /** Whether a value is averaged over the ranks that sent it, or over all ranks with zeros for the others. */
  average: 'senders' | 'all'
}

/** A tensor, its division into chunks of `height` × `width`, and its part of the payload. A vector is a matrix with one row. */
interface Tensor extends Matrix {
  height: number
  width: number
  /** The number of values that are sent of each chunk, and of the whole tensor. */
  k: number
  entries: number
  /** The bits of an index within a chunk, and of a whole entry: the index and, above it, the bin of a quantized value. */
  indexBits: number
  entryBits: number
  /** The payload has the values, or the table of their bins, from `start`, and then the packed entries from `packed` to `end`. */
  start: number
  packed: number
  end: number
}

/**
 * The compression that DeMo and SparseLoCo share. It divides each tensor into equal rectangular chunks, and keeps the values of largest
 * magnitude in each chunk. Its methods work on all the weights, without the running statistics.
 */
export class ChunkCodec {
  /** The size of a payload in 32-bit words. */
  readonly words: number
  readonly #settings: ChunkSettings
  readonly #tensors: Tensor[]

  constructor(settings: ChunkSettings, layout: GroupLayout) {
    const { chunk, bits } = settings
    let end = 0
    this.#settings = settings
    this.#tensors = tensorsOf(layout).map(matrix => {
      const [height, width] = [largestDivisor(matrix.rows, chunk), largestDivisor(matrix.columns, chunk)]
      const area = height * width
      const k = Math.max(1, Math.min(area, settings.count(area)))
      const entries = ((matrix.rows * matrix.columns) / area) * k
      const indexBits = Math.max(1, 32 - Math.clz32(area - 1))
      const entryBits = indexBits + (bits === UNQUANTIZED ? 0 : bits)
      const start = end
      const packed = start + (bits === UNQUANTIZED ? entries : 2 ** bits)
      end = packed + Math.ceil((entries * entryBits) / 32)
      return { ...matrix, height, width, k, entries, indexBits, entryBits, start, packed, end }
    })
    this.words = end
  }

  /** Writes the payload for `from`. */
  encode(payload: Float32Array, from: Float32Array): void {
    for (const tensor of this.#tensors) {
      const { offset, rows, columns, height, width, k } = tensor
      const band = new Float32Array(height * columns)
      const block = new Float32Array(height * width)
      const indices = new Uint32Array(tensor.entries)
      const values = new Float32Array(tensor.entries)
      for (let top = 0, first = 0; top < rows; top += height) {
        band.set(from.subarray(offset + top * columns, offset + (top + height) * columns))
        if (this.#settings.dct) cosineTransform(band, height, width, false)
        for (let left = 0; left < columns; left += width, first += k) {
          for (let y = 0; y < height; y++) for (let x = 0; x < width; x++) block[y * width + x] = band[y * columns + left + x]
          topK(block, indices.subarray(first, first + k), values.subarray(first, first + k))
        }
      }
      const floats = payload.subarray(tensor.start, tensor.packed)
      if (this.#settings.bits === UNQUANTIZED) floats.set(values)
      else for (const [i, code] of quantize(values, floats).entries()) indices[i] |= code << tensor.indexBits
      packBits(indices, tensor.entryBits, payload.subarray(tensor.packed, tensor.end))
    }
  }

  /** Adds `factor` times the weighted mean of the decoded payloads to `into`. The weights must be positive. */
  addMean(into: Float32Array, factor: number, payloads: readonly { payload: Float32Array; weight: number }[]): void {
    const total = payloads.reduce((sum, { weight }) => sum + weight, 0)
    const overAll = this.#settings.average === 'all'
    for (const tensor of this.#tensors) {
      const { offset, rows, columns, height, width, k } = tensor
      const band = new Float32Array(height * columns)
      const sums = new Float64Array(height * width)
      const weights = new Float64Array(height * width)
      const senders = payloads.map(({ payload, weight }) => ({ weight, ...this.#decode(tensor, payload) }))
      for (let top = 0, first = 0; top < rows; top += height) {
        band.fill(0)
        for (let left = 0; left < columns; left += width, first += k) {
          // A typed array ignores a write beyond its end, so an invalid index from a peer has no effect.
          for (const { indices, values, weight } of senders) {
            for (let i = first; i < first + k; i++) {
              sums[indices[i]] += weight * values[i]
              weights[indices[i]] += weight
            }
          }
          // Few values of a chunk are sent, so only those are visited, and cleared for the next chunk.
          for (const { indices } of senders) {
            for (let i = first; i < first + k; i++) {
              const at = indices[i]
              if (!(weights[at] > 0)) continue
              band[Math.floor(at / width) * columns + left + (at % width)] = sums[at] / (overAll ? total : weights[at])
              sums[at] = 0
              weights[at] = 0
            }
          }
        }
        if (this.#settings.dct) cosineTransform(band, height, width, true)
        const start = offset + top * columns
        for (let i = 0; i < band.length; i++) into[start + i] += factor * band[i]
      }
    }
  }

  #decode(tensor: Tensor, payload: Float32Array): { indices: Uint32Array; values: Float32Array } {
    const { indexBits } = tensor
    const floats = payload.subarray(tensor.start, tensor.packed)
    const entries = unpackBits(payload.subarray(tensor.packed, tensor.end), tensor.entryBits, tensor.entries)
    if (this.#settings.bits === UNQUANTIZED) return { indices: entries, values: floats }
    return {
      indices: entries.map(entry => entry & ((1 << indexBits) - 1)),
      values: Float32Array.from(entries, entry => floats[entry >>> indexBits])
    }
  }
}

/** Divides the weights into the known matrices and the vectors between them. */
function tensorsOf({ size, statistics = 0, matrices = [], tensors = [] }: GroupLayout): Matrix[] {
  const matrixAt = new Map(matrices.map(matrix => [matrix.offset, matrix]))
  const matrixBounds = matrices.flatMap(({ offset, rows, columns }) => [offset, offset + rows * columns])
  const bounds = [...new Set([0, size - statistics, ...matrixBounds, ...tensors.map(({ offset }) => offset)])].sort((a, b) => a - b)
  return bounds.slice(0, -1).map((offset, i) => matrixAt.get(offset) ?? { offset, rows: 1, columns: bounds[i + 1] - offset })
}

function largestDivisor(n: number, limit: number): number {
  let divisor = Math.min(n, limit)
  while (n % divisor !== 0) divisor--
  return divisor
}
