/**
 * @packageDocumentation
 *
 * Protocol Buffers messages, declared in TypeScript and encoded with the reader and writer of `@bufbuild/protobuf`. Its
 * generated codecs are not used here, because they cannot limit repeated fields and take twice the time for a message.
 *
 * @example
 * const Ping = message({ id: field(1, uint32), hops: repeated(2, string, 8) })
 * const { id, hops } = Ping.decode(Ping.encode({ id: 7 }))
 */
import { BinaryReader, BinaryWriter, WireType } from '@bufbuild/protobuf/wire'

/** How the values of a field are encoded. */
interface FieldType<T> {
  wireType: WireType
  write(writer: BinaryWriter, value: T): void
  read(reader: BinaryReader): T
}

interface Scalar<T> extends FieldType<T> {
  /** The default value, which is not sent. */
  zero: T
}

interface Field<T> {
  number: number
  type: FieldType<any>
  /** The value of an absent field. It is undefined for an optional or repeated field. */
  zero?: T
  /** The most elements that a repeated field may have. */
  limit?: number
}

type Fields = Record<string, Field<any>>
type ValueOf<F> = F extends Field<infer T> ? T : never
type Values<F extends Fields> = { [K in keyof F as undefined extends ValueOf<F[K]> ? never : K]: ValueOf<F[K]> } & {
  [K in keyof F as undefined extends ValueOf<F[K]> ? K : never]?: ValueOf<F[K]>
}

/** The codec of one message. */
export interface Message<T> extends FieldType<T> {
  encode(value: Partial<T>): Uint8Array
  /** Fields of bytes are views of `bytes`. @throws if the bytes are malformed, or as soon as a repeated field exceeds its limit */
  decode(bytes: Uint8Array): T
}

/** The type of a message's values. */
export type Decoded<M> = M extends Message<infer T> ? T : never

const { Varint, Bit32, Bit64, LengthDelimited } = WireType
export const bool: Scalar<boolean> = { wireType: Varint, zero: false, write: (w, value) => w.bool(value), read: r => r.bool() }
export const uint32: Scalar<number> = { wireType: Varint, zero: 0, write: (w, value) => w.uint32(value >>> 0), read: r => r.uint32() }
export const fixed32: Scalar<number> = { wireType: Bit32, zero: 0, write: (w, value) => w.fixed32(value >>> 0), read: r => r.fixed32() }
export const float: Scalar<number> = { wireType: Bit32, zero: 0, write: (w, value) => w.float(value), read: r => r.float() }
export const double: Scalar<number> = { wireType: Bit64, zero: 0, write: (w, value) => w.double(value), read: r => r.double() }
/** Only for safe integers. */
export const uint64: Scalar<number> = {
  wireType: Varint,
  zero: 0,
  write: (w, value) => (value < 2 ** 32 ? w.uint32(value >>> 0) : w.uint64(Math.trunc(value))),
  read(r) {
    const value = Number(r.uint64())
    if (!Number.isSafeInteger(value)) throw new RangeError(`${value} is not a safe integer`)
    return value
  }
}
export const bytes: Scalar<Uint8Array> = {
  wireType: LengthDelimited,
  zero: new Uint8Array(0),
  write: (w, value) => w.bytes(value),
  read: r => r.bytes()
}
/** An unpaired surrogate is encoded like any other character (WTF-8), so that two different keys never arrive as the same one. */
export const string: Scalar<string> = {
  wireType: LengthDelimited,
  zero: '',
  write: (w, value) => (value.isWellFormed() ? w.string(value) : w.bytes(encodeSurrogates(value))),
  read(r) {
    const start = r.pos
    const value = r.string()
    if (!value.includes('\ufffd')) return value
    r.pos = start
    return decodeSurrogates(r.bytes())
  }
}

/** A field that has its default value if it is absent. */
export const field = <T>(number: number, type: Scalar<T>): Field<T> => ({ number, type, zero: type.zero })
export const optional = <T>(number: number, type: FieldType<T>): Field<T | undefined> => ({ number, type })
/** A repeated field, which is not packed. Only the receiver checks `limit`. */
export const repeated = <T>(number: number, type: FieldType<T>, limit: number): Field<T[]> => ({ number, type, limit })

/** All messages are written to one buffer and copied out of it, because allocating a buffer costs more than encoding a small message. */
let writer = new BinaryWriter()

/** Declares a message. Unknown fields are skipped, so a later release may add fields. */
export function message<F extends Fields>(declared: F): Message<Values<F>> {
  const fields = Object.entries(declared).map(([name, { number, type, zero, limit }]) => {
    return { name, tag: (number << 3) | type.wireType, type, zero, limit }
  })
  const byTag: (typeof fields)[number][] = []
  for (const one of fields) byTag[one.tag] = one
  const lists = fields.filter(one => one.limit !== undefined)
  const defaults = Object.fromEntries(fields.filter(one => (one.zero ?? one.limit) !== undefined).map(one => [one.name, one.zero]))

  function writeFields(w: BinaryWriter, values: Record<string, any>): BinaryWriter {
    for (const { name, tag, type, zero, limit } of fields) {
      const value = values[name]
      if (value == null || value === zero || (zero === bytes.zero && value.length === 0)) continue
      if (limit === undefined) type.write(w.uint32(tag), value)
      else for (const element of value) type.write(w.uint32(tag), element)
    }
    return w
  }

  function readFields(r: BinaryReader, length: number): Values<F> {
    const end = r.pos + length
    const values = { ...defaults }
    for (const { name } of lists) values[name] = []
    while (r.pos < end) {
      const tag = r.uint32()
      const known = byTag[tag]
      if (known === undefined) r.skip(tag & 7)
      else if (known.limit === undefined) values[known.name] = known.type.read(r)
      else if (values[known.name].length < known.limit) values[known.name].push(known.type.read(r))
      else throw new RangeError(`the field ${known.name} has more than ${known.limit} elements`)
    }
    if (r.pos > end) throw new RangeError('a field extends past the end of its message')
    return values as Values<F>
  }

  return {
    wireType: LengthDelimited,
    write: (w, values) => writeFields(w.fork(), values).join(),
    read: r => readFields(r, r.uint32()),
    encode(values) {
      try {
        return writeFields(writer, values).finish()
      } catch (error) {
        writer = new BinaryWriter()
        throw error
      }
    },
    decode: encoded => readFields(new BinaryReader(encoded), encoded.length)
  }
}

/** Encodes a string as WTF-8. */
export function encodeSurrogates(text: string): Uint8Array {
  const surrogate = (code: number) => Uint8Array.of(0xed, 0x80 | ((code >> 6) & 63), 0x80 | (code & 63))
  return Buffer.concat(text.split(/(\p{Surrogate})/u).map((part, i) => (i % 2 ? surrogate(part.charCodeAt(0)) : Buffer.from(part))))
}

export function decodeSurrogates(encoded: Uint8Array): string {
  const surrogate = (part: string) => String.fromCharCode(0xd000 | ((part.charCodeAt(1) & 63) << 6) | (part.charCodeAt(2) & 63))
  const parts = Buffer.from(encoded)
    .toString('latin1')
    .split(/(\xed[\xa0-\xbf][\x80-\xbf])/)
  return parts.map((part, i) => (i % 2 ? surrogate(part) : Buffer.from(part, 'latin1').toString())).join('')
}
