import { type DecodeOptions, decode, type EncodeOptions, encode, Token, Type } from 'cborg'
import { InvalidParametersError, MalformedError, TooLargeError } from '../common/index.ts'
import { encodeInOrder } from './ordered-cbor.ts'
import { encodeString, ValueTokenizer } from './value-strings.ts'
import { tagDecoders, tagEncoders } from './value-tags.ts'

/** The largest encoded value in one message, in bytes. The typed arrays of a call do not count; see payload.ts. */
export const MAX_VALUE = 3 * 1024 * 1024
/** The most levels of a value that is stored. The stack may have room to encode a deeper one, and none to decode it in a new process. */
const MAX_STORED_DEPTH = 1500

const typeEncoders = {
  ...tagEncoders,
  string: encodeString,
  // The default encoder writes an integer, which has no sign.
  number: (value: number) => (Object.is(value, -0) ? new Token(Type.float, value) : null),
  // These would arrive as a `Uint8Array`.
  ArrayBuffer: () => unsupported('ArrayBuffer'),
  DataView: () => unsupported('DataView'),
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
 * Encodes a value as CBOR. It may be a number, bigint, string, boolean, typed array, `Date`, `null` or `undefined`, or an array, plain
 * object, `Map` or `Set` of those. The keys of an object keep their order.
 *
 * @throws InvalidParametersError if it contains anything else, TooLargeError if it exceeds `limit` bytes
 */
export function encodeValue(value: unknown, what: string, limit = MAX_VALUE): Uint8Array<ArrayBuffer> {
  return encodeWith({ typeEncoders, mapSorter: undefined }, value, what, limit)
}

/** Like {@link encodeValue}, but also refuses a value that is nested so deeply that it might not load again. */
export function encodeForStorage(value: unknown, what: string, limit: number): Uint8Array<ArrayBuffer> {
  return encodeWith({ typeEncoders, mapSorter: undefined }, value, what, limit, MAX_STORED_DEPTH)
}

/** Like {@link encodeValue}, but sorts the keys of objects, so that equal values have equal bytes. Use it for what is signed or compared. */
export function encodeCanonical(value: unknown, what: string, limit = MAX_VALUE): Uint8Array<ArrayBuffer> {
  return encodeWith({ typeEncoders }, value, what, limit)
}

/** Like {@link encodeValue} without a limit. `encodeBytes` gets the bytes of each typed array, and returns their tokens or null to keep them. */
export function encodeWithBytes(value: unknown, what: string, encodeBytes: (bytes: Uint8Array) => Token[] | null): Uint8Array {
  return encodeWith({ typeEncoders: { ...typeEncoders, Uint8Array: encodeBytes }, mapSorter: undefined }, value, what, Infinity)
}

function encodeWith(options: EncodeOptions, value: unknown, what: string, limit: number, maxDepth?: number): Uint8Array<ArrayBuffer> {
  let bytes: Uint8Array<ArrayBuffer>
  try {
    const keepsOrder = 'mapSorter' in options
    bytes = (keepsOrder ? encodeInOrder(value, options, maxDepth) : encode(value, options)) as Uint8Array<ArrayBuffer>
  } catch (error) {
    if (error instanceof RangeError && maxDepth !== undefined)
      throw new TooLargeError(`the ${what} is nested more than ${maxDepth} levels deep: keep a long chain of objects in an array instead`)
    const reason =
      error instanceof RangeError
        ? 'it has a circular reference or too many levels'
        : (error as Error).message.replace(/^CBOR encode error: /, '')
    throw new InvalidParametersError(
      `the ${what} is not serializable (${reason.slice(0, 200)}): use plain objects, arrays, typed arrays, Map, Set, Date or primitives`
    )
  }
  if (bytes.length > limit) throw new TooLargeError(`the ${what} may hold ${limit} bytes, not ${bytes.length}`)
  return bytes
}

/** @throws MalformedError */
export function decodeValue(bytes: Uint8Array, what: string, moreTags?: DecodeOptions['tags']): unknown {
  try {
    return decode(bytes, {
      tokenizer: new ValueTokenizer(bytes),
      tags: moreTags === undefined ? tagDecoders : { ...tagDecoders, ...moreTags }
    })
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

/** Copies plain objects, arrays, maps, sets and dates. It shares typed arrays and instances of other classes. */
export function copyContainers(value: unknown): unknown {
  if (typeof value !== 'object' || value === null) return value
  switch (Object.getPrototypeOf(value)) {
    case Object.prototype:
      return Object.fromEntries(Object.entries(value).map(([field, item]) => [field, copyContainers(item)]))
    case Array.prototype:
      return (value as unknown[]).map(copyContainers)
    case Map.prototype:
      return new Map([...(value as Map<unknown, unknown>)].map(([key, item]) => [key, copyContainers(item)]))
    case Set.prototype:
      return new Set([...(value as Set<unknown>)].map(copyContainers))
    case Date.prototype:
      return new Date(value as Date)
    default:
      return value
  }
}

/** Whether a method's result is a stream. */
export function isStream(value: unknown): value is AsyncIterable<unknown> {
  return typeof value === 'object' && value !== null && Symbol.asyncIterator in value
}
