// Decompresses whole files as streams. A file may consist of several compressed parts, as `cat` and parallel compressors write it.
import { pipeline, Readable, type Transform } from 'node:stream'
import { ReadableStream as WebStream } from 'node:stream/web'
import zlib from 'node:zlib'
import { type ByteSource, readChecked, sourceChunks } from '../byte-source.ts'
import { check, damageError } from '../damage.ts'

type Chunks = AsyncIterable<Uint8Array>

export const OUTPUT_CHUNK_BYTES = 2 ** 18
/** Decoders in JavaScript expand all of their input at once, so they get it in small slices. */
const SLICE_BYTES = 2 ** 14
const MAX_EXPANDED_BYTES = 2 ** 29
/** The largest window that the `zstd` program accepts by default. */
const MAX_ZSTD_WINDOW_LOG = 27
const ZSTD_MAGIC = 0xfd2fb528
const ZSTD_SKIPPABLE_MAGIC = 0x184d2a5

const CODECS = {
  gzip: { signature: /^1f8b/, decode: gunzip },
  Zstandard: { signature: /^(28b52ffd|5.2a4d18)/, decode: unzstd },
  bzip2: { signature: /^425a683.(314159|177245)/, decode: bunzip2 },
  xz: { signature: /^fd377a585a00/, decode: unxz }
}

export type Compression = keyof typeof CODECS

/** Returns the codec whose signature a file starts with. */
export function compressionOf(head: Uint8Array): Compression | undefined {
  const hex = Buffer.from(head.subarray(0, 8)).toString('hex')
  return (Object.keys(CODECS) as Compression[]).find(name => CODECS[name].signature.test(hex))
}

/** @throws MalformedError if the data is damaged or incomplete */
export async function* decompress(source: ByteSource, compression: Compression): AsyncGenerator<Uint8Array> {
  try {
    for await (const chunk of CODECS[compression].decode(source)) if (chunk.length > 0) yield chunk
  } catch (error) {
    throw damageError(error, source.displayName, compression)
  }
}

/** Passes chunks through a stream of `node:zlib`. Its errors are thrown to the loop that reads the result. */
export function transformed(chunks: Chunks, transform: Transform): Chunks {
  return pipeline(Readable.from(chunks, { highWaterMark: 1 }), transform, () => {})
}

function gunzip(source: ByteSource): Chunks {
  return transformed(sourceChunks(source), zlib.createGunzip({ chunkSize: OUTPUT_CHUNK_BYTES }))
}

/** Drives a decoder that passes its output to a callback while it is being written to. */
async function* pushed(chunks: Chunks, create: (emit: (chunk: Uint8Array) => void) => { write(bytes: Uint8Array): void; end(): void }) {
  const output: Uint8Array[] = []
  let pendingBytes = 0
  const decoder = create(chunk => {
    pendingBytes += chunk.length
    check(pendingBytes <= MAX_EXPANDED_BYTES, `a small part expands to more than ${MAX_EXPANDED_BYTES / 2 ** 20} MiB`)
    output.push(chunk)
  })
  for await (const chunk of chunks) {
    for (let at = 0; at < chunk.length; at += SLICE_BYTES) {
      decoder.write(chunk.subarray(at, at + SLICE_BYTES))
      yield* output.splice(0)
      pendingBytes = 0
    }
  }
  decoder.end()
  yield* output
}

async function* bunzip2(source: ByteSource): Chunks {
  const { default: unbzip2 } = await import('unbzip2-stream')
  yield* pushed(sourceChunks(source), emit =>
    unbzip2()
      .on('data', emit)
      .on('error', error => {
        // The decoder reads past its input if that ends too early.
        throw new Error(error instanceof TypeError ? 'it is cut off' : error.message)
      })
  )
}

/** Some versions of Node.js stop after one frame or accept a frame that is cut off, so the frames are found first. */
async function* unzstd(source: ByteSource): Chunks {
  for (let start = 0, end = 0; start < source.size; start = end) {
    const head = await readChecked(source, start, 8)
    if (head.readUInt32LE(0) >>> 4 === ZSTD_SKIPPABLE_MAGIC) {
      end = start + 8 + head.readUInt32LE(4)
      continue
    }
    end = await zstdFrameEnd(source, start, head)
    const frame = sourceChunks(source, start, end)
    // Node.js has Zstandard from version 22.15 on.
    if (zlib.createZstdDecompress) yield* transformed(frame, zlib.createZstdDecompress({ chunkSize: OUTPUT_CHUNK_BYTES }))
    else {
      const { Decompress } = await import('fzstd')
      yield* pushed(frame, emit => {
        const decoder = new Decompress(emit)
        return { write: bytes => decoder.push(bytes), end: () => decoder.push(new Uint8Array(), true) }
      })
    }
  }
}

/** Follows the headers of a frame's blocks (RFC 8878, section 3.1.1). */
async function zstdFrameEnd(source: ByteSource, start: number, head: Buffer): Promise<number> {
  check(head.readUInt32LE(0) === ZSTD_MAGIC, `there is no frame at byte ${start}`)
  const flags = head[4]
  const [isOneSegment, hasChecksum] = [(flags & 0x20) !== 0, (flags & 4) !== 0]
  check(isOneSegment || 10 + (head[5] >> 3) <= MAX_ZSTD_WINDOW_LOG, 'its window exceeds 128 MiB, as with zstd --long=28')
  const [dictionaryBytes, sizeBytes] = [[0, 1, 2, 4][flags & 3], [Number(isOneSegment), 2, 4, 8][flags >> 6]]
  let end = start + (isOneSegment ? 5 : 6) + dictionaryBytes + sizeBytes
  for (let isLast = false; !isLast;) {
    const block = (await readChecked(source, end, 3)).readUIntLE(0, 3)
    const isOneRepeatedByte = (block & 6) === 2
    end += 3 + (isOneRepeatedByte ? 1 : block >> 3)
    isLast = (block & 1) === 1
  }
  if (hasChecksum) end += 4
  check(end <= source.size, 'it is cut off')
  return end
}

/** The decoder stops after one stream, so the streams are found first. */
async function* unxz(source: ByteSource): Chunks {
  const { XzReadableStream } = (await import('xz-decompress')).default
  for (const [start, end] of await xzStreams(source)) {
    yield* new XzReadableStream(WebStream.from(sourceChunks(source, start, end)) as ReadableStream<Uint8Array>)
  }
}

/** Returns the range of each stream. A stream ends with an index of its blocks, so the file is read backwards. */
async function xzStreams(source: ByteSource): Promise<[start: number, end: number][]> {
  const [headerBytes, footerBytes] = [12, 12]
  const streams: [number, number][] = []
  for (let end = source.size; end > 0;) {
    const footer = await readChecked(source, end - footerBytes, footerBytes)
    const isPadding = footer.readUInt32LE(8) === 0
    if (isPadding) {
      end -= 4
      continue
    }
    check(footer.toString('latin1', 10) === 'YZ', 'it is cut off')
    const indexBytes = 4 * (footer.readUInt32LE(4) + 1)
    const index = await readChecked(source, end - footerBytes - indexBytes, indexBytes)
    let at = 1
    const nextInteger = (): number => {
      for (let value = 0, scale = 1; ; scale *= 128) {
        const byte = index.readUInt8(at++)
        value += (byte & 127) * scale
        if (byte < 128) return value
      }
    }
    let start = end - footerBytes - indexBytes - headerBytes
    for (let blocks = nextInteger(); blocks > 0; blocks--) {
      start -= 4 * Math.ceil(nextInteger() / 4)
      nextInteger()
    }
    check(start >= 0, 'its index is wrong')
    streams.push([start, end])
    end = start
  }
  return streams.reverse()
}
