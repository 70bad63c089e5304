import { Uint8ArrayList } from 'uint8arraylist'
import { MalformedError, TooLargeError } from '../../common/index.ts'

/** The maximum size of a length prefix. It allows frames of up to 2²⁸ − 1 bytes, which is above every limit in use. */
const MAX_PREFIX_BYTES = 4

/** Returns the size of the length prefix of `message`, in bytes. */
export function prefixLength(message: Uint8Array): number {
  const n = message.byteLength
  return n < 0x80 ? 1 : n < 0x4000 ? 2 : n < 0x200000 ? 3 : 4
}

/** Writes the length of `message` to `out` at offset `at`, as an unsigned varint. @returns the offset after the prefix */
export function writePrefix(message: Uint8Array, out: Uint8Array, at: number): number {
  let rest = message.byteLength
  for (; rest >= 0x80; rest >>>= 7) out[at++] = (rest & 0x7f) | 0x80
  out[at++] = rest
  return at
}

/** Returns `message` with a length prefix. */
export function encodeFrame(message: Uint8Array): Uint8Array {
  const frame = new Uint8Array(prefixLength(message) + message.byteLength)
  frame.set(message, writePrefix(message, frame, 0))
  return frame
}

/**
 * Splits a byte stream into frames. The length is checked before any data is buffered, so a malicious prefix costs nothing. The buffer
 * holds less than one frame plus one chunk.
 */
export class FrameReader {
  readonly #max: number
  /** The received part of an incomplete frame. */
  #waiting = new Uint8ArrayList()
  /** The size of the incomplete frame including its prefix, or 0 while that is unknown. */
  #needed = 0
  /** The length in the prefix that was read last. */
  #length = 0

  /** @param max - the maximum frame size in bytes, excluding the prefix; it must be below 2²⁸ */
  constructor(max: number) {
    this.#max = max
  }

  /** The number of buffered bytes of an incomplete frame. */
  get buffered(): number {
    return this.#waiting.byteLength
  }

  /**
   * Adds a chunk and returns the frames that it completes. The frames share the chunk's memory.
   *
   * @throws TooLargeError when a frame announces more than `max` bytes
   * @throws MalformedError if a length prefix is invalid
   */
  push(chunk: Uint8Array | Uint8ArrayList): Uint8Array[] {
    const frames: Uint8Array[] = []
    let bytes: Uint8Array
    if (this.#waiting.byteLength === 0) bytes = chunk.subarray()
    else {
      this.#waiting.append(chunk)
      if (this.#waiting.byteLength < this.#needed) return frames
      bytes = this.#waiting.subarray()
      this.#waiting = new Uint8ArrayList()
    }
    for (let at = 0; at < bytes.byteLength; ) {
      const start = this.#start(bytes, at)
      const end = start + this.#length
      if (start === 0 || end > bytes.byteLength) {
        this.#needed = start === 0 ? 0 : end - at
        this.#waiting.append(at === 0 ? bytes : bytes.subarray(at))
        break
      }
      frames.push(bytes.subarray(start, end))
      at = end
    }
    return frames
  }

  /** Reads the length prefix at `at`. @returns the offset of the message, or 0 if the prefix is incomplete */
  #start(bytes: Uint8Array, at: number): number {
    this.#length = 0
    for (let i = 0; i < MAX_PREFIX_BYTES; i++) {
      if (at + i === bytes.byteLength) return 0
      const byte = bytes[at + i]!
      this.#length += (byte & 0x7f) * 2 ** (7 * i)
      if (byte >= 0x80) continue
      if (this.#length > this.#max) throw new TooLargeError(`a frame of ${this.#length} bytes was announced; the limit is ${this.#max}`)
      return at + i + 1
    }
    throw new MalformedError(`a frame's length prefix is longer than ${MAX_PREFIX_BYTES} bytes`)
  }
}
