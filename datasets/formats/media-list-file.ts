import path from 'node:path'
import pLimit from 'p-limit'
import { InvalidParametersError, MalformedError, NotFoundError, TooLargeError } from '../../common/index.ts'
import { ignoreLabelOption } from '../encodings/labels.ts'
import { printable } from '../options.ts'
import { createPace } from '../pace.ts'
import { isHttp, isRemote, joinLocation } from '../storage/location.ts'
import type { FileEntry, Listing, Storage } from '../storage/types.ts'
import type { Medium } from './media.ts'
import type { MediaList } from './media-listing.ts'
import type { IndexContext } from './types.ts'

const LIST_NAME = /\.(txt|lst|list)$/i
const TABLE_NAME = /\.[ct]sv$/i
/** A row of two cells, each of which may be in double quotes. */
const TWO_CELLS = /^(?:"([^"]*)"|([^",;\t]*))[,;\t] *(?:"([^"]*)"|([^",;\t]*))$/
const MAX_LINE = 4096
export const MAX_LIST_BYTES = 256 * 1024 * 1024
const MAX_CLASSES = 2 ** 20
const CONCURRENT_STATS = 32
/** For more remote files than this, listing their folder is faster than asking for each one. */
const MAX_REMOTE_STATS = 1000

interface Entry {
  name: string
  label: number
}

/** Where the files of a list are: their folder, and the extension that the list leaves out, if any. */
interface Place {
  base: string
  extension: string
}

type ListContext = Pick<IndexContext, 'storage' | 'bad' | 'signal' | 'note'> & Partial<Pick<IndexContext, 'options'>>

/**
 * Returns whether a file's first line, or the one below its header, is the name of a sample's file and a class.
 *
 * @param bases - if given, one of the first files must be found in these folders or beside the list
 */
export async function isMediaList(file: FileEntry, medium: Medium, storage: Storage, bases?: () => string[]): Promise<boolean> {
  if (!LIST_NAME.test(file.name) && !TABLE_NAME.test(file.name)) return false
  const lines = splitLines(await storage.read(file, 0, Math.min(file.size, MAX_LINE))).filter(isFilled)
  const header = headerOf(lines)
  const nameIn = (line: string) => (isTable(file, lines) ? twoCells(line)?.[0] : parseLine(line)?.name) ?? ''
  const firstLines = lines.slice(header === undefined ? 0 : 1).slice(0, 3)
  const [name = '', ...others] = firstLines.map(nameIn)
  if (name === '') return false
  if (medium.isName(name)) {
    const names = [name, ...others].filter(other => medium.isName(other) && !other.includes('\0'))
    return bases === undefined || (await findPlace(names, [...bases(), ...foldersBeside(file, medium)], [''], storage)).place !== undefined
  }
  // Any table may have a column of identifiers, so only the files themselves show that it is a list. Some web servers answer every path.
  if (isHttp(file.url) || !medium.listColumn.test(header ?? '') || !/^[\w-][\w./ -]{0,200}$/.test(name)) return false
  const { place } = await findPlace([name], foldersBeside(file, medium), medium.extensions, storage)
  return place !== undefined
}

/**
 * Reads a list with a path and a class on each line: that of Caffe's ImageData layer, or a table of two columns as Kaggle has them.
 *
 * @param bases - the folders that relative paths may start from; the first one that contains the list's first files is used
 * @throws MalformedError with the number of an invalid line, NotFoundError if the files are in none of the folders
 */
export async function readMediaList(list: FileEntry, medium: Medium, bases: string[], context: ListContext): Promise<MediaList> {
  const { storage, signal } = context
  const { displayName, size } = list
  if (size > MAX_LIST_BYTES) throw new TooLargeError(`${displayName}: ${size} bytes exceed the limit of ${MAX_LIST_BYTES}`)
  const pace = createPace(`reading ${displayName}`, signal)
  const lines = splitLines(await storage.read(list, 0, size, { signal }))
  const filled = lines.filter(isFilled)
  const [hasHeader, table] = [headerOf(filled) !== undefined, isTable(list, filled)]
  const start = hasHeader ? lines.indexOf(filled[0]!) + 1 : 0
  const ignored = context.options && ignoreLabelOption(context.options)
  const rows: [name: string, label: string][] = []
  for (const [i, line] of lines.entries()) {
    if (pace.due()) await pace.rest()
    if (i < start || !isFilled(line)) continue
    const row = (table ? parseRow(line) : undefined) ?? parseLine(line)
    if (row === undefined || (typeof row.label === 'number' && row.label < 0 && row.label !== ignored)) {
      const expected = `an ${medium.field} path followed by a class number${table ? ' or name' : ''}`
      throw new MalformedError(`${displayName}:${i + 1}: expected ${expected}, but found '${printable(line.slice(0, 80))}'`)
    }
    rows.push([row.name, String(row.label)])
  }
  if (rows.length === 0) throw new MalformedError(`${displayName}: is empty`)

  const firstNames = rows.slice(0, 3).map(([name]) => name)
  const extensions = medium.isName(firstNames[0]!) ? [''] : ['', ...medium.extensions]
  const { place, refusal } = await findPlace(firstNames, [...new Set([...bases, ...foldersBeside(list, medium)])], extensions, storage)
  if (place === undefined) {
    const fix = 'name the folder that its paths start from with --data-option root=FOLDER'
    throw refusal ?? new NotFoundError(`cannot find '${printable(firstNames[0]!)}', the first ${medium.noun} in '${displayName}'; ${fix}`)
  }
  const { base, extension } = place
  if (extension !== '' || !bases.includes(base)) {
    context.note(
      `${displayName} is read as a list of ${rows.length} ${medium.noun}s, such as ${printable(joinLocation(base, firstNames[0] + extension))}`
    )
  }
  const labels = [...new Set(rows.map(([, label]) => label))]
  const isNumber = (label: string): boolean => label === String(ignored ?? '') || (/^\d+$/.test(label) && Number(label) < MAX_CLASSES)
  const classes = labels.every(isNumber) ? undefined : labels.sort()
  const indexOf = new Map(classes?.map((name, i) => [name, i]))
  const entries = rows.map(([name, label]): Entry => ({ name: name + extension, label: indexOf.get(label) ?? Number(label) }))
  const samples = await findFiles(entries, base, displayName, context)
  return { medium, displayName, source: list, samples, ...(classes && { classes }) }
}

/**
 * Adds its file to each entry of a list. An entry without a file is reported as bad and left out.
 *
 * @param known - files that have been listed already, by location
 */
export async function findFiles<T extends { name: string }>(
  entries: T[],
  base: string,
  list: string,
  context: ListContext,
  known?: Map<string, FileEntry>
): Promise<(T & { file: FileEntry })[]> {
  const { storage, signal } = context
  const pace = createPace(`reading ${list}`, signal)
  const listed = known ?? (await listCommonFolder(entries, base, context))
  const files = await pLimit(CONCURRENT_STATS).map(entries, async ({ name }) => {
    if (pace.due()) await pace.rest()
    const location = joinLocation(base, name)
    return listed.get(location) ?? (await storage.stat(location, { signal }))
  })
  return entries.flatMap((entry, i) => {
    const file = files[i]
    if (file !== undefined) return [{ ...entry, file: { ...file, name: entry.name } }]
    context.bad(`${printable(entry.name)}: there is no such file, but ${list} lists it`)
    return []
  })
}

/** Returns the folder of a list file and all folders above it, the nearest first. */
export function foldersAbove({ base }: Listing): string[] {
  const folders = [base]
  for (let above = joinLocation(base, '..'); above !== folders.at(-1); above = joinLocation(above, '..')) folders.push(above)
  return folders
}

/** Returns the list's own folder and the folders in it that usually hold the files, such as `train` for `train.csv`. */
export function foldersBeside({ url, name }: FileEntry, medium: Medium): string[] {
  const stem = path.posix.parse(name).name.replace(/[_-]?labels$/i, '') || 'train'
  const own = joinLocation(url, '..')
  return [own, ...[stem, `${stem}/${stem}`, ...medium.usualFolders(stem)].map(folder => joinLocation(own, folder))]
}

/** Decodes UTF-8, or UTF-16 as Windows PowerShell writes it, without the byte order mark. */
export function splitLines(bytes: Uint8Array): string[] {
  return new TextDecoder(bytes[0] === 0xff && bytes[1] === 0xfe ? 'utf-16le' : 'utf-8').decode(bytes).split(/\r\n?|\n/)
}

/** A spreadsheet saves an empty row as its delimiters. */
function isFilled(line: string): boolean {
  return /[^\s,;]/.test(line)
}

function twoCells(line: string): [string, string] | undefined {
  const match = line.length > MAX_LINE ? null : TWO_CELLS.exec(line.trim())
  return match === null ? undefined : [(match[1] ?? match[2]!).trim(), (match[3] ?? match[4]!).trim()]
}

/** Returns the name of the first column, if the first line is a header of two names. */
function headerOf([first = '', second]: string[]): string | undefined {
  const cells = twoCells(first) ?? first.trim().split(/\s+/, 3)
  const areNames = cells.length === 2 && cells.every(cell => /^\p{L}[\p{L}\d _-]*$/u.test(cell))
  return areNames && second !== undefined ? cells[0] : undefined
}

/** Only a CSV file or a list with a header may have class names. In another list, a word in place of the number is a mistake. */
function isTable({ name }: FileEntry, lines: string[]): boolean {
  return TABLE_NAME.test(name) || (headerOf(lines) !== undefined && twoCells(lines[0]!) !== undefined)
}

/** A number with a fraction is a regression target, which a list cannot hold. */
function parseRow(line: string): { name: string; label: string } | undefined {
  const [name = '', written = ''] = twoCells(line) ?? []
  const label = written.normalize().replace(/^(\d+)\.0$/, '$1')
  const isFraction = Number.isFinite(Number(label)) && !Number.isInteger(Number(label))
  return name === '' || name.includes('\0') || label === '' || isFraction ? undefined : { name, label }
}

/** The path and the class are separated by white space, a comma or a semicolon. The path may be in double quotes. */
function parseLine(line: string): Entry | undefined {
  // A class number has at most nine digits, so match only the end of the line. A whole line could be too long to match quickly.
  const text = line.trimEnd()
  const [label] = /(?<=[\s,;])-?\d{1,9}$/.exec(text.slice(-11)) ?? []
  if (label === undefined || Number(label) >= MAX_CLASSES) return undefined
  const rest = text.slice(0, -label.length).trim()
  const written = rest.endsWith(',') || rest.endsWith(';') ? rest.slice(0, -1).trimEnd() : rest
  const name = written.startsWith('"') && written.endsWith('"') ? written.slice(1, -1) : written
  return name === '' || name.includes('\0') ? undefined : { name, label: Number(label) }
}

/** Tries the first few entries in turn, so that one missing file does not hide the folder. */
export async function findPlace(
  names: string[],
  bases: string[],
  extensions: string[],
  storage: Storage
): Promise<{ place?: Place; refusal?: Error | undefined }> {
  let refusal: Error | undefined
  for (const name of names) {
    for (const extension of extensions) {
      for (const base of bases) {
        try {
          if ((await storage.stat(joinLocation(base, name + extension))) !== undefined) return { place: { base, extension } }
        } catch (error) {
          // A folder above the list may be outside the data roots, or closed to this user.
          if (!(error instanceof InvalidParametersError)) throw error
          if (base === bases[0]) refusal ??= error
        }
      }
    }
  }
  return { refusal }
}

/** Returns the files of the folder that contains all entries, by location, if listing it saves many requests. */
async function listCommonFolder(
  entries: { name: string }[],
  base: string,
  { storage, signal }: ListContext
): Promise<Map<string, FileEntry>> {
  if (!isRemote(base) || isHttp(base) || entries.length <= MAX_REMOTE_STATS) return new Map()
  let common = path.posix.dirname(entries[0]!.name)
  for (const { name } of entries)
    while (common !== '.' && common !== '/' && !name.startsWith(`${common}/`)) common = path.posix.dirname(common)
  if (common.startsWith('/') || common.includes(':')) return new Map()
  const folder = joinLocation(base, common)
  const { files } = await storage.list(folder, { signal })
  return new Map(files.map(file => [joinLocation(folder, file.name), file]))
}
