// Snappy is the default codec of Parquet writers, and most of the time to read a file goes into it. This decoder copies words and whole
// literals where hyparquet's copies single bytes. The format is in https://github.com/google/snappy/blob/main/format_description.txt.

/** Short literals and copies move whole words, so they may write up to this many bytes past their end. */
const SLACK_BYTES = 16

/**
 * Decompresses a raw Snappy block of `size` bytes. The result ends at a multiple of 8 bytes in its buffer, so that the numbers at the end
 * of a page can be viewed as a typed array without a copy.
 */
export function decompressSnappy(input: Uint8Array, size: number): Uint8Array {
  // No element gives more than 64 bytes for 3.
  if (size > input.length * 22) throw new Error('a Snappy block is too short for its size')
  const start = -size & 7
  const end = start + size
  const output = new Uint8Array(Buffer.allocUnsafeSlow(end + SLACK_BYTES).buffer)
  const source = new DataView(input.buffer, input.byteOffset, input.length)
  const target = new DataView(output.buffer)
  const inputEnd = input.length
  let read = 0
  let written = start
  while (input[read++] > 127);
  while (read < inputEnd) {
    const tag = input[read++]
    const kind = tag & 3
    let length = (tag >> 2) + 1
    if (kind === 0) {
      if (length <= 8 && read + 8 <= inputEnd && written <= end) {
        target.setInt32(written, source.getInt32(read, true), true)
        target.setInt32(written + 4, source.getInt32(read + 4, true), true)
      } else {
        if (length > 60) {
          const lengthBytes = length - 60
          length = 1
          for (let i = 0; i < lengthBytes; i++) length += source.getUint8(read++) * 256 ** i
        }
        if (read + length > inputEnd || written + length > end) break
        if (length > 64) output.set(input.subarray(read, read + length), written)
        else for (let i = 0; i < length; i++) output[written + i] = input[read + i]
      }
      read += length
    } else {
      let distance: number
      if (kind === 1) {
        length = ((tag >> 2) & 7) + 4
        distance = ((tag >> 5) << 8) | source.getUint8(read++)
      } else {
        distance = kind === 2 ? source.getUint16(read, true) : source.getInt32(read, true)
        read += kind === 2 ? 2 : 4
      }
      const from = written - distance
      if (distance <= 0 || from < start || written + length > end) break
      if (distance >= 4) for (let i = 0; i < length; i += 4) target.setInt32(written + i, target.getInt32(from + i, true), true)
      else for (let i = 0; i < length; i++) output[written + i] = output[from + i]
    }
    written += length
  }
  if (written !== end || read !== inputEnd) throw new Error('a Snappy block is invalid')
  return output.subarray(start, end)
}
