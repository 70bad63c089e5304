// Reads a table that names an image or sound file in each row, such as the metadata.csv of Hugging Face's image and audio folders.
import { posix } from 'node:path'
import pLimit from 'p-limit'
import { NotFoundError, parseJson, TooLargeError } from '../../common/index.ts'
import { printable, type UriOptions } from '../options.ts'
import { isHttp, joinLocation, schemeOf } from '../storage/location.ts'
import type { FileEntry, Listing, Storage } from '../storage/types.ts'
import type { InferenceHints } from '../types.ts'
import { csvFormat } from './csv.ts'
import { jsonFormat } from './json.ts'
import { AUDIO, describesRecording, type Medium } from './media.ts'
import { findFiles, findPlace, foldersBeside, MAX_LIST_BYTES, splitLines } from './media-list-file.ts'
import { concatenate } from './parquet/assemble.ts'
import { divideBySplit, noteIgnored } from './split-files.ts'
import { listNames, quote } from './tables/common.ts'
import { LABEL_NAMES } from './tables/label-column.ts'
import type { Field, Format, IndexContext, Value } from './types.ts'

const TABLE_NAME = /\.([ct]sv|jsonl)$/i
const METADATA_NAME = /(^|\/)metadata\.(csv|jsonl)$/
/** The column in which Hugging Face's metadata names the files. */
const FILE_COLUMN = 'file_name'
const SNIFFED_BYTES = 2 ** 16
const SNIFFED_ROWS = 3
/** The header is looked for in this many lines, because a title may precede it. */
const SNIFFED_LINES = 16

type Choices = Pick<IndexContext, 'options' | 'modelColumns'>

/** A file with the other cells of its row. */
export interface MediaRow extends FileEntry {
  cells: Record<string, Value>
}

/** The files of one split, the columns that describe them, and the tables that those were read from. */
export interface MediaTable {
  rows: MediaRow[]
  fields: Field[]
  sources: FileEntry[]
}

/** The column that names the files, their folder, and the extension that the names leave out. */
interface MediaColumn {
  medium: Medium
  name: string
  base: string
  extension: string
}

/**
 * Returns the column of a table whose first cells name files of the medium that exist, unless the model's input is made of other columns only.
 *
 * @param bases - the folders that relative paths may start from, besides those beside the table
 * @throws NotFoundError if the input must be the table's clips, but they are in none of the folders
 */
export async function findMediaColumn(
  file: FileEntry,
  medium: Medium,
  bases: () => string[],
  context: Pick<IndexContext, 'storage' | 'options' | 'modelColumns'>
): Promise<MediaColumn | undefined> {
  // Some web servers answer every path.
  if (!TABLE_NAME.test(file.name) || (isHttp(file.url) && !METADATA_NAME.test(file.name))) return undefined
  const columns = await firstCells(file, medium, context.storage)
  let missing: string | undefined
  for (const [name, cells] of columns) {
    // A table may well link to files on the web without being about them.
    const paths = cells.filter(cell => cell !== '' && cell.length < 1024 && !cell.includes('\0') && schemeOf(cell) === undefined)
    const hasExtension = paths.some(medium.isName)
    if (paths.length === 0 || !(hasExtension || medium.tableColumn.test(name)) || !isWanted(name, medium, context)) continue
    const { place } = await findPlace(
      paths,
      [...new Set([...bases(), ...foldersBeside(file, medium)])],
      hasExtension ? [''] : medium.extensions,
      context.storage
    )
    if (place !== undefined) return { medium, name, ...place }
    missing ??= paths.find(medium.isName)
  }
  const needsClips = medium === AUDIO && !columns.has(medium.field) && isChosenInput(medium, context)
  if (missing === undefined || !needsClips) return undefined
  const fix = 'name the folder that its paths start from with --data-option root=FOLDER'
  throw new NotFoundError(`cannot find ${quote(missing)}, the first clip in '${file.displayName}'; ${fix}`)
}

/** Reads a table whose files {@link findMediaColumn} has found. */
export async function readMediaTable(file: FileEntry, column: MediaColumn, context: IndexContext): Promise<MediaTable> {
  const table = await readTable(file, column, context)
  const how = 'to train on its other columns, name them with --input'
  const files = `${table.rows.length} ${column.medium.noun}s`
  context.note(`${file.displayName} is read as a list of ${files}, which column ${quote(column.name)} names; ${how}`)
  return table
}

/**
 * Returns the metadata files of a folder, and the column of each that names the files. Hugging Face's `imagefolder` and `audiofolder` call
 * it `file_name`, and any other counts if it names files that the folder has.
 */
export async function findMetadata(
  { kind, files }: Listing,
  medium: Medium,
  storage: Storage,
  context?: IndexContext
): Promise<{ file: FileEntry; column: string }[]> {
  const named = kind === 'file' ? [] : files.filter(file => METADATA_NAME.test(file.name))
  const listed = new Set(named.length === 0 ? [] : files.map(file => file.name))
  const found = await pLimit(16).map(named, async file => {
    const columns = await firstCells(file, medium, storage)
    if (columns.get(FILE_COLUMN)?.some(medium.isName)) return [{ file, column: FILE_COLUMN }]
    const isListed = (cell: string) => medium.isName(cell) && listed.has(posix.join(posix.dirname(file.name), cell))
    const [column] = [...columns].find(([, cells]) => cells.some(isListed)) ?? []
    if (column === undefined || context === undefined || !isWanted(column, medium, context)) return []
    return context.useNewTableRule?.(3) === false ? [] : [{ file, column }]
  })
  return found.flat()
}

/** Reads a folder by its metadata files. It returns undefined if it has none, or if its class folders say all that is needed. */
export async function readMetadata(
  listing: Listing,
  medium: Medium,
  context: IndexContext
): Promise<{ train: MediaTable; test?: MediaTable } | undefined> {
  const sources = await findMetadata(listing, medium, context.storage, context)
  if (sources.length === 0) return undefined
  const [notes, bad]: string[][] = [[], []]
  const tentative: IndexContext = { ...context, note: text => notes.push(text), bad: text => bad.push(text) }
  const listed = new Map(listing.files.map(file => [file.url, file]))
  const tables: MediaTable[] = []
  for (const { file, column: name } of sources) {
    const column = { medium, name, base: joinLocation(file.url, '..'), extension: '' }
    const table = await readTable(file, column, tentative, listed)
    // The paths in the whole folder show the splits and the class folders.
    tables.push({ ...table, rows: table.rows.map(row => ({ ...row, name: posix.join(posix.dirname(file.name), row.name) })) })
  }
  const all = tables.flatMap(table => table.rows)
  const columns = mergeFields(tables.flatMap(table => table.fields))
  const label = labelAmong(columns, context)
  const metadata = posix.basename(sources[0]!.file.name)
  if (label === undefined && columns.length > 0 && !context.options.has('label') && context.modelColumns === undefined) {
    const names = columns.map(field => quote(field.name))
    const advice = `${metadata} has ${listNames('other column', names)}, and --label COLUMN chooses one`
    if (followsClassFolders(all, undefined)) context.note(`the labels are the names of the folders; ${advice}`)
  }
  if (!needsOtherColumns(medium, context) && followsClassFolders(all, label) && !renamesFolders(all, label, context)) return undefined
  for (const text of notes) context.note(text)
  for (const text of bad) context.bad(text)
  const described = new Set(all.map(row => row.url))
  const others = listing.files.filter(file => medium.isName(file.name) && !described.has(file.url))
  noteIgnored(others, `not in ${metadata}`, context)

  const hasFolderLabel = label === undefined && followsClassFolders(all, undefined)
  const folderLabel: Field[] = hasFolderLabel ? [{ name: 'label', type: 'string', source: 'the names of the folders' }] : []
  if (folderLabel.length > 0) for (const row of all) row.cells['label'] = folderOf(row)
  const select = (rows: MediaRow[]): MediaTable => {
    const selected = new Set(rows)
    const used = tables.filter(table => table.rows.some(row => selected.has(row)))
    const fields = mergeFields(used.flatMap(table => table.fields)).map(field => ({ ...field, source: metadata }))
    return { rows, fields: [...fields, ...folderLabel], sources: used.flatMap(table => table.sources) }
  }
  const { train, test } = divideBySplit(all, row => `${posix.dirname(row.name)}/`, context)
  return { train: select(train), ...(test && { test: select(test) }) }
}

/** Returns the column of the metadata that is the label by its name. */
function labelAmong(fields: Field[], { modelColumns, useNewTableRule = () => true }: IndexContext): Field | undefined {
  const [label] = LABEL_NAMES.flatMap(name => fields.filter(field => field.name.toLowerCase() === name))
  // Table rules 1 and 2 prefer the folders to these two names, and so does a model that was trained on folders.
  if (label === undefined || !/^(y|cls)$/i.test(label.name)) return label
  return (modelColumns?.includes(label.name) ?? useNewTableRule(3)) ? label : undefined
}

/** Returns whether the metadata has other names for the classes than their folders. */
function renamesFolders(
  rows: MediaRow[],
  label: Field | undefined,
  { modelClasses, useNewTableRule = () => true }: IndexContext & InferenceHints
): boolean {
  if (label?.type !== 'string' || rows.every(row => row.cells[label.name] === folderOf(row).normalize())) return false
  return !modelClasses?.includes(folderOf(rows[0]!)) && useNewTableRule(3)
}

/** Returns the cells of the first rows by column. It is only a guess at the dialect, which is enough to find a file's name. */
async function firstCells(file: FileEntry, medium: Medium, storage: Storage): Promise<Map<string, string[]>> {
  const lines = splitLines(await storage.read(file, 0, Math.min(file.size, SNIFFED_BYTES))).filter(line => line.trim() !== '')
  const rows = /\.jsonl$/i.test(file.name) ? lines.slice(0, SNIFFED_ROWS).map(jsonCells) : csvCells(lines.slice(0, SNIFFED_LINES), medium)
  return new Map([...Map.groupBy(rows.flat(), ([name]) => name)].map(([name, pairs]) => [name, pairs.map(([, cell]) => cell)]))
}

function jsonCells(line: string): [string, string][] {
  try {
    return Object.entries(parseJson(line)).map(([name, value]) => [name, typeof value === 'object' ? '' : String(value)])
  } catch {
    // The reader of the format reports a damaged line.
    return []
  }
}

function csvCells(lines: string[], medium: Medium): [string, string][][] {
  const linesWith = (mark: string) => lines.filter(line => line.includes(mark)).length
  const [delimiter] = ['\t', ';', ','].sort((a, b) => linesWith(b) - linesWith(a))
  const cell = new RegExp(`(?<=^|${delimiter}) *(?:"((?:[^"]|"")*)"|([^${delimiter}]*))`, 'g')
  const all = lines
    .filter(line => !line.startsWith('sep='))
    .map(line => [...line.matchAll(cell)].map(([, quoted, plain]) => (quoted ?? plain!).trim()))
  const [rows = []] = [...Map.groupBy(all, cells => cells.length).values()].sort((a, b) => b.length - a.length)
  // A title that a spreadsheet has padded with delimiters leaves at least half of its cells empty.
  const isTitle = (cells: string[]) => !cells.some(medium.isName) && 2 * cells.filter(Boolean).length <= cells.length
  while (rows.length > 1 && isTitle(rows[0]!) && !rows[1]!.some(medium.isName)) rows.shift()
  const header = rows[0]?.some(medium.isName) ? undefined : rows.shift()
  return rows.slice(0, SNIFFED_ROWS).map(cells => cells.map((text, i) => [header?.[i] || `column${i + 1}`, text]))
}

/** Returns whether the model's input or the option `input` includes the medium, or undefined if neither decides the input. */
export function isChosenInput({ field }: Medium, { options, modelColumns }: Choices): boolean | undefined {
  if (modelColumns !== undefined) return modelColumns.includes(field)
  return options.has('input') ? namedColumns(options, 'input').includes(field) : undefined
}

/** Returns whether a table that names files has features that were computed from them. Those are its columns of fractions. */
export async function isFeatureTable(file: FileEntry, column: MediaColumn, context: IndexContext): Promise<boolean> {
  const { storage, options } = context
  const labels = options.has('label') ? namedColumns(options, 'label') : LABEL_NAMES
  const taken = [column.name, ...labels, ...namedColumns(options, 'ignore'), ...namedColumns(options, 'split-by')]
  const columns = [...(await firstCells(file, column.medium, storage))]
  const others = columns.filter(([name]) => taken.every(other => other.toLowerCase() !== name.toLowerCase()))
  if (others.some(([name, cells]) => !describesRecording(name) && cells.some(cell => /^-?\d*[.,]\d+(e[-+]?\d+)?$/i.test(cell)))) return true
  // Table rules 1 and 2 take any other column for a feature.
  return others.length > 0 && context.useNewTableRule?.(3) === false
}

function isWanted(column: string, medium: Medium, context: Choices): boolean {
  const isIgnored = context.modelColumns === undefined && namedColumns(context.options, 'ignore').includes(column)
  return !isIgnored && isChosenInput(medium, context) !== false
}

function namedColumns(options: UriOptions, option: string): string[] {
  return options.peek(option).flatMap(list => list.split(/[,=]/))
}

/** Returns whether the options or the model name a column that class folders do not have. */
function needsOtherColumns({ field }: Medium, { options, modelColumns = [] }: IndexContext): boolean {
  const named = ['label', 'input', 'split-by', 'split-after'].flatMap(option =>
    options.peek(option).map(text => text.replace(new RegExp(`^\\w+=(?=${field}$)`), ''))
  )
  return [...named, ...modelColumns].some(name => name !== field && name !== 'label')
}

function folderOf({ name }: FileEntry): string {
  return posix.basename(posix.dirname(name))
}

/** Returns whether the files are in several folders, with one folder for each label if the metadata has labels. */
function followsClassFolders(rows: MediaRow[], label: Field | undefined): boolean {
  const distinct = (keyOf: (row: MediaRow) => unknown) => new Set(rows.map(keyOf)).size
  const folders = distinct(folderOf)
  const areSplits = rows.every(row => /^(train|test|val|dev|eval)[a-z]*$/i.test(folderOf(row)))
  if (folders < 2 || areSplits || rows.some(row => folderOf(row) === '.')) return false
  if (label === undefined) return true
  return distinct(row => row.cells[label.name]) === folders && distinct(row => `${folderOf(row)}/${row.cells[label.name]}`) === folders
}

/** A column is text if it is in any of the files. */
function mergeFields(fields: Field[]): Field[] {
  return [...Map.groupBy(fields, field => field.name).values()].map(same => same.find(field => field.type === 'string') ?? same[0]!)
}

async function readTable(
  file: FileEntry,
  column: MediaColumn,
  context: IndexContext,
  listed?: Map<string, FileEntry>
): Promise<MediaTable> {
  const { displayName, size } = file
  if (size > MAX_LIST_BYTES) throw new TooLargeError(`${displayName}: ${size} bytes exceed the limit of ${MAX_LIST_BYTES}`)
  const format = (/\.jsonl$/i.test(file.name) ? jsonFormat : csvFormat) as Format
  const listing: Listing = { kind: 'file', base: joinLocation(file.url, '..'), displayName, files: [file], emptyFolders: [] }
  // Names such as 007 must keep their zeros.
  const columnHint: IndexContext['columnHint'] = name => (name === column.name ? { isVerbatim: true } : context.columnHint?.(name))
  const { train: index } = await format.index(listing, column.extension === '' ? context : { ...context, columnHint })
  const names = index.fields.map(field => field.name)
  if (!names.includes(column.name)) throw new NotFoundError(`${displayName} has no column ${quote(column.name)}; check its header`)
  const reader = await format.open(index, context.storage)
  try {
    const blocks = await pLimit(1).map(index.blocks!.keys(), block => reader.readBlock!(block, names, context.signal))
    const columns = new Map(names.map(name => [name, concatenate(blocks.map(block => block[name]!))]))
    const fields = index.fields.filter(({ name }) => name !== column.name && name !== column.medium.field)
    const entries = Array.from(columns.get(column.name)!).flatMap((path, row) => {
      const cells = Object.fromEntries(fields.map(({ name }) => [name, columns.get(name)![row]!]))
      if (path !== null && !String(path).includes('\0')) return [{ name: `${path}${column.extension}`, cells }]
      context.bad(`${reader.describe(row)}: '${printable(column.name)}' names no ${column.medium.noun}`)
      return []
    })
    const found = await findFiles(entries, column.base, displayName, context, listed)
    return { rows: found.map(({ file, cells }) => ({ ...file, cells })), fields, sources: [file] }
  } finally {
    await reader.close?.()
  }
}
