/** Serving keeps tensors as bytes, so that batches of any element type are joined, split and sent in the same way. */
import { InvalidParametersError } from '../../common/index.ts'
import type { OutputTensor } from '../types.ts'

/** The typed array for each element type that can be served, by ONNX Runtime's name for the type. */
export const ARRAY_TYPES = {
  bool: Uint8Array,
  uint8: Uint8Array,
  uint16: Uint16Array,
  uint32: Uint32Array,
  int8: Int8Array,
  int16: Int16Array,
  int32: Int32Array,
  int64: BigInt64Array,
  float32: Float32Array,
  float64: Float64Array
} as const

export type ElementType = keyof typeof ARRAY_TYPES

/** A tensor in row-major order and little-endian byte order. */
export interface RawTensor {
  type: ElementType
  shape: number[]
  bytes: Buffer
}

export type Tensors = Record<string, RawTensor>

/** Tensors in an actor call. The bytes are base64, because the call may pass through a node's control socket as JSON. */
export type EncodedTensors = Record<string, Omit<RawTensor, 'bytes'> & { base64: string }>

export function isElementType(type: string): type is ElementType {
  return Object.hasOwn(ARRAY_TYPES, type)
}

export function mapValues<A, B>(values: Record<string, A>, map: (value: A, name: string) => B): Record<string, B> {
  return Object.fromEntries(Object.entries(values).map(([name, value]) => [name, map(value, name)]))
}

export function encodeTensors(tensors: Tensors): EncodedTensors {
  return mapValues(tensors, ({ type, shape, bytes }) => ({ type, shape, base64: bytes.toString('base64') }))
}

export function decodeTensors(tensors: EncodedTensors): Tensors {
  return mapValues(tensors, ({ type, shape, base64 }) => ({ type, shape, bytes: Buffer.from(base64, 'base64') }))
}

/** Converts values to a tensor of `type`. @throws InvalidParametersError if an integer type cannot represent a value */
export function toRaw(name: string, type: ElementType, shape: readonly number[], values: OutputTensor['data']): RawTensor {
  let typed = values as NodeJS.TypedArray
  if (type === 'bool' || !(typed instanceof ARRAY_TYPES[type])) {
    typed = new ARRAY_TYPES[type](values.length)
    const isFloat = type.startsWith('float')
    for (let i = 0; i < values.length; i++) {
      const value = Number(values[i])
      typed[i] = type === 'int64' ? BigInt(Number.isSafeInteger(value) ? value : 0) : value
      if (isFloat || (Number(typed[i]) === value && (type !== 'bool' || value <= 1))) continue
      throw new InvalidParametersError(`the input '${name}' has the value ${values[i]}, which ${type} cannot represent`)
    }
  }
  return { type, shape: [...shape], bytes: Buffer.from(typed.buffer, typed.byteOffset, typed.byteLength) }
}

/** Returns a tensor's values as a typed array. */
export function fromRaw({ type, shape, bytes }: RawTensor): OutputTensor {
  const array = ARRAY_TYPES[type]
  const aligned = bytes.byteOffset % array.BYTES_PER_ELEMENT === 0 ? bytes : new Uint8Array(bytes)
  return { type, shape, data: new array(aligned.buffer as ArrayBuffer, aligned.byteOffset, aligned.length / array.BYTES_PER_ELEMENT) }
}

export function byteLengthOf(tensors: Tensors): number {
  return Object.values(tensors).reduce((sum, { bytes }) => sum + bytes.length, 0)
}

/** Returns the size of the first axis if all tensors agree on it. */
export function rowCountOf(tensors: Tensors): number | undefined {
  const [first, ...others] = Object.values(tensors).map(({ shape }) => shape[0])
  return others.every(size => size === first) ? first : undefined
}

/** Concatenates batches along their first axis. */
export function joinRows(batches: Tensors[]): Tensors {
  if (batches.length === 1) return batches[0]!
  return mapValues(batches[0]!, ({ type, shape }, name) => ({
    type,
    shape: [batches.reduce((sum, batch) => sum + batch[name]!.shape[0]!, 0), ...shape.slice(1)],
    bytes: Buffer.concat(batches.map(batch => batch[name]!.bytes))
  }))
}

export function sliceRows(batch: Tensors, start: number, count: number): Tensors {
  return mapValues(batch, ({ type, shape, bytes }) => {
    const rowBytes = bytes.length / shape[0]!
    return { type, shape: [count, ...shape.slice(1)], bytes: bytes.subarray(start * rowBytes, (start + count) * rowBytes) }
  })
}
