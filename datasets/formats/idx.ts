import { pipeline } from 'node:stream/promises'
import { constants, createGunzip, gunzipSync } from 'node:zlib'
import { AbortedError, GradmeshError, MalformedError, TooLargeError } from '../../common/index.ts'
import { type ByteSource, sourceChunks } from './byte-source.ts'

/** The size limit for an array that is read into memory. */
export const MAX_ARRAY_BYTES = 2 ** 32
/** The size limit for one sample. */
export const MAX_SAMPLE_BYTES = 2 ** 24
/** The maximum expansion of a deflate stream, according to zlib. It lets us reject an impossible header before allocating memory. */
const MAX_DEFLATE_RATIO = 1032
const INFLATED_CHUNK_BYTES = 2 ** 20

/** An array of unsigned bytes as the IDX format stores it. */
export interface IdxArray {
  /** The dimensions. The first one is the number of samples. */
  dims: number[]
  data: Uint8Array
}

/** Parses the header of an IDX file and returns its dimensions, or undefined if `bytes` does not contain the whole header yet. */
export function parseIdxHeader(bytes: Uint8Array, rank: number, name: string): number[] | undefined {
  if (bytes.length >= 2 && (bytes[0] !== 0 || bytes[1] !== 0)) throw notIdx(name, bytes)
  if (bytes.length < 4) return undefined
  if (bytes[2] !== 8) {
    throw new MalformedError(
      `${name}: holds values of IDX type 0x${bytes[2]!.toString(16).padStart(2, '0')}; only 0x08, unsigned bytes, is supported`
    )
  }
  if (bytes[3] !== rank)
    throw new MalformedError(`${name}: has ${bytes[3]} dimensions where ${rank} are expected${swapped(bytes[3]!, rank)}`)
  if (bytes.length < headerBytes(rank)) return undefined
  const view = new DataView(bytes.buffer, bytes.byteOffset, bytes.byteLength)
  const dims = Array.from({ length: rank }, (_, i) => view.getUint32(4 + 4 * i))
  if (dims.includes(0)) throw new MalformedError(`${name}: is empty: its header declares ${dims.join(' × ')}`)
  const sample = dims.slice(1).reduce((a, b) => a * b, 1)
  if (sample > MAX_SAMPLE_BYTES) throw new TooLargeError(`${name}: a sample of ${sample} bytes exceeds the limit of ${MAX_SAMPLE_BYTES}`)
  return dims
}

/**
 * Reads an IDX array of unsigned bytes. Gzip compression is detected from the first bytes. The size declared in the header is checked
 * against the file size before any memory is allocated, and decompression stops at the declared size.
 *
 * @param rank - the required number of dimensions
 * @throws MalformedError with the file name and the problem
 */
export async function readIdx(file: ByteSource, rank: number, signal?: AbortSignal): Promise<IdxArray> {
  const zipped = isGzip(await file.read(0, Math.min(2, file.size)))
  const source = sourceChunks(file)
  const reader = new IdxReader(file, rank, zipped)
  const consume = async (chunks: AsyncIterable<Uint8Array>): Promise<void> => {
    for await (const chunk of chunks) reader.take(chunk)
  }
  try {
    if (zipped) await pipeline(source, createGunzip({ chunkSize: INFLATED_CHUNK_BYTES }), consume, { signal })
    else await pipeline(source, consume, { signal })
  } catch (error) {
    if (signal?.aborted) throw new AbortedError(`reading ${file.displayName} was aborted`, { cause: error })
    throw error instanceof GradmeshError ? error : reader.explain(error)
  }
  return reader.finish()
}

/**
 * Reads only the header of an IDX file.
 *
 * @returns the dimensions, and the position of the values in the file unless it is compressed
 */
export async function readIdxLayout(file: ByteSource, rank: number): Promise<{ dims: number[]; start: number | undefined }> {
  const first = await file.read(0, Math.min(file.size, 4096))
  const zipped = isGzip(first)
  let header: Uint8Array
  try {
    header = zipped ? gunzipSync(first, { finishFlush: constants.Z_SYNC_FLUSH }) : first
  } catch (cause) {
    throw new MalformedError(`${file.displayName}: its gzip data is damaged; copy it again`, { cause })
  }
  const dims = parseIdxHeader(header, rank, file.displayName)
  if (dims === undefined) throw new MalformedError(`${file.displayName}: is truncated: it ends within its header; copy it again`)
  return { dims, start: zipped ? undefined : headerBytes(rank) }
}

function isGzip(start: Uint8Array): boolean {
  return start[0] === 0x1f && start[1] === 0x8b
}

class IdxReader {
  readonly #file: ByteSource
  readonly #rank: number
  readonly #zipped: boolean
  #header = new Uint8Array(0)
  #array: IdxArray | undefined
  /** The number of bytes received after the header. */
  #filled = 0

  constructor(file: ByteSource, rank: number, zipped: boolean) {
    this.#file = file
    this.#rank = rank
    this.#zipped = zipped
  }

  take(chunk: Uint8Array): void {
    if (this.#array === undefined) {
      const missing = headerBytes(this.#rank) - this.#header.length
      this.#header = Buffer.concat([this.#header, chunk.subarray(0, missing)])
      const dims = parseIdxHeader(this.#header, this.#rank, this.#file.displayName)
      if (dims === undefined) return
      this.#array = { dims, data: this.#allocate(dims) }
      chunk = chunk.subarray(missing)
    }
    const { data } = this.#array
    if (this.#filled + chunk.length > data.length) {
      throw new MalformedError(
        `${this.#file.displayName}: contains more than the ${this.#expected()} bytes its header declares; it is damaged or not an IDX file`
      )
    }
    data.set(chunk, this.#filled)
    this.#filled += chunk.length
  }

  finish(): IdxArray {
    const { displayName } = this.#file
    if (this.#array === undefined) {
      if (this.#header.length < 2) throw new MalformedError(`${displayName}: is not an IDX file: it has only ${this.#header.length} bytes`)
      throw new MalformedError(
        `${displayName}: is truncated: expected ${headerBytes(this.#rank)} bytes of header, found ${this.#header.length}`
      )
    }
    if (this.#filled < this.#array.data.length) throw this.#truncated(headerBytes(this.#rank) + this.#filled)
    return this.#array
  }

  /** Converts a zlib or disk error into an error that names the file. */
  explain(error: unknown): Error {
    const code = (error as NodeJS.ErrnoException).code ?? String(error)
    if (code === 'Z_BUF_ERROR') {
      const inside = this.#array !== undefined && this.#filled < this.#array.data.length
      if (inside) return this.#truncated(headerBytes(this.#rank) + this.#filled, error)
      return new MalformedError(`${this.#file.displayName}: is truncated: its gzip data ends unexpectedly; copy it again`, { cause: error })
    }
    const what = code.startsWith('Z_') ? `its gzip data is damaged (${code})` : `reading failed (${code})`
    return new MalformedError(`${this.#file.displayName}: ${what} after ${this.#filled} bytes; copy it again`, { cause: error })
  }

  #allocate(dims: number[]): Uint8Array {
    const declared = dims.reduce((a, b) => a * b, 1)
    const header = headerBytes(this.#rank)
    const { size, displayName } = this.#file
    if (!this.#zipped && header + declared > size) throw this.#truncated(size, undefined, header + declared)
    if (this.#zipped && header + declared > size * MAX_DEFLATE_RATIO) {
      throw new MalformedError(
        `${displayName}: is truncated or damaged: expected ${header + declared} bytes, which ${size} compressed bytes cannot hold`
      )
    }
    if (declared > MAX_ARRAY_BYTES) throw new TooLargeError(`${displayName}: ${declared} bytes exceed the limit of ${MAX_ARRAY_BYTES}`)
    return new Uint8Array(declared)
  }

  #expected(): number {
    return headerBytes(this.#rank) + (this.#array?.data.length ?? 0)
  }

  #truncated(found: number, cause?: unknown, expected = this.#expected()): Error {
    return new MalformedError(`${this.#file.displayName}: is truncated: expected ${expected} bytes, found ${found}; copy it again`, {
      cause
    })
  }
}

function headerBytes(rank: number): number {
  return 4 + 4 * rank
}

function notIdx(name: string, bytes: Uint8Array): Error {
  const start = Buffer.from(bytes.subarray(0, 4)).toString('hex')
  return new MalformedError(`${name}: is not an IDX file: it starts with 0x${start} instead of 0x0000`)
}

function swapped(found: number, expected: number): string {
  if (found === 1 && expected === 3) return '; it looks like a label file, not an image file'
  if (found === 3 && expected === 1) return '; it looks like an image file, not a label file'
  return ''
}
