import { type EncodeOptions, encode } from 'cborg'
import { ORDERED_MAP, SET } from './value-tags.ts'

/** The major types of RFC 8949, in the position that they have in an item's first byte. */
const [UNSIGNED, BYTES, TEXT, ARRAY, MAP, TAG, SIMPLE] = [0x00, 0x40, 0x60, 0x80, 0xa0, 0xc0, 0xe0]
const [FALSE, TRUE] = [20, 21]
const FLOAT64 = 0xfb
/** The longest head of an item, and the size of a float. */
const HEAD_BYTES = 9
const SHORT_TEXT = 100
const FIRST_CHUNK_BYTES = 256
const MAX_CHUNK_BYTES = 64 * 1024

/**
 * Gives the same bytes as cborg's `encode` without a `mapSorter`. In that mode cborg first builds a tree of tokens, which takes 200 MB for
 * 100,000 small rows. This function writes containers and the commonest values itself, and leaves the rest to cborg.
 *
 * @param maxDepth - the most levels of containers, of which a `Map` or a `Set` takes two. More throws a RangeError, as a full stack does.
 */
export function encodeInOrder(value: unknown, options: EncodeOptions, maxDepth = Infinity): Uint8Array {
  if (typeof value !== 'object' || ArrayBuffer.isView(value)) return encode(value, options)
  const writer = new Writer(options, maxDepth)
  writer.value(value)
  return writer.finish()
}

class Writer {
  readonly #options: EncodeOptions
  readonly #maxDepth: number
  readonly #parts: Uint8Array[] = []
  /** The containers that are being written, outermost first. */
  readonly #path: object[] = []
  #chunk = Buffer.allocUnsafe(FIRST_CHUNK_BYTES)
  #length = 0

  constructor(options: EncodeOptions, maxDepth: number) {
    this.#maxDepth = maxDepth
    this.#options = options
  }

  value(value: unknown): void {
    if (typeof value === 'string') this.#text(value)
    else if (typeof value === 'number' && Object.is(value, value >>> 0)) this.#head(UNSIGNED, value)
    else if (typeof value === 'number' && value % 1 !== 0 && Number.isFinite(value) && Math.fround(value) !== value) this.#float(value)
    else if (typeof value === 'boolean') this.#head(SIMPLE, value ? TRUE : FALSE)
    else if (typeof value === 'object' && value !== null) this.#object(value)
    else this.#append(encode(value, this.#options))
  }

  finish(): Uint8Array {
    this.#parts.push(this.#chunk.subarray(0, this.#length))
    // Buffer.concat would return a part of Node's pool, and a stored field would keep all of that alive.
    const bytes = new Uint8Array(this.#parts.reduce((sum, part) => sum + part.length, 0))
    let offset = 0
    for (const part of this.#parts) {
      bytes.set(part, offset)
      offset += part.length
    }
    return bytes
  }

  #object(object: object): void {
    if (this.#path.includes(object)) throw new Error('object contains circular references')
    if (this.#path.push(object) > this.#maxDepth) throw new RangeError('too many levels')
    if (Array.isArray(object)) {
      this.#head(ARRAY, object.length)
      for (const item of object) this.value(item)
    } else if ((Object.getPrototypeOf(object) ?? Object.prototype) === Object.prototype) {
      const names = Object.keys(object)
      this.#head(MAP, names.length)
      for (const name of names) {
        this.#text(name)
        this.value((object as Record<string, unknown>)[name])
      }
    } else if (object instanceof Map) {
      this.#head(TAG, ORDERED_MAP)
      this.value([...object].flat())
    } else if (object instanceof Set) {
      this.#head(TAG, SET)
      this.value([...object])
    } else if (object instanceof Uint8Array) this.#bytes(object)
    else this.#append(encode(object, this.#options))
    this.#path.pop()
  }

  #bytes(bytes: Uint8Array): void {
    const tokens = this.#options.typeEncoders?.['Uint8Array']?.(bytes, 'Uint8Array', this.#options)
    if (tokens) this.#append(encode(bytes, { typeEncoders: { Uint8Array: () => tokens } }))
    else {
      this.#head(BYTES, bytes.length)
      this.#append(bytes)
    }
  }

  #head(major: number, argument: number): void {
    this.#reserve(HEAD_BYTES)
    const size = argument < 24 ? 0 : argument < 2 ** 8 ? 1 : argument < 2 ** 16 ? 2 : 4
    this.#chunk[this.#length++] = major | (size === 0 ? argument : 24 + Math.log2(size))
    if (size > 0) this.#length = this.#chunk.writeUIntBE(argument, this.#length, size)
  }

  #float(value: number): void {
    this.#reserve(HEAD_BYTES)
    this.#chunk[this.#length++] = FLOAT64
    this.#length = this.#chunk.writeDoubleBE(value, this.#length)
  }

  /** A loop is faster for a short text than the calls of native code. @returns false, with nothing written, if it is not ASCII */
  #ascii(text: string): boolean {
    this.#reserve(HEAD_BYTES + text.length)
    const start = this.#length
    this.#head(TEXT, text.length)
    for (let i = 0; i < text.length; i++) {
      const code = text.charCodeAt(i)
      if (code > 0x7f) {
        this.#length = start
        return false
      }
      this.#chunk[this.#length++] = code
    }
    return true
  }

  #text(text: string): void {
    if (text.length <= SHORT_TEXT && this.#ascii(text)) return
    if (!text.isWellFormed()) {
      this.#append(encode(text, this.#options))
      return
    }
    const size = Buffer.byteLength(text)
    this.#head(TEXT, size)
    this.#reserve(size)
    this.#length += this.#chunk.write(text, this.#length)
  }

  #append(bytes: Uint8Array): void {
    if (bytes.length > MAX_CHUNK_BYTES) {
      this.#nextChunk(FIRST_CHUNK_BYTES)
      this.#parts.push(bytes)
      return
    }
    this.#reserve(bytes.length)
    this.#chunk.set(bytes, this.#length)
    this.#length += bytes.length
  }

  #reserve(bytes: number): void {
    if (this.#length + bytes > this.#chunk.length) this.#nextChunk(Math.max(bytes, Math.min(MAX_CHUNK_BYTES, 2 * this.#chunk.length)))
  }

  #nextChunk(bytes: number): void {
    this.#parts.push(this.#chunk.subarray(0, this.#length))
    this.#chunk = Buffer.allocUnsafe(bytes)
    this.#length = 0
  }
}
