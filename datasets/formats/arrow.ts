import { offsetsOf } from '../block-order.ts'
import type { DataStorage, FileEntry } from '../storage/types.ts'
import type { ArrowFile } from './arrow/file.ts'
import { type Batch, hasArrowMagic, type Range, type StoredBatch } from './arrow/messages.ts'
import { withSavedFiles } from './arrow/saved-dataset.ts'
import { splitFiles } from './split-files.ts'
import { BLOCK_BYTES, listNames, noRecords, noteAbsentColumns, readEach } from './tables/common.ts'
import { indexParts, mergeFields, neededEmptyFields, objectBytes, type Part, partReader, refineField } from './tables/typed-columns.ts'
import type { Field, Format, IndexContext, SplitIndex } from './types.ts'

interface ArrowPart extends Part, StoredBatch {
  /** All dictionary batches of the file. */
  dictionaryRanges: Range[]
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

export const arrowFormat: Format<ArrowPart[][]> = {
  name: 'arrow',

  async recognizes({ kind, files }, storage) {
    return files.some(isArrow) || (kind === 'file' && hasArrowMagic(await storage.read(files[0], 0, Math.min(8, files[0].size))))
  },

  async index(listing, context) {
    const { storage, signal } = context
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

  open: (index, storage) =>
    partReader(index, async (entry, opening) => {
      const file = await openFile(storage, entry, opening)
      return (part, names, signal) => file.read(part, part.dictionaryRanges, names, signal)
    })
}

/** Refines the fields from a first batch, which is read once for all of them. */
async function refineFields(fields: Field[], files: ListedFile[], signal: AbortSignal | undefined): Promise<Field[]> {
  const holdersOf = ({ name }: Field) => files.filter(({ file }) => file.schema.columns.get(name)?.field)
  const open = fields.filter(field => field.type === 'bytes' || field.type === 'array')
  for (const [{ file, batches, dictionaries }, own] of Map.groupBy(open, field => holdersOf(field)[0])) {
    const names = own.map(field => field.name)
    const values = await file.read(batches[0], dictionaries, names, signal)
    for (const field of own) {
      // Each batch states its number of items.
      const fits = ({ file, batches }: ListedFile, size: number) =>
        batches.every(({ rows, lengths }) => lengths[file.schema.columns.get(field.name)!.node] === rows * size)
      refineField(field, values.get(field.name)!, size => holdersOf(field).every(holder => fits(holder, size)))
    }
  }
  return fields
}

function indexSplit(files: ListedFile[], allFields: Field[], context: IndexContext): SplitIndex<ArrowPart[][]> {
  const has = ({ file }: ListedFile, name: string) => file.schema.columns.has(name)
  const stored = allFields.filter(field => files.some(file => has(file, field.name)))
  noteAbsentColumns(stored, files, has, context)
  const entries = files.map(file => file.entry)
  const rowBytes = stored.reduce((sum, field) => sum + objectBytes(field), 0)
  const parts = files.flatMap(({ batches, dictionaries }, file) => {
    const firstRows = offsetsOf(batches.map(batch => batch.rows))
    return batches.map(({ lengths, ...batch }, i): ArrowPart => {
      const values = lengths.reduce((sum, length) => sum + length, 0)
      const bytes = Math.max(batch.length, 4 * values) + batch.rows * rowBytes
      return { ...batch, file, rowsBefore: firstRows[i], bytes, dictionaryRanges: dictionaries }
    })
  })
  const largest = parts.reduce((max, { bytes }) => Math.max(max, bytes), 0)
  if (largest > 16 * BLOCK_BYTES) {
    const advice = 'to use less memory, write the files with smaller batches, such as chunksize=1000 in to_feather'
    context.note(`the Arrow batches hold up to ${Math.round(largest / 1e6)} MB and have to be read whole; ${advice}`)
  }
  return indexParts(parts, entries, stored)
}
