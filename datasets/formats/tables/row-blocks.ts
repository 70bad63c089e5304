// Divides the rows of text files into blocks of bytes, and reads those blocks.

import { MalformedError } from '../../../common/index.ts'
import { findRow } from '../../block-order.ts'
import type { DataStorage, FileEntry, Listing } from '../../storage/types.ts'
import type { Columns, Field, IndexContext, RecordReader, SplitIndex } from '../types.ts'
import { BLOCK_BYTES, counted, noRecords, noteAbsentColumns } from './common.ts'
import { partitionFields, partitionValues } from './partitions.ts'
import { isConverted, MAX_CONVERTED_BYTES, type TextForm, TextRanges, tooMuchToConvert } from './text-source.ts'

/** A block's text takes about half of the memory of its decoded values. */
const BLOCK_TEXT_BYTES = BLOCK_BYTES / 2
/** A file with more bad rows than this was probably misunderstood, and listing them all would take too much memory. */
const MAX_BAD_ROWS = 100_000

export interface RowBlock {
  start: number
  end: number
  rows: number
  /** The number of its first row in the file, from 1. */
  firstRow: number
  /** The numbers of the rows in its range that are not records, such as blank and bad rows. */
  skipped: number[]
}

/** Collects the rows of one file while it is scanned. */
export class RowBlocks {
  readonly blocks: RowBlock[] = []
  readonly bad: string[] = []
  /** The number of records so far. */
  count = 0
  /** The number of the row that is being scanned, from 1. */
  row = 1
  #gap: number[] = []

  /** Adds the current row as a record. */
  add(start: number, end: number, cells = 0): void {
    let block = this.blocks.at(-1)
    if (!block || end - block.start > BLOCK_TEXT_BYTES || block.rows * cells * 8 > BLOCK_BYTES || this.#gap.length > 1000) {
      block = { start, end, rows: 0, firstRow: this.row, skipped: [] }
      this.blocks.push(block)
    } else if (this.#gap.length > 0) block.skipped.push(...this.#gap)
    if (this.#gap.length > 0) this.#gap = []
    block.end = end
    block.rows++
    this.count++
    this.row++
  }

  /** Leaves out the current row. @param problem - the message, if the row is bad */
  skip(problem?: string): void {
    if (this.#gap.length <= 1000) this.#gap.push(this.row)
    this.row++
    if (problem !== undefined && this.bad.push(problem) > MAX_BAD_ROWS) {
      throw new MalformedError(`${this.bad[0]}, and more than ${MAX_BAD_ROWS} other rows of that file are bad`)
    }
  }
}

/** A scanned file. `layout` is what its format needs to decode a block. */
export interface TextFile<Layout> {
  entry: FileEntry
  form: TextForm
  rows: RowBlocks
  names: string[]
  layout: Layout
}

export interface TextDetails<Layout> {
  files: { form: TextForm; names: string[]; layout: Layout }[]
  blocks: (RowBlock & { file: number })[]
}

/** @throws MalformedError if the files have no records, with the first bad row if there is one */
export function requireRecords(files: { rows: RowBlocks }[], listing: Listing): void {
  if (files.some(({ rows }) => rows.count > 0)) return
  const problem = files.find(({ rows }) => rows.bad.length > 0)?.rows.bad[0]
  throw noRecords(listing, problem)
}

/** Reports the bad rows of a split's files and returns its index. */
export function indexTextFiles<Layout>(
  all: TextFile<Layout>[],
  allFields: Field[],
  context: IndexContext
): SplitIndex<TextDetails<Layout>> {
  for (const { rows } of all) for (const problem of rows.bad) context.bad(problem)
  const files = all.filter(file => file.rows.count > 0)
  const names = new Map(files.map(file => [file, new Set(file.names)]))
  const has = (file: TextFile<Layout>, name: string) => names.get(file)?.has(name) === true
  const stored = allFields.filter(({ name }) => files.some(file => has(file, name)))
  noteAbsentColumns(stored, files, has, context)
  const entries = files.map(file => file.entry)
  const blocks = files.flatMap(({ rows }, file) => rows.blocks.map(block => ({ ...block, file })))
  const converted = files.reduce((sum, { form, rows }) => sum + (isConverted(form) ? (rows.blocks.at(-1)?.end ?? 0) : 0), 0)
  if (converted > MAX_CONVERTED_BYTES) throw tooMuchToConvert(`the split with ${entries[0].displayName} (${counted(files.length, 'file')})`)
  return {
    count: blocks.reduce((sum, { rows }) => sum + rows, 0),
    fields: [...stored, ...partitionFields(entries, stored)],
    files: entries,
    blocks: blocks.map(({ rows }) => rows),
    bytes: blocks.reduce((sum, { start, end, rows }) => sum + Math.max(2 * (end - start), 8 * rows * stored.length), 0),
    details: { files: files.map(({ form, names, layout }) => ({ form, names, layout })), blocks }
  }
}

/**
 * Decodes the records of a block.
 *
 * @param isRecord - must be called once for each row in order, and returns whether that row is a record
 * @returns the columns, or undefined if the text does not have the rows that the index recorded
 */
export type DecodeBlock<Layout> = (
  bytes: Buffer,
  block: { rows: number; isRecord(): boolean; fields: Field[]; names: string[]; layout: Layout }
) => Columns | undefined

/** @param unit - the word for a row of a file in messages */
export function openTextFiles<Layout>(
  index: SplitIndex<TextDetails<Layout>>,
  storage: DataStorage,
  decode: DecodeBlock<Layout>,
  unit: (layout: Layout) => string
): RecordReader {
  const ranges = new TextRanges(storage)
  const { files, blocks } = index.details
  return {
    async readBlock(position, wanted, signal) {
      const { file, start, end, rows, firstRow, skipped } = blocks[position]
      const [entry, { form, names, layout }] = [index.files[file], files[file]]
      const [isWanted, isStored] = [new Set(wanted), new Set(names)]
      const fields = index.fields.filter(({ name }) => isWanted.has(name))
      let [row, nextSkipped] = [firstRow, 0]
      const isRecord = () => {
        if (row++ !== skipped[nextSkipped]) return true
        nextSkipped++
        return false
      }
      const bytes = await ranges.read(entry, form, start, end, signal)
      const columns = decode(bytes, { rows, isRecord, fields: fields.filter(({ name }) => isStored.has(name)), names, layout })
      if (!columns) throw new MalformedError(`${entry.displayName} has changed since it was indexed; start the run again`)
      return Object.fromEntries(
        fields.map(field => [field.name, isStored.has(field.name) ? columns[field.name] : partitionValues(entry, field, rows)])
      )
    },

    describe(id) {
      const [{ file, firstRow, skipped }, rest] = findRow(blocks, id)
      const row = skipped.reduce((row, gap) => (gap <= row ? row + 1 : row), firstRow + rest)
      return `${index.files[file].displayName}, ${unit(files[file].layout)} ${row}`
    },

    close: () => ranges.close()
  }
}
