import path from 'node:path'
import pLimit from 'p-limit'
import { InvalidParametersError, MalformedError, NotFoundError, TooLargeError } from '../../common/index.ts'
import { printable } from '../options.ts'
import { createPace } from '../pace.ts'
import { isHttp, isRemote, joinLocation } from '../storage/location.ts'
import type { FileEntry, Listing, Storage } from '../storage/types.ts'
import { type ImageList, isImageName } from './image-listing.ts'
import type { IndexContext } from './types.ts'

/** Matches the names of list files. */
export const LIST_NAME = /\.(txt|lst|list)$/i
const MAX_LIST_BYTES = 256 * 1024 * 1024
const MAX_CLASSES = 2 ** 20
const CONCURRENT_STATS = 32
/** For more remote files than this, listing their folder is faster than asking for each one. */
const MAX_REMOTE_STATS = 1000

interface Entry {
  name: string
  label: number
}

type ListContext = Pick<IndexContext, 'storage' | 'bad' | 'signal'>

/** Returns whether a file's first line is the name of an image and a class number. */
export async function isImageList(file: FileEntry, storage: Storage): Promise<boolean> {
  if (!LIST_NAME.test(file.name)) return false
  const start = decodeText(await storage.read(file, 0, Math.min(file.size, 4096)))
  return isImageName(parseLine(start.trimStart().split(/[\r\n]/)[0]!)?.name ?? '')
}

/**
 * Reads a list in the format of Caffe's ImageData layer, with an image path and a class number on each line.
 *
 * @param bases - the folders that relative paths may start from; the first one that contains the list's first images is used
 * @throws MalformedError with the number of an invalid line, NotFoundError if the images are in none of the folders
 */
export async function readImageList(list: FileEntry, bases: string[], context: ListContext): Promise<ImageList> {
  const { storage, signal } = context
  const { displayName, size } = list
  if (size > MAX_LIST_BYTES) throw new TooLargeError(`${displayName}: ${size} bytes exceed the limit of ${MAX_LIST_BYTES}`)
  const entries: Entry[] = []
  const pace = createPace(`reading ${displayName}`, signal)
  for (const [i, line] of decodeText(await storage.read(list, 0, size, { signal }))
    .split(/\r\n?|\n/)
    .entries()) {
    if (pace.due()) await pace.rest()
    if (line.trim() === '') continue
    const entry = parseLine(line)
    if (entry === undefined) {
      const found = printable(line.slice(0, 80))
      throw new MalformedError(`${displayName}:${i + 1}: expected an image path followed by a class number, but found '${found}'`)
    }
    entries.push(entry)
  }
  if (entries.length === 0) throw new MalformedError(`${displayName}: is empty`)

  const base = await findBase(entries, bases, list, storage)
  const listed = await listCommonFolder(entries, base, context)
  const files = await pLimit(CONCURRENT_STATS).map(entries, async ({ name }) => {
    if (pace.due()) await pace.rest()
    const location = joinLocation(base, name)
    return listed.get(location) ?? (await storage.stat(location, { signal }))
  })
  const images = entries.flatMap(({ name, label }, i) => {
    const file = files[i]
    if (file !== undefined) return [{ file: { ...file, name }, label }]
    context.bad(`${printable(name)}: there is no such file, but ${displayName} lists it`)
    return []
  })
  return { displayName, images }
}

/** Returns the folder of a list file and all folders above it, the nearest first. */
export function foldersAbove({ base }: Listing): string[] {
  const folders = [base]
  for (let above = joinLocation(base, '..'); above !== folders.at(-1); above = joinLocation(above, '..')) folders.push(above)
  return folders
}

/** Decodes UTF-8, or UTF-16 as Windows PowerShell writes it, without the byte order mark. */
function decodeText(bytes: Uint8Array): string {
  return new TextDecoder(bytes[0] === 0xff && bytes[1] === 0xfe ? 'utf-16le' : 'utf-8').decode(bytes)
}

/** The path and the class are separated by white space, a comma or a semicolon. The path may be in double quotes. */
function parseLine(line: string): Entry | undefined {
  // A class number has at most nine digits, so match only the end of the line. A whole line could be too long to match quickly.
  const text = line.trimEnd()
  const [label] = /(?<=[\s,;])\d{1,9}$/.exec(text.slice(-10)) ?? []
  if (label === undefined || Number(label) >= MAX_CLASSES) return undefined
  const rest = text.slice(0, -label.length).trim()
  const written = rest.endsWith(',') || rest.endsWith(';') ? rest.slice(0, -1).trimEnd() : rest
  const name = written.startsWith('"') && written.endsWith('"') ? written.slice(1, -1) : written
  return name === '' || name.includes('\0') ? undefined : { name, label: Number(label) }
}

/** Tries the first few entries in turn, so that one missing file does not hide the folder. */
async function findBase(entries: Entry[], bases: string[], list: FileEntry, storage: Storage): Promise<string> {
  let refusal: unknown
  for (const { name } of entries.slice(0, 3)) {
    for (const base of bases) {
      try {
        if ((await storage.stat(joinLocation(base, name))) !== undefined) return base
      } catch (error) {
        // A folder above the list may be outside the data roots, or closed to this user.
        if (!(error instanceof InvalidParametersError)) throw error
        if (base === bases[0]) refusal ??= error
      }
    }
  }
  throw (
    refusal ??
    new NotFoundError(
      `cannot find '${printable(entries[0]!.name)}', the first image in '${list.displayName}'; ` +
        'name the folder that its paths start from with --data-option root=FOLDER'
    )
  )
}

/** Returns the files of the folder that contains all entries, by location, if listing it saves many requests. */
async function listCommonFolder(entries: Entry[], base: string, { storage, signal }: ListContext): Promise<Map<string, FileEntry>> {
  if (!isRemote(base) || isHttp(base) || entries.length <= MAX_REMOTE_STATS) return new Map()
  let common = path.posix.dirname(entries[0]!.name)
  for (const { name } of entries)
    while (common !== '.' && common !== '/' && !name.startsWith(`${common}/`)) common = path.posix.dirname(common)
  if (common.startsWith('/') || common.includes(':')) return new Map()
  const folder = joinLocation(base, common)
  const { files } = await storage.list(folder, { signal })
  return new Map(files.map(file => [joinLocation(folder, file.name), file]))
}
