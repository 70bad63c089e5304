import { MalformedError } from '../../common/index.ts'
import type { Pixels } from '../../native/index.ts'
import { checkSize, withChannels } from './pixels.ts'

const FILE_HEADER_BYTES = 14
/** The size of the header that OS/2 and Windows 2 wrote. All later headers start with the same 40 bytes. */
const CORE_HEADER_BYTES = 12
const [UNCOMPRESSED, RLE8, RLE4, BIT_FIELDS] = [0, 1, 2, 3]

export function isBmp(file: Buffer): boolean {
  return file[0] === 0x42 && file[1] === 0x4d
}

/**
 * Decodes a Windows bitmap. One whose palette has only greys gives one channel.
 *
 * @throws MalformedError whose message completes a sentence about the file
 */
export function decodeBmp(file: Buffer): Pixels {
  const headerBytes = file.length < 18 ? 0 : file.readUInt32LE(FILE_HEADER_BYTES)
  const core = headerBytes === CORE_HEADER_BYTES
  if ((!core && headerBytes < 40) || file.length < FILE_HEADER_BYTES + headerBytes) throw new MalformedError('has a damaged BMP header')
  const width = core ? file.readUInt16LE(18) : file.readInt32LE(18)
  const signedHeight = core ? file.readUInt16LE(20) : file.readInt32LE(22)
  const height = Math.abs(signedHeight)
  const bits = file.readUInt16LE(core ? 24 : 28)
  const compression = core ? UNCOMPRESSED : file.readUInt32LE(30)
  const runLengths = (compression === RLE8 && bits === 8) || (compression === RLE4 && bits === 4)
  const masked = compression === BIT_FIELDS && (bits === 16 || bits === 32) && file.length >= 66
  checkSize(width, height)
  if (!(runLengths || masked || (compression === UNCOMPRESSED && [1, 2, 4, 8, 16, 24, 32].includes(bits))))
    throw new MalformedError(`is a BMP file with ${bits} bits per pixel and compression ${compression}, which is not supported`)

  const start = file.readUInt32LE(10)
  const rowBytes = 4 * Math.ceil((width * bits) / 32)
  if (!runLengths && start + (height - 1) * rowBytes + Math.ceil((width * bits) / 8) > file.length) throw truncated()
  const indices = runLengths ? expandRuns(file.subarray(start), width, height, bits) : undefined
  const valueAt = (row: number, x: number): number => {
    if (indices !== undefined) return indices[row * width + x]!
    const at = start + row * rowBytes + Math.floor((x * bits) / 8)
    return bits >= 8 ? file.readUIntLE(at, bits / 8) : (file[at]! >> (8 - bits - ((x * bits) % 8))) & (2 ** bits - 1)
  }
  const defaultMasks = bits === 16 ? [0x7c00, 0x3e0, 0x1f] : [0xff0000, 0xff00, 0xff]
  const masks = masked ? [54, 58, 62].map(at => file.readUInt32LE(at)) : defaultMasks
  const palette = file.subarray(FILE_HEADER_BYTES + headerBytes, start)
  const entryBytes = core ? 3 : 4
  const data = new Uint8Array(3 * height * width)
  let grey = bits <= 8
  for (let y = 0, out = 0; y < height; y++) {
    for (let x = 0; x < width; x++, out += 3) {
      const value = valueAt(signedHeight < 0 ? y : height - 1 - y, x)
      for (let c = 0; c < 3; c++)
        data[out + c] = bits <= 8 ? (palette[entryBytes * value + 2 - c] ?? 0) : (255 * ((value & masks[c]!) >>> 0)) / masks[c]!
      grey &&= data[out] === data[out + 1] && data[out] === data[out + 2]
    }
  }
  return withChannels({ data, height, width, channels: 3 }, grey ? 1 : 3)
}

/** Expands run-length encoded rows to one palette index per pixel. */
function expandRuns(runs: Buffer, width: number, height: number, bits: number): Uint8Array {
  const indices = new Uint8Array(height * width)
  let [x, y] = [0, 0]
  const put = (byte: number, i: number): void => {
    if (x < width) indices[y * width + x++] = bits === 8 ? byte : (byte >> (i % 2 === 0 ? 4 : 0)) & 15
  }
  for (let at = 0; y < height && !(y === height - 1 && x === width);) {
    if (at + 2 > runs.length) throw truncated()
    const [count, code] = [runs[at++]!, runs[at++]!]
    if (count > 0) for (let i = 0; i < count; i++) put(code, i)
    else if (code === 0) [x, y] = [0, y + 1]
    else if (code === 1) break
    else {
      const length = code === 2 ? 2 : Math.ceil((code * bits) / 8)
      if (at + length > runs.length) throw truncated()
      if (code === 2) [x, y] = [x + runs[at]!, y + runs[at + 1]!]
      else for (let i = 0; i < code; i++) put(runs[at + (bits === 8 ? i : i >> 1)]!, i)
      at += length + (length % 2)
    }
  }
  return indices
}

function truncated(): Error {
  return new MalformedError('is a truncated BMP file')
}
