// The CSV format, which includes TSV and the other forms in which spreadsheets and data tools save a table as text.
import { invariant } from '../../common/index.ts'
import { readDate } from '../encodings/date-text.ts'
import type { FileEntry, Listing, Storage } from '../storage/types.ts'
import type { CsvScan } from './csv/scan.ts'
import { scanFile } from './csv/scan-file.ts'
import { HIVE_DELIMITER, sniffOptions } from './csv/sniff.ts'
import { type Dialect, Tokenizer } from './csv/tokenizer.ts'
import {
  chooseDecimalMarks,
  columnsOption,
  decimalOption,
  isNumericColumn,
  isVerbatimColumn,
  missingWords,
  numberCell,
  parseNumber
} from './tables/cells.ts'
import { listNames, quote, readEach } from './tables/common.ts'
import { type DecodeBlock, indexTextFiles, openTextFiles, requireRecords, type TextDetails, type TextFile } from './tables/row-blocks.ts'
import { holdsPacked, splitTextFiles, storedFile, type TextEntry } from './tables/text-files.ts'
import { detectForm, encodingOption, type TextForm } from './tables/text-source.ts'
import type { DecimalMark, Field, Format, IndexContext, Value } from './types.ts'

interface CsvLayout {
  dialect: Dialect
  width: number
  /** For each of the file's names: the position of its column and its decimal mark. */
  columns: { position: number; mark: DecimalMark }[]
  missing: string[]
}

const isCsv = (file: FileEntry) => /\.(csv|tsv|tab|psv)(\.gz)?$/i.test(file.name)

export type CsvDetails = TextDetails<CsvLayout>

export const csvFormat: Format<CsvDetails> = {
  name: 'csv',

  recognizes: async (listing, storage, context) =>
    listing.files.some(isCsv) || (await isHiveTable(listing, storage, context)) || (await holdsPacked(listing, isCsv, storage)),

  async index(listing, context) {
    const { storage, options, signal } = context
    const encoding = encodingOption(options)
    return await indexDelimited(listing, context, {
      splits: await splitTextFiles(listing, [isCsv], context),
      formOf: entry => detectForm(storage, entry, encoding, signal),
      decimal: decimalOption(options)
    })
  },

  open: (index, storage) => openTextFiles(index, storage, decodeBlock, () => 'row')
}

/** Hive's files have no extension. They are a table if they have its delimiter, or if the user names another. */
async function isHiveTable({ files }: Listing, storage: Storage, context?: IndexContext): Promise<boolean> {
  const file = files.find(({ name, size }) => size > 0 && /(^|\/)(\d{6}_\d+(_copy_\d+)?|part-(\w-)?\d+)$/.test(name))
  if (file === undefined) return false
  const start = await storage.read(file, 0, Math.min(file.size, 1024))
  return !start.includes(0) && (start.includes(HIVE_DELIMITER.charCodeAt(0)) || context?.options.has('delimiter') === true)
}

/** Files that are delimited text or are converted to it, and what is known about that text. */
interface DelimitedFiles {
  splits: { train: TextEntry[]; test?: TextEntry[] }
  /** @param notes - receives what is skipped or guessed, as phrases that follow the file's name */
  formOf(entry: TextEntry, notes: string[]): Promise<TextForm>
  dialect?: Dialect
  decimal: DecimalMark | undefined
}

export async function indexDelimited(listing: Listing, context: IndexContext, { splits, formOf, dialect, decimal }: DelimitedFiles) {
  const { options } = context
  const missing = missingWords(options)
  const sniffing = sniffOptions(options, missing, dialect)
  const readFile = async (entry: TextEntry) => {
    const notes: string[] = []
    const form = await formOf(entry, notes)
    const scan = await scanFile(entry, form, sniffing, notes, context)
    invariant(scan.table, 'a scan that succeeds finds the layout')
    notes.push(...scan.notes())
    const positions = nameColumns(scan, scan.table.header, notes, context)
    const counts = new Map([...positions].map(([name, position]) => [name, scan.counts[position]]))
    return { entry: storedFile(entry), form, rows: scan.rows, table: scan.table, positions, counts, notes }
  }
  const [train, test] = await readEach([splits.train, splits.test ?? []], readFile, context, 4)
  const all = [...train, ...test]
  requireRecords(train, listing)

  const names = [...new Set(all.flatMap(file => [...file.positions.keys()]))]
  const categorical = columnsOption(options, 'categorical', names)
  const fields = names.map((name): Field => {
    const counts = all.flatMap(file => file.counts.get(name) ?? [])
    if (isVerbatimColumn(name, counts, context)) return { name, type: 'string', isVerbatim: true }
    if (categorical.has(name) || !isNumericColumn(name, counts, context)) return { name, type: 'string' }
    const padded = counts.find(count => count.padded !== undefined)?.padded
    // A trained model has decided what the column means.
    if (padded !== undefined && context.columnHint === undefined) {
      context.note(
        `read column ${quote(name)} as numbers, although ${quote(padded)} has a leading zero; ` +
          `if it holds codes, pass --data-option categorical=${name}`
      )
    }
    return { name, type: 'number' }
  })
  const numeric = new Map(fields.filter(field => field.type === 'number').map(field => [field.name, field]))
  const complete = ({ entry, form, rows, table, positions, counts, notes }: (typeof all)[number]): TextFile<CsvLayout> => {
    const { dialect, width } = table
    // Only a file with semicolons is likely to use a point for thousands, and only one with commas to use a comma for them.
    const byDelimiter = (cell: string) =>
      dialect.delimiter === ',' || (dialect.delimiter !== ';' && !cell.includes(',')) ? '.' : undefined
    const usual = (cell: string, name: string) => context.columnHint?.(name)?.decimal ?? byDelimiter(cell)
    const numericCounts = new Map([...counts].filter(([name]) => numeric.has(name) && decimal === undefined))
    const marks = chooseDecimalMarks(numericCounts, usual, entry.displayName)
    for (const [name, { ambiguous, marks: shown }] of numericCounts) {
      const mark = marks.get(name) ?? '.'
      if (ambiguous === undefined || ambiguous.includes(mark) || shown[mark] > 0) continue
      notes.push(
        `read ${quote(ambiguous)} in column ${quote(name)} as ${parseNumber(ambiguous, mark)}; --data-option decimal=point or comma changes that`
      )
    }
    for (const [name, field] of numeric) if ((decimal ?? marks.get(name)) === ',') field.hasDecimalComma = true
    const columns = [...positions].map(([name, position]) => ({ position, mark: decimal ?? marks.get(name) ?? '.' }))
    return { entry, form, rows, names: [...positions.keys()], layout: { dialect, width, columns, missing } }
  }
  const [trainIndex, testIndex] = [train, test].map(files => indexTextFiles(files.map(complete), fields, context))
  reportNotes(all, context)
  return { train: trainIndex, ...(testIndex.count > 0 && { test: testIndex }) }
}

/** Returns the position of each column by a unique name. It leaves out a row index and columns that have neither a name nor values. */
function nameColumns(scan: CsvScan, header: string[] | undefined, notes: string[], context: IndexContext): Map<string, number> {
  const positions = new Map<string, number>()
  const renamed: string[] = []
  const taken = new Set(header)
  const copies = new Map<string, number>()
  for (const [position, { numbers, words }] of scan.counts.entries()) {
    const given = header?.[position]?.replace(/\s+/g, ' ').normalize() ?? ''
    if (given === '' && numbers + words === 0) continue
    const isUnnamedIndex = header && position === 0 && given === '' && scan.hasDistinctFirstCells && !isTimeIndex(scan, context)
    if (isUnnamedIndex || /^Unnamed: 0(\.\d+)*$/.test(given)) {
      notes.push(`skipped column ${position + 1}, a row index without a name`)
      continue
    }
    const base = given || `column${position + 1}`
    let name = base
    while (positions.has(name) || (name !== given && taken.has(name))) {
      copies.set(base, (copies.get(base) ?? 1) + 1)
      name = `${base}_${copies.get(base)}`
    }
    if (header && name !== given) renamed.push(quote(name))
    positions.set(name, position)
  }
  if (renamed.length > 0) notes.push(`replaced empty or repeated names in ${listNames('column', renamed)}`)
  if (!header)
    notes.push(`found no header, so the columns are named column1 to column${scan.counts.length}; --data-option header=1 changes that`)
  return positions
}

/** Returns whether the first column has the dates of a time series. pandas writes them without a name unless the index has one. */
function isTimeIndex({ counts: [first] }: CsvScan, { options, columnHint, useNewTableRule = () => true }: IndexContext): boolean {
  const hasDates = first.numbers === 0 && [...first.examples].every(text => Object.values(readDate(text)).some(Number.isFinite))
  return hasDates && (columnHint?.('column1') !== undefined || (options.has('window') && useNewTableRule(3)))
}

/** Reports each note once, however many files it applies to. */
function reportNotes(files: { entry: FileEntry; notes: string[] }[], context: IndexContext): void {
  const pairs = files.flatMap(({ entry, notes }) => notes.map(note => ({ name: entry.displayName, note })))
  for (const [note, [{ name }, ...others]] of Map.groupBy(pairs, pair => pair.note)) {
    context.note(`${name}${others.length > 0 ? ` and ${others.length} more` : ''}: ${note}`)
  }
}

const decodeBlock: DecodeBlock<CsvLayout> = (bytes, { rows, isRecord, fields, names, layout }) => {
  const missing = new Set(layout.missing)
  const hasMissingNumber = layout.missing.some(word => /\d/.test(word))
  const byName = new Map(names.map((name, i) => [name, layout.columns[i]]))
  const columns = fields.map(({ name, type, isVerbatim }) => {
    const { position, mark } = byName.get(name) ?? layout.columns[0]
    const numbers = type === 'number' ? new Float64Array(rows) : undefined
    return {
      name,
      position,
      mark,
      markByte: mark.charCodeAt(0),
      missingTexts: isVerbatim ? new Set(['']) : missing,
      numbers,
      texts: new Array<Value>(numbers ? 0 : rows),
      words: new Map<number, string>()
    }
  })
  const tokenizer = new Tokenizer(bytes, layout.dialect)
  let row = 0
  while (tokenizer.next()) {
    if (!isRecord()) continue
    if (tokenizer.count < layout.width) return undefined
    for (const { position, mark, markByte, missingTexts, numbers, texts, words } of columns) {
      if (!numbers) {
        const text = tokenizer.cell(position)
        texts[row] = missingTexts.has(text) ? null : text.normalize()
        continue
      }
      numbers[row] = hasMissingNumber ? Number.NaN : tokenizer.simpleNumber(position, markByte)
      if (!Number.isNaN(numbers[row])) continue
      const value = numberCell(tokenizer.cell(position), mark, missing)
      if (typeof value === 'string') words.set(row, value)
      else numbers[row] = value
    }
    row++
  }
  if (row !== rows) return undefined
  return Object.fromEntries(columns.map(({ name, numbers, texts, words }) => [name, numbers ? withWords(numbers, words) : texts]))
}

function withWords(numbers: Float64Array, words: Map<number, string>): ArrayLike<Value> {
  return words.size === 0 ? numbers : Array.from(numbers, (value, row) => words.get(row) ?? (Number.isNaN(value) ? null : value))
}
