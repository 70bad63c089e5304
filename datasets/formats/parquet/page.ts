// Decodes one page of a Parquet column. Levels, dictionary indices and plain numbers are decoded here, straight into typed arrays and only
// for the rows that are needed, which is several times faster than hyparquet's general reader. hyparquet decodes everything else.
import zlib from 'node:zlib'
import type { SchemaElement } from 'hyparquet'
import { convert, DEFAULT_PARSERS } from 'hyparquet/src/convert.js'
import { readDataPage } from 'hyparquet/src/datapage.js'
import type { ColumnDecoder, Encoding, PageHeader } from 'hyparquet/src/types.js'
import type { NumberArray } from '../types.ts'
import { check, isTemporal, type Leaf, valueType } from './footer.ts'
import { decompressSnappy } from './snappy.ts'

/** The values of a leaf that are not null. */
export type Values = NumberArray | (string | Uint8Array)[]

export interface DataPage {
  /** The number of entries, which are values, nulls and empty lists. */
  entries: number
  /** The definition level of each entry, or undefined if every entry is a value. */
  definitions: Uint8Array | undefined
  /** The repetition level of each entry, or undefined outside lists. A row starts at each 0. */
  repetitions: Uint8Array | undefined
  usesDictionary: boolean
  /** Decodes the values from `start` up to `end`, not counting nulls. The result may share memory with the page. */
  values(start: number, end: number, dictionary: Values | undefined): Values
}

async function decompress(bytes: Uint8Array, size: number, codec: string): Promise<Uint8Array> {
  const options = { maxOutputLength: Math.max(size, 1), chunkSize: Math.max(size + 1, 64) }
  let output: Uint8Array
  if (codec === 'UNCOMPRESSED' || size === 0) output = bytes.subarray(0, size)
  else if (codec === 'SNAPPY') output = decompressSnappy(bytes, size)
  else if (codec === 'GZIP') output = zlib.gunzipSync(bytes, options)
  else if (codec === 'BROTLI') output = zlib.brotliDecompressSync(bytes, options)
  // Node.js has Zstandard from version 22.15 on.
  else if (codec === 'ZSTD' && zlib.zstdDecompressSync) output = zlib.zstdDecompressSync(bytes, options)
  else {
    const decompressor = (await import('hyparquet-compressors')).compressors[codec as 'LZ4']
    check(decompressor, `the codec ${codec} is not supported; use Snappy or Zstandard`)
    output = decompressor(bytes, size)
  }
  check(output.length === size, `a page has ${output.length} bytes instead of ${size}`)
  return new Uint8Array(output.buffer, output.byteOffset, size)
}

function verifyChecksum(header: PageHeader, body: Uint8Array): void {
  check(header.crc === undefined || zlib.crc32(body) === header.crc >>> 0, 'the checksum of a page is wrong')
}

export async function decodeDictionary(header: PageHeader, body: Uint8Array, leaf: Leaf, codec: string): Promise<Values> {
  check(header.dictionary_page_header, 'a dictionary page is missing')
  verifyChecksum(header, body)
  const bytes = await decompress(body, header.uncompressed_page_size, codec)
  const count = header.dictionary_page_header.num_values
  check(count >= 0 && count <= bytes.length * 8, 'a dictionary has an impossible size')
  return decodeValues(bytes, 'PLAIN', leaf.element, count, 0, count)
}

export async function decodeDataPage(header: PageHeader, body: Uint8Array, leaf: Leaf, codec: string): Promise<DataPage> {
  const { data_page_header: v1, data_page_header_v2: v2 } = header
  const page = v2 ?? v1
  check(page, 'a data page has no header')
  verifyChecksum(header, body)
  const { num_values: entries, encoding } = page
  // Version 2 has the lengths of the levels in its header and does not compress them. Version 1 writes each length before the levels.
  let bytes = v2 ? body : await decompress(body, header.uncompressed_page_size, codec)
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
  if (v2?.is_compressed) bytes = await decompress(bytes, header.uncompressed_page_size - (body.length - bytes.length), codec)

  const levels = (encoded: Uint8Array, max: number) => decodeHybrid(encoded, 32 - Math.clz32(max), 0, new Uint8Array(entries))
  const isComplete = leaf.maxDefinition === 0 || isOneRun(definitionBytes, entries, leaf.maxDefinition)
  const definitions = isComplete ? undefined : levels(definitionBytes, leaf.maxDefinition)
  const usesDictionary = encoding === 'RLE_DICTIONARY' || encoding === 'PLAIN_DICTIONARY'
  return {
    entries,
    definitions,
    repetitions: leaf.lists.length > 0 ? levels(repetitionBytes, leaf.lists.length) : undefined,
    usesDictionary,
    values(start, end, dictionary) {
      if (start === end) return []
      if (dictionary && usesDictionary)
        return lookUp(dictionary, decodeHybrid(bytes.subarray(1), bytes[0], start, new Int32Array(end - start)))
      const count = definitions ? countOf(definitions, leaf.maxDefinition, 0, entries) : entries
      return decodeValues(bytes, encoding, leaf.element, count, start, end)
    }
  }
}

/** Counts the levels from `start` up to `end` that equal `level`. */
export function countOf(levels: Uint8Array, level: number, start: number, end: number): number {
  let count = 0
  for (let i = start; i < end; i++) if (levels[i] === level) count++
  return count
}

function viewOf(bytes: Uint8Array): DataView {
  return new DataView(bytes.buffer, bytes.byteOffset, bytes.length)
}

function isOneRun(bytes: Uint8Array, count: number, value: number): boolean {
  let header = 0
  for (let i = 0; i < bytes.length - 1; i++) header += (bytes[i] & 127) * 128 ** i
  return bytes.length <= 6 && bytes.findIndex(byte => byte < 128) === bytes.length - 2 && header === count * 2 && bytes.at(-1) === value
}

/** Fills `output` from Parquet's hybrid of run-length encoding and bit packing, after skipping `skip` values of `width` bits. */
export function decodeHybrid<T extends Uint8Array | Int32Array>(bytes: Uint8Array, width: number, skip: number, output: T): T {
  check(width <= 31, 'a page has an impossible bit width')
  const view = viewOf(bytes)
  const mask = ~(-1 << width)
  let offset = 0
  let filled = 0
  let toSkip = skip
  while (filled < output.length) {
    let header = 0
    for (let shift = 0, byte = 128; byte > 127; shift += 7) {
      check(offset < bytes.length && shift < 35, 'a page ends before its last value')
      byte = bytes[offset++]
      header |= (byte & 127) << shift
    }
    const isPacked = (header & 1) === 1
    const count = (header >>> 1) * (isPacked ? 8 : 1)
    const size = isPacked ? (header >>> 1) * width : (width + 7) >> 3
    const skipped = Math.min(toSkip, count)
    const end = Math.min(output.length, filled + count - skipped)
    toSkip -= skipped
    if (isPacked) {
      check(offset + ((skipped + end - filled) * width) / 8 <= bytes.length, 'a page ends before its last value')
      unpack(view, offset * 8 + skipped * width, width, output, filled, end)
    } else {
      check(offset + size <= bytes.length, 'a page ends before its last value')
      let value = 0
      for (let i = 0; i < size; i++) value |= bytes[offset + i] << (8 * i)
      output.fill(value & mask, filled, end)
    }
    offset += size
    filled = end
  }
  return output
}

/** Fills `output` from `start` up to `end` with values of `width` bits, the first of which is at bit `firstBit` of the view. */
function unpack(view: DataView, firstBit: number, width: number, output: Uint8Array | Int32Array, start: number, end: number): void {
  const mask = ~(-1 << width)
  // One 32-bit load holds a whole value of up to 25 bits, but it must not reach past the page.
  const fastBits = width > 25 ? 0 : Math.min(2 ** 30, (view.byteLength - 4) * 8) | 0
  let i = start
  if (firstBit < fastBits) {
    for (let bit = firstBit | 0; i < end && bit < fastBits; i++, bit = (bit + width) | 0) {
      output[i] = (view.getInt32(bit >> 3, true) >> (bit & 7)) & mask
    }
  }
  for (let bit = firstBit + (i - start) * width; i < end; i++) {
    let value = 0
    for (let k = 0; k < width; k++, bit++) value |= ((view.getUint8(Math.floor(bit / 8)) >> (bit % 8)) & 1) << k
    output[i] = value
  }
}

/** Returns a typed array of the same kind as `model`. Its contents are not initialized. */
export function allocateLike(model: NumberArray, length: number): NumberArray {
  const Kind = model.constructor as new (buffer: ArrayBufferLike) => NumberArray
  return new Kind(Buffer.allocUnsafeSlow(length * model.BYTES_PER_ELEMENT).buffer)
}

/** Replaces indices by their values. Each kind of array has a loop of its own, because V8 optimizes a loop for the kinds that it has seen. */
function lookUp(dictionary: Values, indices: Int32Array): Values {
  const size = dictionary.length
  const count = indices.length
  let isValid = true
  let output: Values
  if (Array.isArray(dictionary)) {
    output = new Array(count)
    for (let i = 0; i < count && isValid; i++) {
      isValid = indices[i] < size
      output[i] = dictionary[indices[i]]
    }
  } else if (dictionary.BYTES_PER_ELEMENT === 4) {
    // Values of four bytes overwrite their indices.
    const words = new Int32Array(dictionary.buffer, dictionary.byteOffset, size)
    for (let i = 0; i < count && isValid; i++) {
      const index = indices[i]
      isValid = index < size
      indices[i] = words[index]
    }
    output = new (dictionary.constructor as Int32ArrayConstructor)(indices.buffer)
  } else {
    output = allocateLike(dictionary, count)
    for (let i = 0; i < count && isValid; i++) {
      isValid = indices[i] < size
      output[i] = dictionary[indices[i]]
    }
  }
  check(isValid, 'a value is not in its dictionary')
  return output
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
  const values = convert(physical, { element: full, parsers: DEFAULT_PARSERS, utf8: false } as ColumnDecoder)
  if (type === 'string')
    return Array.from(values as (Date | string)[], value => (value instanceof Date ? (value.toJSON() ?? '') : String(value)))
  if (values instanceof BigInt64Array) return int64ToDoubles(values)
  if (elements === 'uint8' || element.type === 'BOOLEAN') return new Uint8Array(values as ArrayLike<number>)
  return Array.isArray(values) || values instanceof BigUint64Array ? Float64Array.from(values as ArrayLike<unknown>, Number) : values
}

/** Converts without creating a BigInt for each value. Integers beyond 2^53 are rounded. */
function int64ToDoubles(values: BigInt64Array): Float64Array {
  const halves = new Int32Array(values.buffer, values.byteOffset, values.length * 2)
  const output = new Float64Array(values.length)
  for (let i = 0; i < output.length; i++) output[i] = halves[2 * i + 1] * 2 ** 32 + (halves[2 * i] >>> 0)
  return output
}
