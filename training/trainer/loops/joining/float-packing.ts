/**
 * Compresses float32 values without loss. Their mantissas are noise, but the exponents of a tensor take few values, which saves a sixth. The
 * lower halves of values that were bfloat16 are zero and are left out, which saves another half.
 *
 * The form is: two bytes that say whether lower halves follow, those halves, a byte with each sign and upper mantissa, and the exponents.
 */
import { promisify } from 'node:util'
import { constants, deflateRaw, inflateRaw } from 'node:zlib'
import { MalformedError } from '../../../../common/index.ts'

const HEADER_BYTES = 2
/** zlib returns to the event loop after each chunk of its output. */
const CHUNK_BYTES = 2 ** 19

const bitsOf = (values: Float32Array): Uint32Array => new Uint32Array(values.buffer, values.byteOffset, values.length)

/** It has read all values when it returns its promise. */
export async function packFloats(values: Float32Array): Promise<Uint8Array> {
  const bits = bitsOf(values)
  const lower = new Uint16Array(bits.length)
  const upper = new Uint8Array(bits.length)
  const exponents = new Uint8Array(bits.length)
  let union = 0
  for (let i = 0; i < bits.length; i++) {
    const value = bits[i]
    lower[i] = value
    upper[i] = ((value >>> 24) & 0x80) | ((value >>> 16) & 0x7f)
    exponents[i] = value >>> 23
    union |= value
  }
  const hasLower = (union & 0xffff) !== 0
  const deflated = await promisify(deflateRaw)(exponents, { strategy: constants.Z_HUFFMAN_ONLY, chunkSize: CHUNK_BYTES })
  return Buffer.concat([Uint8Array.of(Number(hasLower), 0), ...(hasLower ? [new Uint8Array(lower.buffer)] : []), upper, deflated])
}

/**
 * @param packed - must start at an even offset of its buffer
 * @param signal - nothing is written once it is aborted
 * @throws MalformedError unless `packed` holds exactly as many values as `into`
 */
export async function unpackFloats(packed: Uint8Array, into: Float32Array, signal?: AbortSignal): Promise<void> {
  const { length } = into
  const hasLower = packed[0] === 1
  const upper = packed.subarray(HEADER_BYTES + (hasLower ? 2 * length : 0))
  const options = { maxOutputLength: length, chunkSize: CHUNK_BYTES }
  const exponents = await promisify(inflateRaw)(upper.subarray(length), options).catch(() => undefined)
  if (exponents?.length !== length) throw new MalformedError(`a compressed piece of the state does not hold ${length} values`)
  signal?.throwIfAborted()
  const lower = hasLower ? new Uint16Array(packed.buffer, packed.byteOffset + HEADER_BYTES, length) : new Uint16Array(length)
  const bits = bitsOf(into)
  for (let i = 0; i < length; i++) bits[i] = ((upper[i] & 0x80) << 24) | (exponents[i] << 23) | ((upper[i] & 0x7f) << 16) | lower[i]
}
