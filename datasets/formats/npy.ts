import type { Hash } from 'node:crypto'
import { InvalidParametersError, MalformedError, TooLargeError } from '../../common/index.ts'
import { createPace } from '../pace.ts'
import type { SourceFile } from '../storage/files.ts'

/** The size limit for an array, which is kept in memory. */
const MAX_BYTES = 2 ** 33
const MAX_HEADER = 65_536
const CHUNK = 256 * 1024
const MAGIC = '\x93NUMPY'

type Elements = Uint8Array | Int8Array | Uint16Array | Int16Array | Uint32Array | Int32Array | BigInt64Array | Float32Array | Float64Array

/** NumPy's element type codes, without the byte order. */
const types: Record<string, new (buffer: ArrayBuffer) => Elements> = {
  b1: Uint8Array,
  u1: Uint8Array,
  i1: Int8Array,
  u2: Uint16Array,
  i2: Int16Array,
  u4: Uint32Array,
  i4: Int32Array,
  i8: BigInt64Array,
  f4: Float32Array,
  f8: Float64Array
}

/** The array in a `.npy` file, in row-major (C) order. */
export interface NpyArray {
  shape: number[]
  /** Unsigned bytes and booleans stay bytes. All other numbers are rounded to float32. */
  data: Uint8Array | Float32Array
  /** Whether the file holds floats. */
  floats: boolean
}

/**
 * Reads a file written by `numpy.save`.
 *
 * @throws MalformedError, InvalidParametersError or TooLargeError, with the file name
 * @see https://numpy.org/doc/stable/reference/generated/numpy.lib.format.html
 */
export async function readNpy(file: SourceFile, hash: Hash, signal?: AbortSignal): Promise<NpyArray> {
  const { displayName, size } = file
  const start = await read(file, 0, Math.min(size, 12))
  if (start.length < 12 || start.toString('latin1', 0, 6) !== MAGIC)
    throw new MalformedError(`${displayName}: is not a .npy file; write it with numpy.save`)
  const [length, from] = start[6] === 1 ? [start.readUInt16LE(8), 10] : [start.readUInt32LE(8), 12]
  if (length > MAX_HEADER || from + length > size) throw new MalformedError(`${displayName}: its header is damaged`)
  const { shape, type, elementBytes } = parseHeader((await read(file, from, length)).toString('latin1'), displayName)
  const count = shape.reduce((a, b) => a * b, 1)
  const begin = from + length
  if (begin + count * elementBytes !== size) {
    throw new MalformedError(
      `${displayName}: is truncated or damaged: shape [${shape.join(', ')}] ` +
        `needs ${begin + count * elementBytes} bytes, but the file has ${size}`
    )
  }
  const bytes = type === 'u1' || type === 'b1'
  if (count * (bytes ? 1 : 4) > MAX_BYTES)
    throw new TooLargeError(`${displayName}: its ${count} numbers exceed the limit of ${MAX_BYTES} bytes`)
  const data = bytes ? new Uint8Array(count) : new Float32Array(count)
  const pace = createPace(`reading ${displayName}`, signal)
  hash.update(`${type} ${shape.join('x')};`)
  for (let at = 0; at < count; ) {
    const part = await read(file, begin + at * elementBytes, Math.min(CHUNK, (count - at) * elementBytes))
    hash.update(part)
    // Copy the bytes, because a typed array needs an aligned buffer.
    const elements = new types[type]!(new Uint8Array(part).buffer)
    if (elements instanceof BigInt64Array) for (const [i, value] of elements.entries()) data[at + i] = Number(value)
    else data.set(elements, at)
    at += elements.length
    if (pace.due()) await pace.rest()
  }
  return { shape, data, floats: type.startsWith('f') }
}

async function read({ handle, displayName }: SourceFile, from: number, length: number): Promise<Buffer> {
  const buffer = Buffer.alloc(length)
  for (let got = 0; got < length; ) {
    const { bytesRead } = await handle.read(buffer, got, length - got, from + got)
    if (bytesRead === 0) throw new MalformedError(`${displayName}: became shorter while it was read`)
    got += bytesRead
  }
  return buffer
}

/** Parses a header such as `{'descr': '<f4', 'fortran_order': False, 'shape': (3, 4), }`. */
function parseHeader(text: string, displayName: string): { shape: number[]; type: string; elementBytes: number } {
  const [, order, type] = /'descr': *'([<>|=])(\w\d+)'/.exec(text) ?? []
  const dims = /'shape': *\(([\d, ]*)\)/.exec(text)?.[1]
  if (type === undefined || dims === undefined || !Object.hasOwn(types, type) || order === '>') {
    throw new InvalidParametersError(
      `${displayName}: has an unsupported dtype; convert the array with .astype('float32'), or .astype('int64') for class labels`
    )
  }
  if (/'fortran_order': *True/.test(text))
    throw new InvalidParametersError(`${displayName}: is in column-major (Fortran) order; convert the array with numpy.ascontiguousarray`)
  const shape = dims.split(',').flatMap(d => (d.trim() === '' ? [] : [Number(d)]))
  return { shape, type, elementBytes: Number(type.slice(1)) }
}
