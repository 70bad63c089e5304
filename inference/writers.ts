/** Writes batches of results as Parquet, CSV, JSON Lines or npy. Every writer keeps only a bounded number of rows in memory. */
import type { FileHandle } from 'node:fs/promises'
import type { SchemaElement } from 'hyparquet-writer'
import { InvalidParametersError } from '../common/index.ts'
import type { ResultBatch, ResultColumn } from './types.ts'

/** Writes all batches, of which there is at least one, to an empty file. */
export type Writer = (file: FileHandle, batches: AsyncIterable<ResultBatch>) => Promise<void>

/** A Parquet row group ends once it has this many values. */
const ROW_GROUP_VALUES = 2 ** 19
/** The header of an npy file is written last, when the number of rows is known. */
const NPY_HEADER_BYTES = 128

const WRITERS: Record<string, Writer> = {
  parquet: writeParquet,
  csv: writeCsv,
  jsonl: writeJsonLines,
  ndjson: writeJsonLines,
  npy: writeNpy
}

/** Returns the writer for a file name's extension, if there is one. */
export function writerFor(path: string): Writer | undefined {
  return Object.entries(WRITERS).find(([extension]) => path.toLowerCase().endsWith(`.${extension}`))?.[1]
}

/** Returns the value or the list of values in one row of a column. */
export function cellOf({ values, width }: ResultColumn, row: number): string | number | null | (string | number | null)[] {
  return width === undefined ? values[row]! : Array.from(values.slice(row * width, (row + 1) * width))
}

async function writeParquet(file: FileHandle, batches: AsyncIterable<ResultBatch>): Promise<void> {
  const { ByteWriter, ParquetWriter } = await import('hyparquet-writer')
  const bytes = new ByteWriter()
  let parquet: InstanceType<typeof ParquetWriter> | undefined
  let group: ResultBatch[] = []
  let buffered = 0
  const drain = async () => {
    await file.writeFile(new Uint8Array(bytes.buffer, 0, bytes.index))
    bytes.index = 0
  }
  const writeGroup = async () => {
    const { columns } = group[0]!
    const schema: SchemaElement[] = [{ name: 'root', num_children: columns.length }, ...columns.flatMap(schemaOf)]
    parquet ??= new ParquetWriter({ writer: bytes, schema })
    const columnData = columns.map(({ name, type, width }, i) => {
      const cells = group.flatMap(({ count, columns }) => Array.from({ length: count }, (_, row) => cellOf(columns[i]!, row)))
      const data = type === 'integer' && width === undefined ? cells.map(cell => (cell === null ? null : BigInt(cell as number))) : cells
      // Floats hardly repeat or compress, so trying either would only cost time.
      return { name, data, ...(type === 'float' && { encoding: 'PLAIN' as const, codec: 'UNCOMPRESSED' as const, statistics: false }) }
    })
    await parquet.write({ columnData, rowGroupSize: columnData[0]!.data.length })
    await drain()
    group = []
    buffered = 0
  }
  for await (const batch of batches) {
    group.push(batch)
    for (const { values } of batch.columns) buffered += values.length
    if (buffered >= ROW_GROUP_VALUES) await writeGroup()
  }
  if (group.length > 0) await writeGroup()
  await parquet?.finish()
  await drain()
}

function schemaOf({ name, type, width }: ResultColumn): SchemaElement[] {
  const integer = width === undefined ? 'INT64' : 'INT32'
  const leaf =
    type === 'string'
      ? ({ type: 'BYTE_ARRAY', converted_type: 'UTF8' } as const)
      : ({ type: ({ float: 'FLOAT', double: 'DOUBLE', integer } as const)[type] } as const)
  if (width === undefined) return [{ name, repetition_type: 'OPTIONAL', ...leaf }]
  return [
    { name, repetition_type: 'REQUIRED', converted_type: 'LIST', num_children: 1 },
    { name: 'list', repetition_type: 'REPEATED', num_children: 1 },
    { name: 'element', repetition_type: 'REQUIRED', ...leaf }
  ]
}

async function writeCsv(file: FileHandle, batches: AsyncIterable<ResultBatch>): Promise<void> {
  let header = true
  for await (const { count, columns } of batches) {
    const lines = header ? [columns.map(({ name }) => csvText(name)).join()] : []
    header = false
    for (let row = 0; row < count; row++) lines.push(columns.map(column => csvCell(column, row)).join())
    await file.writeFile(`${lines.join('\n')}\n`)
  }
}

function csvCell(column: ResultColumn, row: number): string {
  if (column.width !== undefined) return `"${jsonCell(column, row)}"`
  const value = column.values[row]!
  return typeof value === 'string' ? csvText(value) : value === null ? '' : String(shortest(value, column))
}

/** Quotes text if necessary. Text that a spreadsheet would evaluate as a formula gets an apostrophe in front. */
function csvText(text: string): string {
  const isFormula = /^(\s*[=+\-@＝＋－＠]|[\t\r\n])/.test(text) && !/^[+-]?\d+(\.\d+)?$/.test(text)
  const safe = isFormula ? `'${text}` : text
  // Spreadsheets in some locales also split fields at semicolons and tabs.
  return /[",;\t\r\n]/.test(safe) ? `"${safe.replaceAll('"', '""')}"` : safe
}

async function writeJsonLines(file: FileHandle, batches: AsyncIterable<ResultBatch>): Promise<void> {
  for await (const { count, columns } of batches) {
    const line = (row: number) => `{${columns.map(column => `${JSON.stringify(column.name)}:${jsonCell(column, row)}`).join()}}\n`
    await file.writeFile(Array.from({ length: count }, (_, row) => line(row)).join(''))
  }
}

function jsonCell(column: ResultColumn, row: number): string {
  const cell = cellOf(column, row)
  if (column.type !== 'float') return JSON.stringify(cell)
  return JSON.stringify(Array.isArray(cell) ? cell.map(value => shortest(value as number, column)) : shortest(cell as number, column))
}

/** Rounds a float32 value to few digits that still identify it. As a float64 it would print with up to 17. */
function shortest(value: number, { type }: ResultColumn): number {
  if (type !== 'float') return value
  const short = Number(value.toPrecision(7))
  return Math.fround(short) === value ? short : Number(value.toPrecision(9))
}

/** Writes the scores, or the features of the only layer, as a float32 matrix with one row per sample. */
async function writeNpy(file: FileHandle, batches: AsyncIterable<ResultBatch>): Promise<void> {
  let rows = 0
  let columns: number | undefined
  await file.writeFile(new Uint8Array(NPY_HEADER_BYTES))
  for await (const batch of batches) {
    if (batch.columns.some(column => column.isKept)) {
      throw new InvalidParametersError('an npy file holds only the scores; write .parquet, .csv or .jsonl to use --keep')
    }
    const { name, width, values } = batch.columns.find(({ name, width }) => name !== 'prediction' && width !== undefined)!
    columns ??= width
    if (width !== columns) throw new InvalidParametersError(`the size of '${name}' varies, which npy cannot store; write .parquet instead`)
    const floats = values as Float32Array
    await file.writeFile(new Uint8Array(floats.buffer, floats.byteOffset, floats.byteLength))
    rows += batch.count
  }
  const dictionary = `{'descr': '<f4', 'fortran_order': False, 'shape': (${rows}, ${columns}), }`
  const start = `\x93NUMPY\x01\x00${String.fromCharCode(NPY_HEADER_BYTES - 10)}\x00`
  await file.write(`${`${start}${dictionary}`.padEnd(NPY_HEADER_BYTES - 1)}\n`, 0, 'latin1')
}
