import { createHash, type Hash } from 'node:crypto'
import { setImmediate as nextTurn } from 'node:timers/promises'

/** `writeFile` writes at most this much at once. */
const CHUNK_BYTES = 2 ** 19
/** A processor without instructions for SHA-256 hashes more slowly than this, and would hold up a write into the page cache. */
const MIN_BYTES_PER_MS = 1e6
/** The best of this many chunks decides, because the system may interrupt any one of them. */
const TIMED_CHUNKS = 16

/** Computes the SHA-256 hash of a file while it is written. It gives up on a processor on which the write would have to wait for it. */
export class WriteHash {
  #hash: Hash | undefined = createHash('sha256')
  /** How many chunks have been hashed too slowly, until one is fast enough. */
  #slowChunks: number | undefined = 0
  readonly #minBytesPerMs: number

  constructor(minBytesPerMs = MIN_BYTES_PER_MS) {
    this.#minBytesPerMs = minBytesPerMs
  }

  /** Yields the same bytes, and hashes each chunk while another thread writes it. A chunk is valid until the next is requested. */
  async *through(parts: AsyncIterable<Uint8Array>): AsyncGenerator<Uint8Array> {
    const buffer = new Uint8Array(CHUNK_BYTES)
    for await (const part of parts) {
      let offset = 0
      for (; offset < part.length && this.#hash !== undefined; offset += CHUNK_BYTES) {
        // The copy makes the hash that of the written bytes, even if another process changes shared memory meanwhile.
        const chunk = buffer.subarray(0, part.length - offset)
        chunk.set(part.subarray(offset, offset + chunk.length))
        const hashed = nextTurn().then(() => this.#update(chunk))
        yield chunk
        await hashed
      }
      if (offset < part.length) yield part.subarray(offset)
    }
  }

  /** Returns undefined if it has given up. */
  digest(): Uint8Array | undefined {
    return this.#hash?.digest()
  }

  #update(chunk: Uint8Array): void {
    const started = performance.now()
    this.#hash!.update(chunk)
    if (this.#slowChunks === undefined || chunk.length < CHUNK_BYTES) return
    const isFast = CHUNK_BYTES >= this.#minBytesPerMs * (performance.now() - started)
    this.#slowChunks = isFast ? undefined : this.#slowChunks + 1
    if (this.#slowChunks === TIMED_CHUNKS) this.#hash = undefined
  }
}
