import { loadPart, type Part } from './addon.ts'

/** The weights of one output position add up to this value, unless it has none. */
export const FILTER_UNIT = 2 ** 14

/** A resampling filter along one axis. Output position i is the weighted sum of the `counts[i]` source positions from `starts[i]` on. */
export interface Filter {
  starts: Uint32Array
  counts: Uint32Array
  /** The weights, with the same amount of space for every output position. */
  weights: Uint16Array
}

/** An image in row-major order, with the channels of each pixel next to each other. */
export interface Pixels {
  data: Uint8Array | Float32Array
  height: number
  width: number
  channels: number
}

interface ImagePart {
  resample(source: Uint8Array, width: number, channels: number, into: Uint8Array, ...filters: (Uint32Array | Uint16Array)[]): void
  lookUp(source: Uint8Array, first: number, step: number, table: Float32Array, into: Float32Array): void
}

let part: Part<ImagePart> | undefined

/** Filters an image vertically and then horizontally. Bytes are filtered in C++ if the addon is available, with the same result. */
export function resample(image: Pixels, rows: Filter, columns: Filter): Pixels {
  part ??= loadPart<ImagePart>('image')
  const { data, width, channels } = image
  if (part.module === undefined || data instanceof Float32Array) return referenceResample(image, rows, columns)
  const into = new Uint8Array(rows.starts.length * columns.starts.length * channels)
  part.module.resample(data, width, channels, into, rows.starts, rows.counts, rows.weights, columns.starts, columns.counts, columns.weights)
  return { data: into, height: rows.starts.length, width: columns.starts.length, channels }
}

/** Converts one channel of interleaved bytes to floats, by looking each byte up in a table of 256 values. It fills `into`. */
export function lookUpChannel(bytes: Uint8Array, channel: number, channels: number, table: Float32Array, into: Float32Array): void {
  part ??= loadPart<ImagePart>('image')
  if (part.module !== undefined) part.module.lookUp(bytes, channel, channels, table, into)
  else for (let i = 0, at = channel; i < into.length; i++, at += channels) into[i] = table[bytes[at]!]!
}

/** The TypeScript implementation of {@link resample}. Bytes are rounded to 1/256 after the vertical pass, and floats are not rounded. */
export function referenceResample({ data, width, channels }: Pixels, rows: Filter, columns: Filter): Pixels {
  const [outHeight, outWidth] = [rows.starts.length, columns.starts.length]
  const [rowStride, columnStride] = [rows.weights.length / outHeight, columns.weights.length / outWidth]
  const bytes = data instanceof Uint8Array
  const into = new (bytes ? Uint8Array : Float32Array)(outHeight * outWidth * channels)
  const row = new Float64Array(width * channels)
  const first = channels * columns.starts.reduce((least, start) => Math.min(least, start), width)
  const end = channels * columns.starts.reduce((most, start, x) => Math.max(most, start + columns.counts[x]!), 0)
  for (let y = 0, out = 0; y < outHeight; y++) {
    row.fill(0)
    for (let k = 0; k < rows.counts[y]!; k++) {
      const weight = rows.weights[y * rowStride + k]! / FILTER_UNIT
      const from = (rows.starts[y]! + k) * row.length
      for (let i = first; i < end; i++) row[i] = row[i]! + weight * data[from + i]!
    }
    if (bytes) for (let i = first; i < end; i++) row[i] = Math.floor(row[i]! * 256 + 0.5) / 256
    for (let x = 0; x < outWidth; x++) {
      for (let c = 0; c < channels; c++) {
        let sum = 0
        for (let k = 0, at = columns.starts[x]! * channels + c; k < columns.counts[x]!; k++, at += channels)
          sum += columns.weights[x * columnStride + k]! * row[at]!
        into[out++] = sum / FILTER_UNIT + (bytes ? 0.5 : 0)
      }
    }
  }
  return { data: into, height: outHeight, width: outWidth, channels }
}
