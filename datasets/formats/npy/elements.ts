import { decodeName } from '../../bytes.ts'
import type { StoredArray } from '../arrays/columns.ts'
import type { NumberArray } from '../types.ts'

/** Converts little-endian bytes to numbers, for each of NumPy's type codes. */
const NUMBERS: Record<string, (buffer: ArrayBuffer) => NumberArray> = {
  b1: buffer => new Uint8Array(buffer),
  u1: buffer => new Uint8Array(buffer),
  i1: buffer => new Int8Array(buffer),
  u2: buffer => new Uint16Array(buffer),
  i2: buffer => new Int16Array(buffer),
  u4: buffer => new Uint32Array(buffer),
  i4: buffer => new Int32Array(buffer),
  u8: buffer => fromWords(new Uint32Array(buffer)),
  i8: buffer => fromWords(new Int32Array(buffer)),
  f2: buffer => new Float32Array(new Float16Array(buffer)),
  f4: buffer => new Float32Array(buffer),
  f8: buffer => new Float64Array(buffer)
}

export function isSupported(dtype: string): boolean {
  return Object.hasOwn(NUMBERS, dtype.slice(1)) || /^.[SU][1-9]\d*$/.test(dtype)
}

export function elementsOf(dtype: string): StoredArray['elements'] {
  if (/^.[SUO]/.test(dtype)) return 'string'
  return dtype[1] === 'f' ? 'float' : dtype.slice(1) === 'u1' ? 'uint8' : 'integer'
}

/** Decodes elements of a supported dtype. It may modify `buffer`, and the result may be a view of it. */
export function decodeElements(buffer: ArrayBuffer, dtype: string): NumberArray | string[] {
  const bytes = Buffer.from(buffer)
  const [kind, size] = [dtype[1], Number(dtype.slice(2))]
  const width = kind === 'U' ? 4 : kind === 'S' ? 1 : size
  if (dtype[0] === '>' && width > 1) bytes[width === 2 ? 'swap16' : width === 4 ? 'swap32' : 'swap64']()
  if (kind !== 'U' && kind !== 'S') return NUMBERS[dtype.slice(1)]!(buffer)
  const units = kind === 'U' ? new Uint32Array(buffer) : bytes
  return Array.from({ length: units.length / size }, (_, i) => {
    let end = (i + 1) * size
    while (end > i * size && units[end - 1] === 0) end--
    if (kind === 'S') return decodeName(bytes.subarray(i * size, end))
    let text = ''
    for (let at = i * size; at < end; at++) text += units[at]! <= 0x10ffff ? String.fromCodePoint(units[at]!) : '\ufffd'
    return text
  })
}

/** Converts 64-bit integers, given as pairs of words, without creating a BigInt for each. Those beyond 2^53 are rounded. */
export function fromWords(words: Int32Array | Uint32Array): Float64Array {
  const values = new Float64Array(words.length / 2)
  for (let i = 0; i < values.length; i++) values[i] = words[2 * i + 1]! * 2 ** 32 + (words[2 * i]! >>> 0)
  return values
}
