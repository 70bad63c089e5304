// Encodes the types that CBOR lacks with tags from its IANA registry. The encoders in `cborg/taglib` are unsuitable here: they sort a
// Map's entries, lose milliseconds of a Date, and take quadratic time for a bigint that a peer sends.
import { type DecodeOptions, type EncodeOptions, objectToTokens, Token, Type } from 'cborg'

const DATE = 0
const POSITIVE_BIGINT = 2
const NEGATIVE_BIGINT = 3
export const SET = 258
/** The content is an array in which keys and values alternate. */
export const ORDERED_MAP = 279

/** The tags are those of RFC 8746 for little-endian elements. A `Uint8Array` needs none, because it is a CBOR byte string. */
export const TYPED_ARRAYS = [
  { tag: 68, type: Uint8ClampedArray },
  { tag: 69, type: Uint16Array },
  { tag: 70, type: Uint32Array },
  { tag: 71, type: BigUint64Array },
  { tag: 72, type: Int8Array },
  { tag: 77, type: Int16Array },
  { tag: 78, type: Int32Array },
  { tag: 79, type: BigInt64Array },
  { tag: 85, type: Float32Array },
  { tag: 86, type: Float64Array }
] as const

type Encoder = NonNullable<EncodeOptions['typeEncoders']>[string]
type Decoder = NonNullable<DecodeOptions['tags']>[number]

/** Returns an encoder that writes a tag and the content that `convert` makes of a value. */
function tagged<T>(convert: (value: T) => [tag: number, content: unknown]): Encoder {
  return (value, _type, options, references) => {
    const [tag, content] = convert(value)
    return [new Token(Type.tag, tag), objectToTokens(content, options, references)] as ReturnType<Encoder>
  }
}

export const tagEncoders: Record<string, Encoder> = {
  bigint: tagged((n: bigint) => (n < 0n ? [NEGATIVE_BIGINT, bytesOf(-1n - n)] : [POSITIVE_BIGINT, bytesOf(n)])),
  Date: tagged((date: Date) => {
    if (Number.isNaN(date.getTime())) throw new Error('it contains an invalid Date')
    return [DATE, date.toISOString()]
  }),
  Set: tagged((set: Set<unknown>) => [SET, [...set]]),
  Map: tagged((map: Map<unknown, unknown>) => [ORDERED_MAP, [...map].flat()]),
  ...Object.fromEntries(
    TYPED_ARRAYS.map(({ tag, type }) => [
      type.name,
      tagged((view: ArrayBufferView) => [tag, new Uint8Array(view.buffer, view.byteOffset, view.byteLength)])
    ])
  )
}

export const tagDecoders: Record<number, Decoder> = {
  [POSITIVE_BIGINT]: content => bigintOf(byteString(content())),
  [NEGATIVE_BIGINT]: content => -1n - bigintOf(byteString(content())),
  [DATE]: content => {
    const text = content()
    const date = new Date(typeof text === 'string' ? text : Number.NaN)
    if (Number.isNaN(date.getTime())) throw new Error('a Date is invalid')
    return date
  },
  [SET]: content => new Set(array(content())),
  [ORDERED_MAP]: content => {
    const items = array(content())
    if (items.length % 2 !== 0) throw new Error('a Map has a key without a value')
    const map = new Map<unknown, unknown>()
    for (let i = 0; i < items.length; i += 2) map.set(items[i], items[i + 1])
    return map
  },
  ...Object.fromEntries(
    // The copy aligns the elements and gives them a buffer of their own.
    TYPED_ARRAYS.map(({ tag, type }): [number, Decoder] => [tag, content => new type(new Uint8Array(byteString(content())).buffer)])
  )
}

function bytesOf(n: bigint): Uint8Array {
  const digits = n.toString(16)
  return Buffer.from(digits.length % 2 === 0 ? digits : `0${digits}`, 'hex')
}

function bigintOf(bytes: Uint8Array): bigint {
  return BigInt(`0x0${Buffer.from(bytes).toString('hex')}`)
}

function byteString(content: unknown): Uint8Array {
  if (!(content instanceof Uint8Array)) throw new Error('a bigint or a typed array does not contain bytes')
  return content
}

function array(content: unknown): unknown[] {
  if (!Array.isArray(content)) throw new Error('a Map or a Set does not contain an array')
  return content
}
