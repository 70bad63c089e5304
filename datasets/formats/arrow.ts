// The Arrow format: IPC files and streams, which include Feather files and the folders of Hugging Face's `save_to_disk`.
import pLimit from 'p-limit'
import { TooLargeError } from '../../common/index.ts'
import type { DataStorage, FileEntry } from '../storage/types.ts'
import type { ArrowFile } from './arrow/file.ts'
import { type Batch, hasArrowMagic, type Range } from './arrow/messages.ts'
import { withSavedFiles } from './arrow/saved-dataset.ts'
import { concatenate } from './parquet/assemble.ts'
import { splitFiles } from './split-files.ts'
import { BLOCK_BYTES, listNames, mergeShapes, noRecords, noteAbsentColumns, readEach } from './tables/common.ts'
import { partitionFields, partitionValues } from './tables/partitions.ts'
import { isImage, MAX_ROWS, mergeFields, neededEmptyFields } from './tables/typed-columns.ts'
import type { Field, Format, IndexContext, NdArray, RecordReader, SplitIndex } from './types.ts'

interface Part extends Omit<Batch, 'lengths'> {
  file: number
  /** The number of rows before this batch in its file. */
  rowsBefore: number
}

interface ArrowDetails {
  /** The batches of each block. Small batches share a block. */
  blocks: Part[][]
  /** The dictionary batches of each file. */
  dictionaries: Range[][]
}

interface ListedFile {
  entry: FileEntry
  file: ArrowFile
  batches: Batch[]
  dictionaries: Range[]
}

const isArrow = (file: FileEntry) => /\.(arrows?|feather|ftr|ipc)$/i.test(file.name)

async function openFile(storage: DataStorage, entry: FileEntry, signal: AbortSignal | undefined): Promise<ArrowFile> {
  return await (await import('./arrow/file.ts')).ArrowFile.open(storage, entry, signal)
}

export const arrowFormat: Format<ArrowDetails> = {
  name: 'arrow',

  async recognizes({ kind, files }, storage) {
    return files.some(isArrow) || (kind === 'file' && hasArrowMagic(await storage.read(files[0], 0, Math.min(8, files[0].size))))
  },

  async index(listing, context) {
    const { storage, signal } = context
    // Recording the rule keeps nodes that cannot read this out of the job.
    context.useNewTableRule?.()
    const splits = splitFiles(await withSavedFiles(listing, context), listing.files.some(isArrow) ? isArrow : () => true, context)
    const list = async (entry: FileEntry): Promise<ListedFile> => {
      const file = await openFile(storage, entry, signal)
      return { entry, file, ...(await file.listBatches(signal)) }
    }
    const listed = await readEach([splits.train, splits.test ?? []], list, context)
    const [train, test] = listed.map(files => files.filter(file => file.batches.length > 0))
    if (train.length === 0) throw noRecords(listing)
    const all = [...train, ...test]
    const skipped = new Set(all.flatMap(({ file }) => file.schema.skipped))
    if (skipped.size > 0) context.note(`skipped ${listNames('column', [...skipped])}`)
    const typed = all.map(({ entry, file }) => ({ entry, fields: [...file.schema.columns.values()].flatMap(({ field }) => field ?? []) }))
    const fields = await refineFields(mergeFields(typed), all, signal)
    const names = all.flatMap(({ file }) => [...file.schema.columns.keys()])
    fields.push(...neededEmptyFields(names, fields, context))
    return { train: indexSplit(train, fields, context), ...(test.length > 0 && { test: indexSplit(test, fields, context) }) }
  },

  open: openReader
}

/** Completes what the schema leaves open from a first batch: whether binary values are images, and the shape of arrays. */
async function refineFields(fields: Field[], files: ListedFile[], signal: AbortSignal | undefined): Promise<Field[]> {
  const holdersOf = ({ name }: Field) => files.filter(({ file }) => file.schema.columns.get(name)?.field)
  const open = fields.filter(field => field.type === 'bytes' || field.type === 'array')
  for (const [{ file, batches, dictionaries }, own] of Map.groupBy(open, field => holdersOf(field)[0])) {
    const names = own.map(field => field.name)
    const values = await file.read(batches[0], dictionaries, names, signal)
    for (const field of own) {
      const sample = Array.from(values.get(field.name)!).filter(value => value !== null)
      if (field.type === 'bytes' && (sample as Uint8Array[]).some(isImage)) field.type = 'image'
      if (field.type !== 'array' || sample.length === 0) continue
      const shape = (sample as NdArray[]).map(value => value.shape).reduce(mergeShapes)
      // Each batch states its number of items, which shows whether the later rows can have the same shape.
      const size = shape.reduce((product, length) => product * length, 1)
      const fits = ({ file, batches }: ListedFile) =>
        batches.every(({ rows, lengths }) => lengths[file.schema.columns.get(field.name)!.node] === rows * size)
      field.shape = holdersOf(field).every(fits) ? shape : shape.with(0, -1)
    }
  }
  return fields
}

function indexSplit(files: ListedFile[], allFields: Field[], context: IndexContext): SplitIndex<ArrowDetails> {
  const has = ({ file }: ListedFile, name: string) => file.schema.columns.has(name)
  const stored = allFields.filter(field => files.some(file => has(file, field.name)))
  noteAbsentColumns(stored, files, has, context)
  const entries = files.map(file => file.entry)
  // Every value that is not a number also costs an object.
  const objectBytes = stored.reduce((sum, { type }) => sum + (type === 'number' ? 0 : type === 'string' ? 16 : 160), 0)
  const blocks: Part[][] = []
  let [count, bytes, blockBytes, largest] = [0, 0, Number.POSITIVE_INFINITY, 0]
  for (const [file, { batches }] of files.entries()) {
    let rowsBefore = 0
    for (const { lengths, ...batch } of batches) {
      const values = lengths.reduce((sum, length) => sum + length, 0)
      const batchBytes = Math.max(batch.length, 4 * values) + batch.rows * objectBytes
      if (blockBytes + batchBytes > BLOCK_BYTES) {
        blocks.push([])
        blockBytes = 0
      }
      blocks[blocks.length - 1].push({ ...batch, file, rowsBefore })
      rowsBefore += batch.rows
      blockBytes += batchBytes
      bytes += batchBytes
      largest = Math.max(largest, batchBytes)
    }
    count += rowsBefore
  }
  if (count > MAX_ROWS) throw new TooLargeError(`the files from ${entries[0].displayName} on have ${count} rows; the limit is ${MAX_ROWS}`)
  if (largest > 16 * BLOCK_BYTES) {
    const advice = 'to use less memory, write the files with smaller batches, such as chunksize=1000 in to_feather'
    context.note(`the Arrow batches hold up to ${Math.round(largest / 1e6)} MB and have to be read whole; ${advice}`)
  }
  return {
    count,
    fields: [...stored, ...partitionFields(entries, stored)],
    files: entries,
    blocks: blocks.map(parts => parts.reduce((sum, { rows }) => sum + rows, 0)),
    bytes,
    details: { blocks, dictionaries: files.map(file => file.dictionaries) }
  }
}

function openReader({ fields, files, details }: SplitIndex<ArrowDetails>, storage: DataStorage): RecordReader {
  return {
    async readBlock(block, names, signal) {
      const wanted = fields.filter(field => names.includes(field.name))
      const parts = details.blocks[block]
      const limit = pLimit(8)
      const open = async (position: number) => [position, await openFile(storage, files[position], signal)] as const
      const opened = new Map(await limit.map(new Set(parts.map(part => part.file)), open))
      const results = await limit.map(parts, async part => {
        const values = await opened.get(part.file)!.read(part, details.dictionaries[part.file], names, signal)
        return wanted.map(field => values.get(field.name) ?? partitionValues(files[part.file], field, part.rows))
      })
      return Object.fromEntries(wanted.map(({ name }, i) => [name, concatenate(results.map(result => result[i]))]))
    },

    describe(id) {
      let rest = id
      for (const { file, rows, rowsBefore } of details.blocks.flat()) {
        if (rest < rows) return `${files[file].displayName}, row ${rowsBefore + rest + 1}`
        rest -= rows
      }
      return `row ${id + 1}`
    }
  }
}
