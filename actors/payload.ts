/** Encodes the argument or the result of a call. Its typed arrays may be far larger than a message, so they are kept beside the CBOR. */
import { Token, Type } from 'cborg'
import { TooLargeError } from '../common/index.ts'
import { allocateSegment } from './spare-segments.ts'
import { TYPED_ARRAYS } from './value-tags.ts'
import { decodeValue, encodeValue, encodeWithBytes, MAX_VALUE } from './values.ts'

/** The most bytes that the typed arrays of one argument or result may have. */
export const MAX_ARRAY_BYTES = 2 ** 30
/** The CBOR has arrays up to this total. Of the others, each one of at least this size is a segment, and the rest share the first segment. */
const INLINE_BYTES = 256 * 1024
/** A reference to an array of this size would save nothing. */
const TINY_BYTES = 8
export const MAX_SEGMENTS = MAX_ARRAY_BYTES / INLINE_BYTES + 1
/** Stands for the next array that is outside the CBOR. The content is its length in bytes. The tag is never stored. */
const OUTSIDE_TAG = 26_477

export class LargePayload {
  readonly body: Uint8Array
  readonly segments: readonly Uint8Array[]

  constructor(body: Uint8Array, segments: readonly Uint8Array[]) {
    this.body = body
    this.segments = segments
  }

  get byteLength(): number {
    return this.body.byteLength + sizeOf(this.segments)
  }
}

export type Payload = Uint8Array | LargePayload

export function isPayload(value: unknown): value is Payload {
  return value instanceof Uint8Array || value instanceof LargePayload
}

let reserveMemory: (bytes: number, what: string) => void = () => {}

/** Has `reserve` called before large arrays are copied, in a process that is killed at a memory limit. It may throw. */
export function beforeLargeCopies(reserve: typeof reserveMemory): void {
  reserveMemory = reserve
}

/** Encodes a value, which may change afterwards. @throws InvalidParametersError, TooLargeError */
export function encodePayload(value: unknown, what: string): Payload {
  const payload = viewAsPayload(value, what)
  if (payload instanceof LargePayload) reserveMemory(payload.byteLength, what)
  return copyPayload(payload)
}

/** Like {@link encodePayload}, but shares the memory of large arrays, so the value must not change. */
export function viewAsPayload(value: unknown, what: string): Payload {
  if (typeof value !== 'object' || value === null) return encodeValue(value, what)
  const small: Uint8Array[] = []
  const large: Uint8Array[] = []
  let total = 0
  const body = encodeWithBytes(value, what, bytes => {
    total += bytes.length
    if (total < INLINE_BYTES || bytes.length <= TINY_BYTES) return null
    const group = bytes.length < INLINE_BYTES ? small : large
    group.push(bytes)
    return [new Token(Type.tag, OUTSIDE_TAG), new Token(Type.uint, bytes.length)]
  })
  if (total > MAX_ARRAY_BYTES)
    throw new TooLargeError(`the typed arrays in the ${what} may hold 1 GiB, not ${total} bytes; divide them among several calls`)
  if (body.length > MAX_VALUE)
    throw new TooLargeError(`the ${what} may hold ${MAX_VALUE} bytes, not ${body.length}; only typed arrays may be larger, up to 1 GiB`)
  return small.length + large.length === 0 ? body : new LargePayload(body, [Buffer.concat(small), ...large])
}

/** Returns a payload whose decoded value shares no memory with that of the given one. */
export function copyPayload(payload: Payload): Payload {
  if (payload instanceof Uint8Array) return payload
  const segments = payload.segments.map((segment, index) => {
    // Decoding copies the arrays of the first segment.
    if (index === 0) return segment
    const copy = allocateSegment(segment.length)
    copy.set(segment)
    return copy
  })
  return new LargePayload(payload.body, segments)
}

/** Decodes a value whose large arrays use the payload's memory. @throws MalformedError */
export function decodePayload(payload: Payload, what: string): unknown {
  if (payload instanceof Uint8Array) return decodeValue(payload, what)
  const [shared, ...own] = payload.segments
  let offset = 0
  const next = (length: unknown): Uint8Array => {
    if (typeof length !== 'number') throw new Error('an array has no length')
    const isSmall = length < INLINE_BYTES
    const bytes = isSmall ? shared?.subarray(offset, offset + length) : own.shift()
    if (bytes?.length !== length) throw new Error('an array is missing')
    if (isSmall) offset += length
    return isSmall ? new Uint8Array(bytes) : bytes
  }
  return decodeValue(payload.body, what, { ...arrayDecoders, [OUTSIDE_TAG]: content => next(content()) })
}

const arrayDecoders = Object.fromEntries(
  TYPED_ARRAYS.map(({ tag, type }) => [tag, (content: () => unknown) => new type(ownBuffer(content()))])
)

function ownBuffer(bytes: unknown): ArrayBuffer {
  if (!(bytes instanceof Uint8Array)) throw new Error('a typed array does not contain bytes')
  return (bytes.byteLength === bytes.buffer.byteLength ? bytes : new Uint8Array(bytes)).buffer as ArrayBuffer
}

/** Returns a deep copy of an argument or a result, with the same errors as sending it to another node. */
export function isolatePayload(value: unknown, what: string): unknown {
  const isImmutable = value === undefined || value === null || ['number', 'string', 'boolean'].includes(typeof value)
  return isImmutable ? value : decodePayload(encodePayload(value, what), what)
}

/** @throws TooLargeError if a value does not fit into one message. @param where - the way that has this limit, and what to do about it */
export function checkFitsMessage({ byteLength }: Payload, what: string, where: string): void {
  if (byteLength > MAX_VALUE) throw new TooLargeError(`the ${what} has ${byteLength} bytes, but may hold ${MAX_VALUE} ${where}`)
}

/** Allocates the segments that another process has announced. @throws TooLargeError if no payload has such segments */
export function allocateSegments(sizes: readonly number[]): Uint8Array[] {
  const isValid = sizes.length <= MAX_SEGMENTS && sizes.every(size => Number.isInteger(size) && size >= 0)
  if (!isValid || sizes.reduce((sum, size) => sum + size, 0) > MAX_ARRAY_BYTES)
    throw new TooLargeError('the announced arrays are too large')
  return sizes.map(allocateSegment)
}

export function sizeOf(segments: readonly Uint8Array[]): number {
  return segments.reduce((sum, segment) => sum + segment.length, 0)
}
