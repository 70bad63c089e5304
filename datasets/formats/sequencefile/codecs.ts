// Hadoop's compression codecs, by the names of their classes.
import zlib from 'node:zlib'
import { InvalidParametersError, MalformedError } from '../../../common/index.ts'
import { asBuffer } from '../../bytes.ts'
import { decompressLz4Block } from '../compression/lz4.ts'
import { MAX_UNIT_BYTES } from '../containers/cursor.ts'
import { kernels } from '../parquet/kernels.ts'
import { quote } from '../tables/common.ts'

const LIMIT = { maxOutputLength: MAX_UNIT_BYTES }
/** Neither Snappy nor LZ4 turns a byte into more than this many. */
const MAX_RATIO = 255

const CODECS = new Map<string, (bytes: Buffer) => Uint8Array>([
  ['DefaultCodec', bytes => zlib.inflateSync(bytes, LIMIT)],
  ['DeflateCodec', bytes => zlib.inflateSync(bytes, LIMIT)],
  ['GzipCodec', bytes => zlib.gunzipSync(bytes, LIMIT)],
  ['SnappyCodec', bytes => decompressFrames(bytes, snappyChunk)],
  ['Lz4Codec', bytes => decompressFrames(bytes, decompressLz4Block)]
])

/** Returns the decompressor for a codec's class name. The decompressor throws MalformedError. */
export function decompressorFor(className: string): (bytes: Buffer) => Buffer {
  const name = className.slice(className.lastIndexOf('.') + 1)
  const codec = CODECS.get(name)
  if (codec === undefined) {
    throw new InvalidParametersError(
      `the SequenceFile codec ${quote(name)} is not supported; write the files with Snappy, LZ4, gzip or deflate`
    )
  }
  return bytes => {
    try {
      return asBuffer(codec(bytes))
    } catch (cause) {
      throw new MalformedError(`the compressed data is damaged or too large (${(cause as Error).message})`, { cause })
    }
  }
}

/** Hadoop frames these codecs itself: each frame has its decompressed size, followed by chunks that each start with their length. */
function decompressFrames(input: Buffer, decompress: (chunk: Buffer, output: Buffer) => number): Buffer {
  const frames: Buffer[] = []
  for (let at = 0, total = 0; at < input.length;) {
    const size = input.readUInt32BE(at)
    at += 4
    total += size
    if (total > Math.min(MAX_UNIT_BYTES, input.length * MAX_RATIO)) throw new Error(`a frame states ${size} bytes`)
    const frame = Buffer.allocUnsafe(size)
    for (let written = 0; written < size;) {
      const end = at + 4 + input.readUInt32BE(at)
      if (end > input.length) throw new Error('a chunk is truncated')
      written += decompress(input.subarray(at + 4, end), frame.subarray(written))
      at = end
    }
    frames.push(frame)
  }
  return frames.length === 1 ? frames[0]! : Buffer.concat(frames)
}

function snappyChunk(chunk: Buffer, output: Buffer): number {
  let size = 0
  for (let i = 0, more = true; more && i < 5; i++) {
    size += (chunk.readUInt8(i) & 0x7f) * 128 ** i
    more = chunk[i]! > 0x7f
  }
  if (size > output.length || !kernels().decompressSnappy(chunk, output.subarray(0, size))) throw new Error('a Snappy chunk is invalid')
  return size
}
