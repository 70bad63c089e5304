import { MalformedError } from '../../../common/index.ts'
import { printable } from '../../options.ts'
import { sampleSize } from '../../splits.ts'
import type { ByteSource } from '../byte-source.ts'
import { isSupported } from './elements.ts'

const MAGIC = '\x93NUMPY'
const MAX_HEADER_BYTES = 2 ** 20
const MAX_NESTING = 16
const PYTHON_TOKEN = /u?'((?:[^'\\]|\\.)*)'|u?"((?:[^"\\]|\\.)*)"|(\d+)L|,\s*(?=[)\]}])|[()]|True|False/g
const PYTHON_WORDS: Record<string, string> = { '(': '[', ')': ']', True: 'true', False: 'false' }

/** A plain array's element, or one field of a structured array's element. */
export interface NpyPart {
  name?: string
  /** NumPy's type code with its byte order, such as `<f4`. */
  dtype: string
  /** The shape of a field that is itself an array. */
  shape: number[]
  /** The position and the size within an element, in bytes. */
  offset: number
  bytes: number
  /** Why the values cannot be read. */
  problem?: string
}

export interface NpyHeader {
  shape: number[]
  /** Whether the first axis varies fastest. */
  fortran: boolean
  parts: NpyPart[]
  itemBytes: number
  /** The position of the first element in the file. */
  start: number
}

export function hasNpyMagic(bytes: Uint8Array): boolean {
  return Buffer.from(bytes.subarray(0, MAGIC.length)).toString('latin1') === MAGIC
}

/**
 * Reads the header of a file written by `numpy.save`, and checks the file's size against it.
 *
 * @throws MalformedError with the file's name
 * @see https://numpy.org/doc/stable/reference/generated/numpy.lib.format.html
 */
export async function readNpyHeader({ size, displayName, read }: ByteSource): Promise<NpyHeader> {
  const prefix = Buffer.from(await read(0, Math.min(size, 12)))
  if (prefix.length < 12 || !hasNpyMagic(prefix)) throw new MalformedError(`${displayName}: is not a .npy file; write it with numpy.save`)
  const version = prefix[6]!
  const [length, from] = version === 1 ? [prefix.readUInt16LE(8), 10] : [prefix.readUInt32LE(8), 12]
  const start = from + length
  const text =
    length > MAX_HEADER_BYTES || start > size ? '' : Buffer.from(await read(from, length)).toString(version < 3 ? 'latin1' : 'utf8')
  const { descr, fortran_order: fortran, shape } = parseLiteral(text)
  const parts: NpyPart[] = []
  const itemBytes = addParts(descr, undefined, [], 0, parts, 0)
  if (!isShape(shape) || typeof fortran !== 'boolean' || !Number.isSafeInteger(itemBytes) || parts.length === 0) {
    throw new MalformedError(`${displayName}: its header is damaged; write the file again with numpy.save`)
  }
  const needed = start + sampleSize(shape) * itemBytes
  if (parts.some(part => part.dtype[1] === 'O')) {
    // The whole array is one pickle, so none of its fields can be read.
    const problem =
      "holds Python objects, which are never unpickled; save it after .astype(str) or .astype('float32'), with rows of one length"
    for (const part of parts) part.problem = problem
  } else if (needed !== size) {
    const advice = needed < size ? '; if several arrays were saved into it, use numpy.savez' : ''
    throw new MalformedError(
      `${displayName}: is truncated or damaged: shape [${shape.join(', ')}] needs ${needed} bytes, but the file has ${size}${advice}`
    )
  }
  return { shape, fortran: fortran && shape.filter(side => side > 1).length > 1, parts, itemBytes, start }
}

/** Parses a Python dictionary such as `{'descr': '<f4', 'fortran_order': False, 'shape': (3, 4), }`. An invalid one gives no entries. */
function parseLiteral(text: string): Record<string, unknown> {
  const unescaped = (body: string) =>
    body.replace(/\\(?:x(\w\w)|u(\w{4})|(.))/g, (_, byte?: string, unit?: string, other?: string) =>
      other === undefined ? String.fromCharCode(Number.parseInt((byte ?? unit)!, 16)) : ({ n: '\n', t: '\t', r: '\r' }[other] ?? other)
    )
  const json = text.replace(PYTHON_TOKEN, (token, single?: string, double?: string, long?: string) => {
    const body = single ?? double
    return body !== undefined ? JSON.stringify(unescaped(body)) : (long ?? PYTHON_WORDS[token] ?? '')
  })
  try {
    return JSON.parse(json) ?? {}
  } catch {
    return {}
  }
}

/** Adds the fields of a dtype description to `parts`. It returns their size in bytes, or NaN if the description is invalid. */
function addParts(descr: unknown, name: string | undefined, shape: number[], offset: number, parts: NpyPart[], depth: number): number {
  if (typeof descr === 'string') {
    const [, kind, digits] = /^[<>|=]([a-zA-Z])(\d*)(\[\w+\])?$/.exec(descr) ?? []
    if (kind === undefined) return Number.NaN
    const bytes = Number(digits) * (kind === 'U' ? 4 : 1) * sampleSize(shape)
    const problem = `has the dtype '${printable(descr)}'; convert it with .astype('float32'), or .astype('int64') for class labels`
    // A field without a name is padding.
    if (name !== '') parts.push({ ...(name && { name }), dtype: descr, shape, offset, bytes, ...(!isSupported(descr) && { problem }) })
    return bytes
  }
  if (!Array.isArray(descr) || depth > MAX_NESTING) return Number.NaN
  const first = parts.length
  let bytes = 0
  for (const entry of descr) {
    const [key, type, inner = []] = Array.isArray(entry) ? entry : []
    // A field with a title is written as (title, name).
    const own: unknown = Array.isArray(key) ? key[1] : key
    if (typeof own !== 'string' || !isShape(inner)) return Number.NaN
    bytes += addParts(type, name && own ? `${name}.${own}` : own, inner, offset + bytes, parts, depth + 1)
  }
  if (shape.length > 0)
    for (const part of parts.slice(first)) part.problem = 'is in a nested array of records; save it as an array of its own'
  return bytes * sampleSize(shape)
}

function isShape(value: unknown): value is number[] {
  return Array.isArray(value) && value.every(side => Number.isSafeInteger(side) && side >= 0)
}
