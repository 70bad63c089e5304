// Finds and parses the records of JSON Lines and of JSON arrays.
import { parseJson } from '../../../common/index.ts'
import { decodeText } from '../tables/text-source.ts'
import type { NdArray } from '../types.ts'

const [LF, CR, SPACE, QUOTE, COMMA, BACKSLASH] = [10, 13, 32, 34, 44, 92]
const [OPEN_LIST, CLOSE_LIST, OPEN_OBJECT, CLOSE_OBJECT] = [91, 93, 123, 125]
const MAX_DEPTH = 16

/** `lines` has one record on each line. `objects` has records that may span lines, one after another or as the items of an array. */
export type Framing = 'lines' | 'objects'

/** Calls `visit` with the range of each row that ends within `limit`, and returns the end of the last one. */
export function forEachRow(bytes: Buffer, framing: Framing, limit: number, visit: (start: number, end: number) => void): number {
  let position = 0
  for (;;) {
    let start = position
    const isSeparator = (byte: number) => byte <= SPACE || byte === COMMA || byte === OPEN_LIST || byte === CLOSE_LIST
    if (framing === 'objects') while (start < bytes.length && isSeparator(bytes[start])) start++
    if (start >= bytes.length) return position
    const end = framing === 'lines' ? lineEnd(bytes, start) : valueEnd(bytes, start)
    if (end > limit) return position
    visit(start, end)
    position = end
  }
}

function lineEnd(bytes: Buffer, start: number): number {
  for (let i = start; i < bytes.length; i++) if (bytes[i] === LF || (bytes[i] === CR && bytes[i + 1] !== LF)) return i + 1
  return bytes.length
}

function valueEnd(bytes: Buffer, start: number): number {
  let depth = 0
  for (let i = start; i < bytes.length; i++) {
    const byte = bytes[i]
    if (byte === QUOTE) for (i++; i < bytes.length && bytes[i] !== QUOTE; i++) i += Number(bytes[i] === BACKSLASH)
    else if (byte === OPEN_OBJECT) depth++
    else if (byte === CLOSE_OBJECT && --depth <= 0) return i + 1
    else if (depth === 0 && (byte === COMMA || byte === CLOSE_LIST)) return i
  }
  return bytes.length
}

/** Returns the framing of a file from its start, or undefined if the file does not hold objects. */
export function detectFraming(bytes: Buffer): Framing | undefined {
  const start = bytes.toString('latin1', 0, 2 ** 18).trimStart()
  if (start.startsWith('[')) return /^\[\s*[{\]]/.test(start) ? 'objects' : undefined
  // An indented record continues on the next line, but a damaged line is followed by another record.
  return /^\{[^\r\n]*[\r\n]+(\s*["}]|[ \t]+\{)/.test(start) && !/^[^\r\n]*\}\s*[\r\n]/.test(start) ? 'objects' : 'lines'
}

/** Returns the values of a record by flat names such as `address.city`, undefined for a blank row, or the reason why it is no record. */
export function parseRecord(bytes: Buffer, start: number, end: number): Map<string, unknown> | string | undefined {
  const text = decodeText(bytes, start, end).trim()
  if (text === '' || text === '\x1a') return undefined
  let record: unknown
  try {
    record = parseLeniently(text)
  } catch (error) {
    return `it is not valid JSON (${(error as Error).message})`
  }
  if (!isObject(record)) return 'it is not a JSON object'
  const values = new Map<string, unknown>()
  const flatten = (object: Record<string, unknown>, prefix: string, depth: number): void => {
    for (const key of Object.keys(object)) {
      const value = object[key]
      if (isObject(value) && depth < MAX_DEPTH) flatten(value, `${prefix}${key}.`, depth + 1)
      else values.set(prefix + key, value)
    }
  }
  flatten(record, '', 0)
  return values
}

function isObject(value: unknown): value is Record<string, unknown> {
  return typeof value === 'object' && value !== null && !Array.isArray(value)
}

/** Also accepts `NaN` and `Infinity`, which Python writes, and a comma after the record. */
function parseLeniently(text: string): unknown {
  try {
    return parseJson(text)
  } catch {
    const replace = (token: string) => (token === 'NaN' ? 'null' : token === 'Infinity' ? '1e999' : token)
    return parseJson(text.replace(/"[^"\\]*(?:\\.[^"\\]*)*"?|NaN|Infinity/g, replace).replace(/,$/, ''))
  }
}

/** Converts nested lists of numbers. It returns undefined if they hold anything else or do not form a rectangle. */
export function toArray(list: unknown[]): NdArray | undefined {
  const shape: number[] = []
  for (let item: unknown = list; Array.isArray(item) && shape.length < MAX_DEPTH; item = item[0]) shape.push(item.length)
  const numbers: number[] = []
  const collect = (items: unknown, axis: number): boolean => {
    if (!Array.isArray(items) || items.length !== shape[axis]) return false
    if (axis < shape.length - 1) return items.every(item => collect(item, axis + 1))
    for (const item of items) {
      if (typeof item === 'number') numbers.push(item)
      else if (item === null || typeof item === 'boolean') numbers.push(item === null ? Number.NaN : Number(item))
      else if (typeof item === 'string' && item.trim() !== '' && Number.isFinite(Number(item))) numbers.push(Number(item))
      else return false
    }
    return true
  }
  return collect(list, 0) ? { data: new Float64Array(numbers), shape } : undefined
}
