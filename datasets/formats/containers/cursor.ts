import { promisify } from 'node:util'
import { gunzip } from 'node:zlib'
import { MalformedError, TooLargeError } from '../../../common/index.ts'
import { asBuffer } from '../../bytes.ts'
import { isRemote } from '../../storage/location.ts'
import type { FileEntry, Storage } from '../../storage/types.ts'

/** The limit for anything that must be in memory at once: a record, a decompressed block or a decompressed file. */
export const MAX_UNIT_BYTES = 2 ** 28
const MIN_WINDOW_BYTES = 2 ** 13
const MAX_WINDOW_BYTES = 2 ** 21

type Read = (offset: number, length: number) => Promise<Uint8Array>

/** Reads a file, or a part of one that is in memory, from front to back with few requests. */
export class Cursor {
  position: number
  readonly end: number
  readonly #read: Read
  readonly #minWindow: number
  #window: Buffer = Buffer.alloc(0)
  #windowStart = 0

  private constructor(read: Read, start: number, end: number, minWindow: number) {
    this.position = start
    this.end = end
    this.#read = read
    this.#minWindow = minWindow
  }

  static ofFile(storage: Storage, file: FileEntry, signal?: AbortSignal): Cursor {
    // A request to a server costs more than the bytes that it could leave out.
    const minWindow = isRemote(file.url) ? MAX_WINDOW_BYTES : MIN_WINDOW_BYTES
    return new Cursor((offset, length) => storage.read(file, offset, length, { signal }), 0, file.size, minWindow)
  }

  static ofSource({ read, size }: { read: Read; size: number }): Cursor {
    return new Cursor(read, 0, size, MIN_WINDOW_BYTES)
  }

  /** @param start - the position of the bytes in their file */
  static ofBytes(bytes: Uint8Array, start = 0): Cursor {
    const read: Read = async (offset, length) => bytes.subarray(offset - start, offset - start + length)
    return new Cursor(read, start, start + bytes.length, bytes.length)
  }

  get remaining(): number {
    return this.end - this.position
  }

  /** Returns the next bytes, which the caller must not modify. */
  async take(length: number): Promise<Buffer> {
    const start = this.position
    this.skip(length)
    if (length > MAX_UNIT_BYTES) throw new MalformedError(`a record of ${length} bytes exceeds the limit of ${MAX_UNIT_BYTES}`)
    const windowEnd = this.#windowStart + this.#window.length
    if (start < this.#windowStart || start + length > windowEnd) {
      // The window grows while the file is read in order, and shrinks after a long skip.
      const wanted = start - windowEnd > MIN_WINDOW_BYTES ? 0 : Math.min(MAX_WINDOW_BYTES, 2 * this.#window.length)
      this.#window = asBuffer(await this.#read(start, Math.min(this.end - start, Math.max(length, wanted, this.#minWindow))))
      this.#windowStart = start
    }
    return this.#window.subarray(start - this.#windowStart, start - this.#windowStart + length)
  }

  skip(length: number): void {
    if (!(length >= 0)) throw new MalformedError(`the file is damaged: a length is ${length}`)
    if (length > this.remaining) throw new MalformedError(`the file is truncated: ${length} bytes are needed, but ${this.remaining} remain`)
    this.position += length
  }
}

export function hasGzipMagic(bytes: Uint8Array): boolean {
  return bytes[0] === 0x1f && bytes[1] === 0x8b && bytes[2] === 8
}

/** Decompresses a whole file, because gzip has no random access. */
export async function gunzipFile(storage: Storage, file: FileEntry, signal?: AbortSignal): Promise<Uint8Array> {
  const tooLarge = () =>
    new TooLargeError(
      `${file.displayName}: a gzipped shard may hold at most ${MAX_UNIT_BYTES / 2 ** 20} MiB; decompress it with gunzip, or write smaller shards`
    )
  if (file.size > MAX_UNIT_BYTES) throw tooLarge()
  const packed = await storage.read(file, 0, file.size, { signal })
  try {
    return await promisify(gunzip)(packed, { maxOutputLength: MAX_UNIT_BYTES, chunkSize: 2 ** 20 })
  } catch (cause) {
    if ((cause as NodeJS.ErrnoException).code === 'ERR_BUFFER_TOO_LARGE') throw tooLarge()
    throw new MalformedError(`${file.displayName}: its gzip stream is truncated or damaged (${(cause as Error).message})`, { cause })
  }
}
