// The Parquet format: files and folders written by pyarrow, pandas, Hugging Face `datasets`, Spark and others.
import pLimit from 'p-limit'
import { TooLargeError } from '../../common/index.ts'
import type { DataStorage, FileEntry } from '../storage/types.ts'
import { concatenate } from './parquet/assemble.ts'
import { ParquetFile, type RowRange } from './parquet/file.ts'
import { type Column, type Leaf, readFooter } from './parquet/footer.ts'
import { isAuxiliary, splitFiles } from './split-files.ts'
import { BLOCK_BYTES, listNames, mergeShapes, noRecords, noteAbsentColumns, quote, readEach } from './tables/common.ts'
import { isLabelColumn } from './tables/label-column.ts'
import { partitionFields, partitionValues } from './tables/partitions.ts'
import { isImage, MAX_ROWS, mergeFields, neededEmptyFields } from './tables/typed-columns.ts'
import type { Field, Format, IndexContext, NdArray, RecordReader, SplitIndex, Value } from './types.ts'

/** Most writers end a page after this many rows, so blocks that are a multiple of it share no pages. */
const USUAL_PAGE_ROWS = 20_000
/** Blocks follow the boundaries of pages above this size, because two blocks that share a page both have to read it. */
const LARGE_PAGE_BYTES = BLOCK_BYTES / 2
const SAMPLE_ROWS = 16
const CACHED_FOOTERS = 256

interface Part extends RowRange {
  file: number
  /** The number of rows before this part in its file. */
  rowsBefore: number
}

/** The parts of each block. Small row groups share a block, and large ones are divided. */
export type ParquetDetails = Part[][]

const isParquet = (file: FileEntry) => /\.(parquet|parq|pq)$/i.test(file.name)

export const parquetFormat: Format<ParquetDetails> = {
  name: 'parquet',

  async recognizes(listing, storage) {
    if (listing.files.some(isParquet)) return true
    // Hive and Impala write files without an extension.
    const file = listing.files.find(file => !isAuxiliary(file))
    return file !== undefined && file.size >= 12 && Buffer.from(await storage.read(file, 0, 5)).toString('latin1') === 'PAR1\x15'
  },

  async index(listing, context) {
    const splits = splitFiles(listing, listing.files.some(isParquet) ? isParquet : () => true, context)
    const open = async (entry: FileEntry) =>
      new ParquetFile(context.storage, entry, await readFooter(context.storage, entry, context.signal))
    const [train, test] = await readEach([splits.train, splits.test ?? []], open, context)
    const all = [...train, ...test].filter(file => file.footer.groups.length > 0)
    if (train.every(file => file.footer.groups.length === 0)) throw noRecords(listing)
    const namesOf = (file: ParquetFile) => [...file.footer.columns.keys()]
    const skipped = new Set(all.flatMap(file => file.footer.skipped))
    for (const file of all) {
      for (const [name, { field }] of file.footer.columns) {
        if (!field.isList || isLabelColumn(name, namesOf(file), context)) continue
        skipped.add(`${quote(name)} (a list of strings)`)
        file.footer.columns.delete(name)
      }
    }
    if (skipped.size > 0) context.note(`skipped ${listNames('column', [...skipped])}`)
    const typed = all.map(file => ({ entry: file.entry, fields: namesOf(file).flatMap(name => columnOf(file, name)?.field ?? []) }))
    const fields = await Promise.all(mergeFields(typed).map(field => refineField(field, all, context.signal)))
    fields.push(...neededEmptyFields(all.flatMap(namesOf), fields, context))
    const index = await indexSplit(train, fields, context)
    const testIndex = await indexSplit(test, fields, context)
    return { train: index, ...(testIndex.count > 0 && { test: testIndex }) }
  },

  open: (index, storage) => new ParquetReader(index, storage)
}

/** Completes what the schema leaves open from the first rows: whether binary values are images, and the shape of arrays. */
async function refineField(field: Field, files: ParquetFile[], signal: AbortSignal | undefined): Promise<Field> {
  if (field.type !== 'bytes' && field.type !== 'array') return field
  const holders = files.flatMap(file => {
    const column = columnOf(file, field.name)
    return column ? [{ file, column }] : []
  })
  const [{ file, column }] = holders
  const [values] = await file.read([column], { group: 0, start: 0, end: Math.min(SAMPLE_ROWS, file.footer.groups[0].rows) }, signal)
  const sample = Array.from(values).filter(value => value !== null)
  if (field.type === 'bytes') return (sample as Uint8Array[]).some(isImage) ? { ...field, type: 'image' } : field
  if (sample.length === 0) return field
  const shape = (sample as NdArray[]).map(value => value.shape).reduce(mergeShapes)
  // The footers count the items of all rows, which shows whether the later rows can have the same shape.
  const size = shape.reduce((product, length) => product * length, 1)
  const fits = ({ file, column }: (typeof holders)[number]) =>
    column.leaves.length > 1 || file.footer.groups.every(({ rows, chunks }) => chunks[column.leaves[0].position].values === rows * size)
  return { ...field, shape: holders.every(fits) ? shape : [-1, ...shape.slice(1)] }
}

/** pyarrow gives a column that holds only nulls a type of its own. Such a column counts as absent. */
function columnOf(file: ParquetFile, name: string): Column | undefined {
  const column = file.footer.columns.get(name)
  return column?.leaves[0].element.logical_type?.type === 'NULL' ? undefined : column
}

async function indexSplit(all: ParquetFile[], allFields: Field[], context: IndexContext): Promise<SplitIndex<ParquetDetails>> {
  const files = all.filter(file => file.footer.groups.length > 0)
  const has = (file: ParquetFile, name: string) => (context.columnHint?.(name) ? file.footer.columns.has(name) : columnOf(file, name))
  const stored = allFields.filter(field => files.some(file => has(file, field.name)))
  const entries = files.map(file => file.entry)
  noteAbsentColumns(stored, files, (file, name) => file.footer.columns.has(name), context)
  const groups = files.flatMap((file, position) => {
    let rowsBefore = 0
    return file.footer.groups.map(({ rows }, group) => {
      rowsBefore += rows
      return { file, position, group, rows, rowsBefore: rowsBefore - rows }
    })
  })
  const count = groups.reduce((sum, { rows }) => sum + rows, 0)
  if (count > MAX_ROWS) throw new TooLargeError(`the files from ${entries[0].displayName} on have ${count} rows; the limit is ${MAX_ROWS}`)
  const divided = await pLimit(16).map(groups, ({ file, group }) => divideGroup(file, group, stored, context.signal))
  const details: ParquetDetails = []
  let [bytes, blockBytes, largest] = [0, Number.POSITIVE_INFINITY, 0]
  for (const [i, { position, group, rowsBefore }] of groups.entries()) {
    const { bounds, rowBytes } = divided[i]
    for (let k = 1; k < bounds.length; k++) {
      const [start, end] = [bounds[k - 1], bounds[k]]
      const partBytes = (end - start) * rowBytes
      if (blockBytes + partBytes > BLOCK_BYTES) {
        details.push([])
        blockBytes = 0
      }
      details[details.length - 1].push({ file: position, group, start, end, rowsBefore: rowsBefore + start })
      blockBytes += partBytes
      bytes += partBytes
      largest = Math.max(largest, partBytes)
    }
  }
  if (largest > 8 * BLOCK_BYTES) {
    const advice = 'to use less memory, write the files with smaller row groups, such as row_group_size=100 in pyarrow'
    context.note(`the Parquet pages hold up to ${Math.round(largest / 1e6)} MB and have to be read whole; ${advice}`)
  }
  const blocks = details.map(parts => parts.reduce((sum, { start, end }) => sum + end - start, 0))
  return { count, fields: [...stored, ...partitionFields(entries, stored)], files: entries, blocks, bytes: Math.ceil(bytes), details }
}

/** Divides a row group into ranges that decode to about one block each. Only a group with large pages needs more than the footer. */
async function divideGroup(file: ParquetFile, group: number, fields: Field[], signal: AbortSignal | undefined) {
  const { rows, chunks } = file.footer.groups[group]
  let rowBytes = 1
  let widest: { leaf: Leaf; pageBytes: number } | undefined
  for (const field of fields) {
    const leaves = columnOf(file, field.name)?.leaves ?? []
    if (leaves.length > 1) rowBytes += 8 * Math.max(0, field.shape?.[0] ?? 0)
    for (const leaf of leaves) {
      const { values, uncompressedBytes, dataPages } = chunks[leaf.position]
      const width = /^(FLOAT|INT32)$/.test(leaf.element.type ?? '') ? 4 : 8
      // An array or a binary value also costs an object in each row.
      rowBytes += Math.max(values * width, uncompressedBytes) / rows + (field.type === 'number' ? 0 : field.type === 'string' ? 16 : 160)
      const pageBytes = uncompressedBytes / (dataPages || Number.POSITIVE_INFINITY)
      if (pageBytes > (widest?.pageBytes ?? LARGE_PAGE_BYTES) && field.type !== 'number') widest = { leaf, pageBytes }
    }
  }
  // Each block reads the dictionaries again, so it should not be much smaller than they are.
  const dictionaryBytes = chunks.reduce((sum, chunk) => sum + chunk.dictionaryBytes, 0)
  const blockBytes = Math.min(3 * BLOCK_BYTES, Math.max(BLOCK_BYTES, dictionaryBytes))
  const target = Math.max(1, Math.floor(blockBytes / rowBytes))
  const bounds = [0]
  if (rows > 1.5 * target && widest) {
    for (const start of await file.pageStarts(group, widest.leaf, signal)) {
      if (start - bounds[bounds.length - 1] >= target / 2 && start < rows) bounds.push(start)
    }
  } else if (rows > 1.5 * target) {
    const step = target > USUAL_PAGE_ROWS / 2 ? Math.round(target / USUAL_PAGE_ROWS) * USUAL_PAGE_ROWS : target
    for (let start = step; start < rows; start += step) bounds.push(start)
  }
  return { bounds: [...bounds, rows], rowBytes }
}

class ParquetReader implements RecordReader {
  readonly #index: SplitIndex<ParquetDetails>
  readonly #storage: DataStorage
  /** The files that were used last, in order of use. */
  readonly #files = new Map<number, ParquetFile>()

  constructor(index: SplitIndex<ParquetDetails>, storage: DataStorage) {
    this.#index = index
    this.#storage = storage
  }

  async readBlock(block: number, names: string[], signal?: AbortSignal) {
    const fields = this.#index.fields.filter(field => names.includes(field.name))
    const parts = this.#index.details[block]
    const limit = pLimit(8)
    const files = new Map(
      await limit.map(new Set(parts.map(part => part.file)), async file => [file, await this.#open(file, signal)] as const)
    )
    const tasks = [...files].flatMap(([position, file]) => parts.filter(part => part.file === position).map(part => ({ file, part })))
    const results = await limit.map(tasks, async ({ file, part }) => {
      const columns = fields.flatMap(field => columnOf(file, field.name) ?? [])
      const values = await file.read(columns, part, signal)
      const byName = new Map(columns.map(({ field }, i) => [field.name, values[i]]))
      return fields.map((field): ArrayLike<Value> => byName.get(field.name) ?? partitionValues(file.entry, field, part.end - part.start))
    })
    return Object.fromEntries(fields.map(({ name }, i) => [name, concatenate(results.map(result => result[i]))]))
  }

  describe(id: number): string {
    let rest = id
    for (const { file, start, end, rowsBefore } of this.#index.details.flat()) {
      if (rest < end - start) return `${this.#index.files[file].displayName}, row ${rowsBefore + rest + 1}`
      rest -= end - start
    }
    return `row ${id + 1}`
  }

  async #open(position: number, signal: AbortSignal | undefined): Promise<ParquetFile> {
    const entry = this.#index.files[position]
    const file = this.#files.get(position) ?? new ParquetFile(this.#storage, entry, await readFooter(this.#storage, entry, signal))
    this.#files.delete(position)
    this.#files.set(position, file)
    for (const oldest of this.#files.keys()) if (this.#files.size > CACHED_FOOTERS) this.#files.delete(oldest)
    return file
  }
}
