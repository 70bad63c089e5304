import { decode, encode } from 'cborg'
import { InvalidParametersError, MalformedError, TooLargeError } from '../../common/index.ts'

/** The largest encoded argument or result of a call, in bytes. */
export const MAX_VALUE = 3 * 1024 * 1024

/** Types that would not survive a round trip through CBOR: a `Float32Array` would arrive as bytes, and a `Map` as an object. */
const LOSSY_TYPES = [
  ...['bigint', 'Map', 'ArrayBuffer', 'DataView', 'Int8Array', 'Uint8ClampedArray', 'Int16Array', 'Uint16Array', 'Int32Array'],
  ...['Uint32Array', 'Float32Array', 'Float64Array', 'BigInt64Array', 'BigUint64Array']
]
const typeEncoders = {
  ...Object.fromEntries(LOSSY_TYPES.map(type => [type, () => unsupported(type)])),
  // Returning null selects the default encoder.
  Object: (value: object) => (isPlain(value) ? null : unsupported(value.constructor?.name ?? 'an object with a class'))
}

function unsupported(type: string): never {
  throw new Error(`unsupported type: ${type}`)
}

/** Whether a value is a plain object. That includes objects from other realms and objects without a prototype. */
export function isPlain(value: unknown): value is Record<string, unknown> {
  if (typeof value !== 'object' || value === null) return false
  const prototype = Object.getPrototypeOf(value)
  return prototype === null || Object.getPrototypeOf(prototype) === null
}

/**
 * Encodes a value as CBOR. It may be a number, string, boolean, byte array, `null` or `undefined`, or an array or plain object of those.
 *
 * @throws InvalidParametersError if it contains anything else, TooLargeError if it exceeds `limit` bytes
 */
export function encodeValue(value: unknown, what: string, limit = MAX_VALUE): Uint8Array<ArrayBuffer> {
  let bytes: Uint8Array<ArrayBuffer>
  try {
    bytes = encode(value, { typeEncoders }) as Uint8Array<ArrayBuffer>
  } catch (error) {
    const reason =
      error instanceof RangeError ? 'it has a circular reference' : (error as Error).message.replace(/^CBOR encode error: /, '')
    throw new InvalidParametersError(
      `the ${what} is not serializable (${reason.slice(0, 200)}): use plain objects, arrays, strings, numbers or bytes`
    )
  }
  if (bytes.length > limit) throw new TooLargeError(`the ${what} may hold ${limit} bytes, not ${bytes.length}`)
  return bytes
}

/** @throws MalformedError */
export function decodeValue(bytes: Uint8Array, what: string): unknown {
  try {
    return decode(bytes)
  } catch (error) {
    throw new MalformedError(`the ${what} is not CBOR: ${(error as Error).message.slice(0, 200)}`)
  }
}

/** Returns a deep copy of `value`, with the same result and the same errors as sending it to another node. */
export function isolate(value: unknown, what: string): unknown {
  switch (typeof value) {
    case 'number':
    case 'string':
    case 'boolean':
    case 'undefined':
      return value
    default:
      return value === null ? null : decodeValue(encodeValue(value, what), what)
  }
}

/** Whether a method's result is a stream. */
export function isStream(value: unknown): value is AsyncIterable<unknown> {
  return typeof value === 'object' && value !== null && Symbol.asyncIterator in value
}
