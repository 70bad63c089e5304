// Decompresses LZ4. The Parquet library's decoder neither returns a block's size nor continues from an earlier block.
import { check } from '../damage.ts'

const FRAME_MAGIC = 0x184d2204
/** No byte turns into more than this many. */
const MAX_RATIO = 255

/**
 * Decompresses a frame of known size.
 *
 * @see https://github.com/lz4/lz4/blob/dev/doc/lz4_Frame_format.md
 */
export function decompressLz4Frame(frame: Buffer, size: number): Buffer {
  check(frame.readUInt32LE(0) === FRAME_MAGIC && size <= frame.length * MAX_RATIO, 'an LZ4 frame is invalid')
  const flags = frame[4]
  const [hasDictionary, hasSize, hasBlockChecksums] = [flags & 1, flags & 8, flags & 16]
  const output = Buffer.allocUnsafeSlow(size)
  let written = 0
  for (let at = 7 + (hasSize ? 8 : 0) + (hasDictionary ? 4 : 0); frame.readUInt32LE(at) !== 0;) {
    const header = frame.readUInt32LE(at)
    const [isStored, length] = [header >>> 31, header & 0x7fffffff]
    const block = frame.subarray(at + 4, at + 4 + length)
    written = isStored ? written + block.copy(output, written) : decompressLz4Block(block, output, written)
    at += 4 + length + (hasBlockChecksums ? 4 : 0)
  }
  check(written === size, `an LZ4 frame has ${written} bytes instead of ${size}`)
  return output
}

/**
 * Decompresses a block into `output` from `start` on, and returns where it ends. The block may refer to the bytes before `start`.
 *
 * @see https://github.com/lz4/lz4/blob/dev/doc/lz4_Block_format.md
 */
export function decompressLz4Block(chunk: Buffer, output: Buffer, start = 0): number {
  let [read, written] = [0, start]
  const lengthFrom = (nibble: number): number => {
    let length = nibble
    for (let byte = nibble === 15 ? 255 : 0; byte === 255; length += byte) byte = chunk.readUInt8(read++)
    return length
  }
  while (true) {
    const token = chunk.readUInt8(read++)
    const literals = lengthFrom(token >> 4)
    if (read + literals > chunk.length || written + literals > output.length) throw new Error('an LZ4 literal is too long')
    if (literals > 32) chunk.copy(output, written, read, read + literals)
    else for (let i = 0; i < literals; i++) output[written + i] = chunk[read + i]!
    read += literals
    written += literals
    if (read === chunk.length) return written
    const distance = chunk.readUInt16LE(read)
    read += 2
    const end = written + lengthFrom(token & 15) + 4
    if (distance === 0 || distance > written || end > output.length) throw new Error('an LZ4 match is out of range')
    for (; written < end; written++) output[written] = output[written - distance]!
  }
}
