// Reads a table that names an image file in each row, such as the metadata.csv of a Hugging Face image folder.
import { posix } from 'node:path'
import pLimit from 'p-limit'
import { NotFoundError, TooLargeError } from '../../common/index.ts'
import { printable } from '../options.ts'
import { isHttp, joinLocation, schemeOf } from '../storage/location.ts'
import type { FileEntry, Listing, Storage } from '../storage/types.ts'
import { csvFormat } from './csv.ts'
import { EXTENSIONS, findImages, findPlace, foldersBeside, MAX_LIST_BYTES, splitLines } from './image-list-file.ts'
import { isImageName } from './image-listing.ts'
import { jsonFormat } from './json.ts'
import { concatenate } from './parquet/assemble.ts'
import { divideBySplit, noteIgnored } from './split-files.ts'
import { quote } from './tables/common.ts'
import type { Field, Format, IndexContext, Value } from './types.ts'

const TABLE_NAME = /\.([ct]sv|jsonl)$/i
const METADATA_NAME = /(^|\/)metadata\.(csv|jsonl)$/
/** The column in which Hugging Face's metadata names the images. */
const FILE_COLUMN = 'file_name'
/** The headers of a column that may name images without their extension. */
const STEM_COLUMN = /^(image|img|photo|picture|file)[ _-]?(id|name|path)?$|^id.code$/i
const SNIFFED_BYTES = 2 ** 16
const SNIFFED_ROWS = 3
/** The header is looked for in this many lines, because a title may precede it. */
const SNIFFED_LINES = 16

/** An image with the other cells of its row. */
export interface ImageRow extends FileEntry {
  cells: Record<string, Value>
}

/** The images of one split, the columns that describe them, and the files that those were read from. */
export interface ImageTable {
  rows: ImageRow[]
  fields: Field[]
  sources: FileEntry[]
}

/** The column that names the images, their folder, and the extension that the names leave out. */
interface ImageColumn {
  name: string
  base: string
  extension: string
}

/**
 * Returns the column of a table whose first cells name image files that exist, unless the model's input is made of other columns only.
 *
 * @param bases - the folders that relative paths may start from, besides those beside the table
 */
export async function findImageColumn(
  file: FileEntry,
  bases: () => string[],
  context: Pick<IndexContext, 'storage' | 'options' | 'modelColumns'>
): Promise<ImageColumn | undefined> {
  // Some web servers answer every path.
  if (!TABLE_NAME.test(file.name) || (isHttp(file.url) && !METADATA_NAME.test(file.name))) return undefined
  for (const [name, cells] of await firstCells(file, context.storage)) {
    // A table may well link to images on the web without being about them.
    const paths = cells.filter(cell => cell !== '' && cell.length < 1024 && !cell.includes('\0') && schemeOf(cell) === undefined)
    const hasExtension = paths.some(isImageName)
    if (paths.length === 0 || !(hasExtension || STEM_COLUMN.test(name)) || !isWanted(name, context)) continue
    const { place } = await findPlace(
      paths,
      [...new Set([...bases(), ...foldersBeside(file)])],
      hasExtension ? [''] : EXTENSIONS,
      context.storage
    )
    if (place !== undefined) return { name, ...place }
  }
  return undefined
}

/** Reads a table whose images {@link findImageColumn} has found. */
export async function readImageTable(file: FileEntry, column: ImageColumn, context: IndexContext): Promise<ImageTable> {
  const table = await readTable(file, column, context)
  const how = 'to train on its other columns, name them with --input'
  context.note(`${file.displayName} is read as a list of ${table.rows.length} images, which column ${quote(column.name)} names; ${how}`)
  return table
}

/** Returns the metadata files of a folder, in the form that Hugging Face's `imagefolder` reads. */
export async function findMetadata({ kind, files }: Listing, storage: Storage): Promise<FileEntry[]> {
  const named = kind === 'file' ? [] : files.filter(file => METADATA_NAME.test(file.name))
  const hasColumn = await pLimit(16).map(named, async file => (await firstCells(file, storage)).get(FILE_COLUMN)?.some(isImageName))
  return named.filter((_, i) => hasColumn[i])
}

/** Reads a folder by its metadata files. It returns undefined if it has none, or if its class folders say all that is needed. */
export async function readImageMetadata(
  listing: Listing,
  context: IndexContext
): Promise<{ train: ImageTable; test?: ImageTable } | undefined> {
  const sources = await findMetadata(listing, context.storage)
  if (sources.length === 0) return undefined
  const [notes, bad]: string[][] = [[], []]
  const tentative: IndexContext = { ...context, note: text => notes.push(text), bad: text => bad.push(text) }
  const listed = new Map(listing.files.map(file => [file.url, file]))
  const tables: ImageTable[] = []
  for (const file of sources) {
    const table = await readTable(file, { name: FILE_COLUMN, base: joinLocation(file.url, '..'), extension: '' }, tentative, listed)
    // The paths in the whole folder show the splits and the class folders.
    tables.push({ ...table, rows: table.rows.map(row => ({ ...row, name: posix.join(posix.dirname(file.name), row.name) })) })
  }
  const all = tables.flatMap(table => table.rows)
  const label = tables.flatMap(table => table.fields).find(field => /^(labels?|target|class)$/i.test(field.name))
  if (!needsOtherColumns(context) && followsClassFolders(all, label)) return undefined
  for (const text of notes) context.note(text)
  for (const text of bad) context.bad(text)
  const described = new Set(all.map(row => row.url))
  const others = listing.files.filter(file => isImageName(file.name) && !described.has(file.url))
  noteIgnored(others, `not in ${posix.basename(sources[0]!.name)}`, context)

  const folderLabel: Field[] = label === undefined && followsClassFolders(all, undefined) ? [{ name: 'label', type: 'string' }] : []
  if (folderLabel.length > 0) for (const row of all) row.cells['label'] = folderOf(row)
  const select = (rows: ImageRow[]): ImageTable => {
    const selected = new Set(rows)
    const used = tables.filter(table => table.rows.some(row => selected.has(row)))
    const fields = mergeFields(used.flatMap(table => table.fields))
    return { rows, fields: [...fields, ...folderLabel], sources: used.flatMap(table => table.sources) }
  }
  const { train, test } = divideBySplit(all, row => `${posix.dirname(row.name)}/`, context)
  return { train: select(train), ...(test && { test: select(test) }) }
}

/** Returns the cells of the first rows by column. It is only a guess at the dialect, which is enough to find a file's name. */
async function firstCells(file: FileEntry, storage: Storage): Promise<Map<string, string[]>> {
  const lines = splitLines(await storage.read(file, 0, Math.min(file.size, SNIFFED_BYTES))).filter(line => line.trim() !== '')
  const rows = /\.jsonl$/i.test(file.name) ? lines.slice(0, SNIFFED_ROWS).map(jsonCells) : csvCells(lines.slice(0, SNIFFED_LINES))
  return new Map([...Map.groupBy(rows.flat(), ([name]) => name)].map(([name, pairs]) => [name, pairs.map(([, cell]) => cell)]))
}

function jsonCells(line: string): [string, string][] {
  try {
    return Object.entries(JSON.parse(line)).filter((pair): pair is [string, string] => typeof pair[1] === 'string')
  } catch {
    // The reader of the format reports a damaged line.
    return []
  }
}

function csvCells(lines: string[]): [string, string][][] {
  const linesWith = (mark: string) => lines.filter(line => line.includes(mark)).length
  const [delimiter] = ['\t', ';', ','].sort((a, b) => linesWith(b) - linesWith(a))
  const cell = new RegExp(`(?<=^|${delimiter}) *(?:"((?:[^"]|"")*)"|([^${delimiter}]*))`, 'g')
  const all = lines
    .filter(line => !line.startsWith('sep='))
    .map(line => [...line.matchAll(cell)].map(([, quoted, plain]) => (quoted ?? plain!).trim()))
  const [rows = []] = [...Map.groupBy(all, cells => cells.length).values()].sort((a, b) => b.length - a.length)
  const header = rows[0]?.some(isImageName) ? undefined : rows.shift()
  return rows.slice(0, SNIFFED_ROWS).map(cells => cells.map((text, i) => [header?.[i] || `column${i + 1}`, text]))
}

function isWanted(column: string, { options, modelColumns }: Pick<IndexContext, 'options' | 'modelColumns'>): boolean {
  if (modelColumns !== undefined) return modelColumns.includes('image')
  const named = (option: string) => options.peek(option).flatMap(list => list.split(/[,=]/))
  return !named('ignore').includes(column) && (!options.has('input') || named('input').includes('image'))
}

/** Returns whether the options or the model name a column that class folders do not have. */
function needsOtherColumns({ options, modelColumns = [] }: IndexContext): boolean {
  const named = ['label', 'input', 'split-by', 'split-after'].flatMap(option =>
    options.peek(option).map(text => text.replace(/^\w+=(?=image$)/, ''))
  )
  return [...named, ...modelColumns].some(name => name !== 'image' && name !== 'label')
}

function folderOf({ name }: FileEntry): string {
  return posix.basename(posix.dirname(name))
}

/** Returns whether the images are in several folders, with one folder for each label if the metadata has labels. */
function followsClassFolders(rows: ImageRow[], label: Field | undefined): boolean {
  const distinct = (keyOf: (row: ImageRow) => unknown) => new Set(rows.map(keyOf)).size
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
  column: ImageColumn,
  context: IndexContext,
  listed?: Map<string, FileEntry>
): Promise<ImageTable> {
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
    const fields = index.fields.filter(({ name }) => name !== column.name && name !== 'image')
    const entries = Array.from(columns.get(column.name)!).flatMap((path, row) => {
      const cells = Object.fromEntries(fields.map(({ name }) => [name, columns.get(name)![row]!]))
      if (path !== null && !String(path).includes('\0')) return [{ name: `${path}${column.extension}`, cells }]
      context.bad(`${reader.describe(row)}: '${printable(column.name)}' names no image`)
      return []
    })
    const found = await findImages(entries, column.base, displayName, context, listed)
    return { rows: found.map(({ file, cells }) => ({ ...file, cells })), fields, sources: [file] }
  } finally {
    await reader.close?.()
  }
}
