// Decodes one page of a Parquet column. Levels, dictionary indices and plain numbers are decoded here, straight into typed arrays and only
// for the rows that are needed, which is several times faster than hyparquet's general reader. hyparquet decodes everything else.
import zlib from 'node:zlib'
import type { SchemaElement } from 'hyparquet'
import { convert, DEFAULT_PARSERS } from 'hyparquet/src/convert.js'
import { readDataPage } from 'hyparquet/src/datapage.js'
import type { ColumnDecoder, Encoding, PageHeader } from 'hyparquet/src/types.js'
import { viewOf } from '../../bytes.ts'
import { check } from '../damage.ts'
import { fromWords } from '../npy/elements.ts'
import { timestampText } from '../tables/timestamps.ts'
import type { NumberArray } from '../types.ts'
import { isTemporal, type Leaf, valueType } from './footer.ts'
import { kernels } from './kernels.ts'

const SCRATCH_BYTES = 2 ** 21

/** The values of a leaf that are not null. */
export type Values = NumberArray | (string | Uint8Array)[]

export interface DataPage {
  /** The number of entries, which are values, nulls and empty lists. */
  entries: number
  /** The definition level of each entry, or undefined if every entry is a value. */
  definitions: Uint8Array | undefined
  /** The repetition level of each entry, or undefined outside lists. A row starts at each 0. */
  repetitions: Uint8Array | undefined
  /** Decodes the values from `start` up to `end`, not counting nulls. Numbers are written into an array from `allocate`. */
  values(start: number, end: number, dictionary: Values | undefined, allocate: typeof allocateLike): Values
}

/** Decompresses a page. If `isTemporary` is set, the result may be overwritten by the next call. */
export type Decompress = (bytes: Uint8Array, size: number, isTemporary: boolean) => Uint8Array

/** Touching new memory costs more than decompressing into it, so pages of numbers share this buffer. */
let scratch: ArrayBufferLike | undefined

function decompressSnappy(bytes: Uint8Array, size: number, isTemporary: boolean): Uint8Array {
  // No element of a Snappy block gives more than 64 bytes for 3.
  check(size >= 0 && size <= bytes.length * 22, 'a page has an impossible size')
  const usesScratch = isTemporary && size + 8 <= SCRATCH_BYTES
  if (usesScratch) scratch ??= new ArrayBuffer(SCRATCH_BYTES)
  // The values come last in a page, so aligning its end lets them be viewed as a typed array without a copy.
  const output = new Uint8Array((usesScratch && scratch) || Buffer.allocUnsafeSlow(size + 8).buffer, -size & 7, size)
  check(kernels().decompressSnappy(bytes, output), 'a Snappy block is invalid')
  return output
}

export async function loadCodec(codec: string): Promise<Decompress> {
  if (codec === 'SNAPPY') return (bytes, size, isTemporary) => (size === 0 ? new Uint8Array() : decompressSnappy(bytes, size, isTemporary))
  // Node.js has Zstandard from version 22.15 on.
  const builtIn = { GZIP: zlib.gunzipSync, BROTLI: zlib.brotliDecompressSync, ZSTD: zlib.zstdDecompressSync }[codec]
  const other = builtIn || codec === 'UNCOMPRESSED' ? undefined : (await import('hyparquet-compressors')).compressors[codec as 'LZ4']
  check(builtIn || other || codec === 'UNCOMPRESSED', `the codec ${codec} is not supported; use Snappy or Zstandard`)
  return (bytes, size) => {
    if (size === 0) return new Uint8Array()
    const output = builtIn?.(bytes, { maxOutputLength: size, chunkSize: Math.max(size + 1, 64) }) ?? other?.(bytes, size) ?? bytes
    check(output.length === size, `a page has ${output.length} bytes instead of ${size}`)
    return new Uint8Array(output.buffer, output.byteOffset, size)
  }
}

function verifyChecksum(header: PageHeader, body: Uint8Array): void {
  check(header.crc === undefined || zlib.crc32(body) === header.crc >>> 0, 'the checksum of a page is wrong')
}

export function decodeDictionary(header: PageHeader, body: Uint8Array, leaf: Leaf, decompress: Decompress): Values {
  check(header.dictionary_page_header, 'a dictionary page is missing')
  verifyChecksum(header, body)
  const bytes = decompress(body, header.uncompressed_page_size, false)
  const count = header.dictionary_page_header.num_values
  check(count >= 0 && count <= bytes.length * 8, 'a dictionary has an impossible size')
  return decodeValues(bytes, 'PLAIN', leaf.element, count, 0, count)
}

/** The page's values must be decoded before the next page is, because pages share a buffer. */
export function decodeDataPage(header: PageHeader, body: Uint8Array, leaf: Leaf, decompress: Decompress): DataPage {
  const isTemporary = valueType(leaf.element).type !== 'bytes'
  const { data_page_header: v1, data_page_header_v2: v2 } = header
  const page = v2 ?? v1
  check(page, 'a data page has no header')
  verifyChecksum(header, body)
  const { num_values: entries, encoding } = page
  // Version 2 has the lengths of the levels in its header and does not compress them. Version 1 writes each length before the levels.
  let bytes = v2 ? body : decompress(body, header.uncompressed_page_size, isTemporary)
  const takeLevels = (max: number, knownLength: number | undefined, levelEncoding = 'RLE'): Uint8Array => {
    if (max === 0 && knownLength === undefined) return bytes.subarray(0, 0)
    check(levelEncoding === 'RLE', `the level encoding ${levelEncoding} is not supported`)
    const start = knownLength === undefined ? 4 : 0
    const end = start + (knownLength ?? viewOf(bytes).getUint32(0, true))
    check(end >= start && end <= bytes.length, 'the levels of a page are cut off')
    const levels = bytes.subarray(start, end)
    bytes = bytes.subarray(end)
    return levels
  }
  const repetitionBytes = takeLevels(leaf.lists.length, v2?.repetition_levels_byte_length, v1?.repetition_level_encoding)
  const definitionBytes = takeLevels(leaf.maxDefinition, v2?.definition_levels_byte_length, v1?.definition_level_encoding)
  if (v2?.is_compressed) bytes = decompress(bytes, header.uncompressed_page_size - (body.length - bytes.length), isTemporary)

  const levels = (encoded: Uint8Array, max: number) => decodeHybrid(encoded, 32 - Math.clz32(max), 0, new Uint8Array(entries))
  const isComplete = leaf.maxDefinition === 0 || isOneRun(definitionBytes, entries, leaf.maxDefinition)
  const definitions = isComplete ? undefined : levels(definitionBytes, leaf.maxDefinition)
  return {
    entries,
    definitions,
    repetitions: leaf.lists.length > 0 ? levels(repetitionBytes, leaf.lists.length) : undefined,
    values(start, end, dictionary, allocate) {
      if (start === end) return []
      if (dictionary && usesDictionary(header)) {
        const [width, indices] = [bytes[0], bytes.subarray(1)]
        if (!Array.isArray(dictionary)) return decodeHybrid(indices, width, start, allocate(dictionary, end - start), dictionary)
        const values = Array.from(decodeHybrid(indices, width, start, new Int32Array(end - start)), index => dictionary[index])
        check(
          values.every(value => value !== undefined),
          'a value is not in its dictionary'
        )
        return values
      }
      const count = definitions ? countOf(definitions, leaf.maxDefinition, 0, entries) : entries
      const values = decodeValues(bytes, encoding, leaf.element, count, start, end)
      if (Array.isArray(values)) return values
      const copy = allocate(values, values.length)
      copy.set(values)
      return copy
    }
  }
}

export function usesDictionary(header: PageHeader): boolean {
  return (header.data_page_header_v2 ?? header.data_page_header)?.encoding?.endsWith('_DICTIONARY') === true
}

/** Counts the levels from `start` up to `end` that equal `level`. */
export function countOf(levels: Uint8Array, level: number, start: number, end: number): number {
  let count = 0
  for (let i = start; i < end; i++) if (levels[i] === level) count++
  return count
}

function isOneRun(bytes: Uint8Array, count: number, value: number): boolean {
  let header = 0
  for (let i = 0; i < bytes.length - 1; i++) header += (bytes[i] & 127) * 128 ** i
  return bytes.length <= 6 && bytes.findIndex(byte => byte < 128) === bytes.length - 2 && header === count * 2 && bytes.at(-1) === value
}

function decodeHybrid<T extends NumberArray>(bytes: Uint8Array, width: number, skip: number, output: T, dictionary?: T): T {
  check(
    bytes.length > 0 && kernels().decodeHybrid(bytes, width, skip, output, dictionary),
    'the levels or dictionary indices of a page are invalid'
  )
  return output
}

/** Returns a typed array of the same kind as `model`. Its contents are not initialized. */
export function allocateLike(model: NumberArray, length: number): NumberArray {
  const Kind = model.constructor as new (buffer: ArrayBufferLike) => NumberArray
  return new Kind(Buffer.allocUnsafeSlow(length * model.BYTES_PER_ELEMENT).buffer)
}

const PLAIN_ARRAYS = { INT32: Int32Array, INT64: BigInt64Array, FLOAT: Float32Array, DOUBLE: Float64Array }

function decodeValues(bytes: Uint8Array, encoding: Encoding, element: SchemaElement, count: number, start: number, end: number): Values {
  const Plain = encoding === 'PLAIN' ? PLAIN_ARRAYS[element.type as keyof typeof PLAIN_ARRAYS] : undefined
  if (Plain) {
    const width = Plain.BYTES_PER_ELEMENT
    check(count * width <= bytes.length, 'a page ends before its last value')
    const part = bytes.subarray(start * width, end * width)
    const aligned = part.byteOffset % width === 0 ? part : part.slice()
    return interpret(new Plain(aligned.buffer as ArrayBuffer, aligned.byteOffset, end - start), element)
  }
  if (encoding === 'RLE') return decodeHybrid(bytes.subarray(4), 1, start, new Uint8Array(end - start))
  // With an empty schema path, hyparquet expects no levels before the values.
  const decoder = { type: element.type, element, schemaPath: [] } as unknown as ColumnDecoder
  const header = { num_values: count, encoding, definition_level_encoding: 'RLE', repetition_level_encoding: 'RLE' } as const
  const values = readDataPage(bytes, header, decoder).dataPage
  const last: unknown = values.at(-1)
  const isCutOff =
    last instanceof Uint8Array && last.buffer === bytes.buffer && last.byteOffset + last.length > bytes.byteOffset + bytes.length
  check(!isCutOff, 'a page ends before its last value')
  return interpret(values.slice(start, end), element)
}

const PARSERS: ColumnDecoder['parsers'] = {
  ...DEFAULT_PARSERS,
  timestampFromMicroseconds: ticks => timestampText(ticks, 10n ** 6n),
  timestampFromNanoseconds: ticks => timestampText(ticks, 10n ** 9n)
}

type Physical = ReturnType<typeof convert>

/** Converts physical values to the numbers, strings or bytes that they stand for. */
function interpret(physical: Physical, element: SchemaElement): Values {
  const { type, elements } = valueType(element)
  if (type === 'bytes') return physical as Uint8Array[]
  const { logical_type: logical } = element
  const annotation = element.converted_type ?? logical?.type
  if (type === 'string' && !isTemporal(element) && annotation !== 'UUID')
    return (physical as Uint8Array[]).map(DEFAULT_PARSERS.stringFromBytes)
  const full = logical?.type === 'DECIMAL' ? { ...element, converted_type: 'DECIMAL', scale: logical.scale } : element
  const values = convert(physical, { element: full, parsers: PARSERS, utf8: false } as ColumnDecoder)
  if (type === 'string')
    return Array.from(values as (Date | string)[], value => (value instanceof Date ? (value.toJSON() ?? '') : String(value)))
  if (values instanceof BigInt64Array) return fromWords(new Int32Array(values.buffer, values.byteOffset, values.length * 2))
  if (elements === 'uint8' || element.type === 'BOOLEAN') return new Uint8Array(values as ArrayLike<number>)
  return Array.isArray(values) || values instanceof BigUint64Array ? Float64Array.from(values as ArrayLike<unknown>, Number) : values
}
