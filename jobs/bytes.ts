import { MalformedError } from '../common/index.ts'

/** Builds a binary message from little-endian base-128 integers (varints), bytes and strings. */
export class Writer {
  #bytes = new Uint8Array(256)
  #length = 0

  /** Appends an integer in [0, 2⁵³). */
  uint(value: number): this {
    while (value >= 128) {
      this.byte((value % 128) | 128)
      value = Math.floor(value / 128)
    }
    return this.byte(value)
  }

  byte(value: number): this {
    this.#reserve(1)
    this.#bytes[this.#length++] = value
    return this
  }

  bytes(value: Uint8Array): this {
    this.#reserve(value.length)
    this.#bytes.set(value, this.#length)
    this.#length += value.length
    return this
  }

  /** Appends a string as its length in bytes followed by its UTF-8 encoding. */
  text(value: string): this {
    const bytes = new TextEncoder().encode(value)
    return this.uint(bytes.length).bytes(bytes)
  }

  get length(): number {
    return this.#length
  }

  finish(): Uint8Array {
    return this.#bytes.slice(0, this.#length)
  }

  #reserve(more: number): void {
    if (this.#length + more <= this.#bytes.length) return
    const grown = new Uint8Array(Math.max(2 * this.#bytes.length, this.#length + more))
    grown.set(this.#bytes)
    this.#bytes = grown
  }
}

/** Reads what {@link Writer} wrote. The input is untrusted, so every length is checked before anything is allocated. */
export class Reader {
  readonly #bytes: Uint8Array
  readonly #what: string
  #at = 0

  constructor(bytes: Uint8Array, what: string) {
    this.#bytes = bytes
    this.#what = what
  }

  get done(): boolean {
    return this.#at === this.#bytes.length
  }

  /** Reads an integer in [0, max]. */
  uint(max: number): number {
    let value = 0
    let scale = 1
    for (let i = 0; i < 8; i++) {
      const byte = this.byte()
      value += (byte & 127) * scale
      if (byte < 128) {
        if (value > max) throw this.malformed(`${value} exceeds the limit of ${max}`)
        return value
      }
      scale *= 128
    }
    throw this.malformed('an integer longer than 8 bytes')
  }

  byte(): number {
    if (this.#at >= this.#bytes.length) throw this.malformed('unexpected end of data')
    return this.#bytes[this.#at++]
  }

  bytes(length: number): Uint8Array {
    if (this.#at + length > this.#bytes.length) throw this.malformed('unexpected end of data')
    this.#at += length
    return this.#bytes.subarray(this.#at - length, this.#at)
  }

  /** Reads all remaining bytes. */
  rest(): Uint8Array {
    return this.bytes(this.#bytes.length - this.#at)
  }

  text(maxBytes: number): string {
    return new TextDecoder().decode(this.bytes(this.uint(maxBytes)))
  }

  malformed(found: string): MalformedError {
    return new MalformedError(`${this.#what} is malformed: ${found} at byte ${this.#at}`)
  }
}
