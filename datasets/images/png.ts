import { crc32, inflateSync } from 'node:zlib'
import type { Pixels } from '../../native/index.ts'
import { withChannels } from './pixels.ts'

/** sharp needs about a millisecond for any file, but it is faster than this decoder for images with more pixels than this. */
const MAX_SMALL_PIXELS = 256 * 256
const SIGNATURE = Buffer.from('\x89PNG\r\n\x1a\n', 'latin1')
const [IHDR, PLTE, IDAT, IEND, EXIF] = ['IHDR', 'PLTE', 'IDAT', 'IEND', 'eXIf'].map(name => Buffer.from(name).readUInt32BE())
const PALETTE = 3
/** The number of values per pixel for each colour type. */
const CHANNELS = [1, undefined, 3, 1, 2, undefined, 4]

/** The chunks of a PNG file. */
export interface Png {
  height: number
  width: number
  bits: number
  colourType: number
  /** Whether the file is interlaced or has an EXIF block. */
  special: boolean
  palette?: Buffer
  data: Buffer[]
}

/** Splits a PNG file into its chunks and verifies their checksums. It returns undefined if the file is not a PNG file or is damaged. */
export function readPng(file: Buffer): Png | undefined {
  if (file.length < 33 || SIGNATURE.compare(file, 0, 8) !== 0 || file.readUInt32BE(12) !== IHDR) return undefined
  const [width, height] = [file.readUInt32BE(16), file.readUInt32BE(20)]
  const png: Png = { height, width, bits: file[24]!, colourType: file[25]!, special: file[28] !== 0, data: [] }
  for (let at = 8; at + 12 <= file.length;) {
    const end = at + 8 + file.readUInt32BE(at)
    const type = file.readUInt32BE(at + 4)
    if (type === IEND) return png.data.length > 0 ? png : undefined
    if (end + 4 > file.length || crc32(file.subarray(at + 4, end)) !== file.readUInt32BE(end)) return undefined
    if (type === IDAT) png.data.push(file.subarray(at + 8, end))
    else if (type === PLTE) png.palette = file.subarray(at + 8, end)
    else if (type === EXIF) png.special = true
    at = end + 4
  }
  return undefined
}

/** Decodes a small PNG file with 8 bits per value. It returns undefined for any other, so that the caller can use a complete decoder. */
export function decodeSmallPng({ height, width, bits, colourType, special, palette, data }: Png): Pixels | undefined {
  const channels = CHANNELS[colourType]
  if (channels === undefined || bits !== 8 || special || height * width === 0 || height * width > MAX_SMALL_PIXELS) return undefined
  const size = height * (1 + width * channels)
  let rows: Buffer
  try {
    rows = inflateSync(data.length === 1 ? data[0]! : Buffer.concat(data), { maxOutputLength: size, chunkSize: size + 64 })
  } catch {
    // The complete decoder says what is wrong with the file.
    return undefined
  }
  const values = rows.length === size ? unfilter(rows, height, width * channels, channels) : undefined
  if (values === undefined) return undefined
  if (colourType !== PALETTE) return withChannels({ data: values, height, width, channels }, channels < 3 ? 1 : 3)
  if (palette === undefined) return undefined
  const colours = new Uint8Array(3 * values.length)
  for (let i = 0; i < values.length; i++) for (let c = 0; c < 3; c++) colours[3 * i + c] = palette[3 * values[i]! + c] ?? 0
  return { data: colours, height, width, channels: 3 }
}

/** Undoes the filter that each row names in its first byte. It returns undefined if there is an unknown filter. */
function unfilter(rows: Uint8Array, height: number, length: number, step: number): Uint8Array | undefined {
  // The filters treat the row above the image as zeros, so the array starts with such a row.
  const out = new Uint8Array((height + 1) * length)
  for (let start = length, from = 0; start < out.length; start += length) {
    const filter = rows[from++]!
    if (filter > 4) return undefined
    for (let i = 0, at = start; i < length; i++, at++) {
      const left = i < step ? 0 : out[at - step]!
      const above = out[at - length]!
      let prediction = 0
      if (filter === 4) prediction = paeth(left, above, i < step ? 0 : out[at - length - step]!)
      else if (filter === 1) prediction = left
      else if (filter === 2) prediction = above
      else if (filter === 3) prediction = (left + above) >> 1
      out[at] = rows[from++]! + prediction
    }
  }
  return out.subarray(length)
}

function paeth(left: number, above: number, corner: number): number {
  const toLeft = Math.abs(above - corner)
  const toAbove = Math.abs(left - corner)
  const toCorner = Math.abs(left + above - 2 * corner)
  if (toLeft <= toAbove && toLeft <= toCorner) return left
  return toAbove <= toCorner ? above : corner
}
