/**
 * Stores a folder as one file, so that it is replicated and fetched like any other file of a job. The archive is a safetensors file with
 * one tensor of bytes for each file. Its metadata lists the files, folders and symbolic links in order.
 */
import { constants } from 'node:buffer'
import { createReadStream, existsSync } from 'node:fs'
import { mkdir, stat, symlink, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { buffer } from 'node:stream/consumers'
import { checkFormatVersion, MalformedError } from '../../common/index.ts'
import { createFolderAtomically, writeWithHoles } from '../../system/disk/index.ts'
import { creationModeOf, HardLinks, setMode, setTime } from './attributes.ts'
import type { Entry } from './entry.ts'
import { SMALL_FILE_BYTES } from './turns.ts'

const MAX_JOINED_BYTES = 2 ** 19
const ARCHIVE_VERSION = 1
/** The archive of a snapshot has this version if some of its content is in other files. It cannot be extracted by itself. */
const REFERRING_VERSION = 2
/** The limit that the safetensors format sets on the size of a header. */
const MAX_HEADER_BYTES = 100_000_000
const MAX_PATH_LENGTH = 4096

/** What an archive holds, and where. */
export interface ArchiveIndex {
  entries: Entry[]
  /** The position of each entry's content in the archive. */
  offsets: number[]
  /** The paths that it removes from the archives which it continues. */
  removed: string[]
  /** For a project in a Git repository: its commit and its branch. */
  commit?: string
}

interface ArchiveOptions {
  removed?: readonly string[]
  commit?: string | undefined
  refersToOthers?: boolean
}

/** Returns what precedes the files in an archive. */
export function headerOf(entries: readonly Entry[], { removed = [], commit, refersToOthers }: ArchiveOptions = {}): Buffer {
  const files = entries.filter(entry => entry.type === 'file')
  const metadata = { version: String(refersToOthers ? REFERRING_VERSION : ARCHIVE_VERSION), entries: JSON.stringify(entries), commit }
  const header: Record<string, unknown> = {
    __metadata__: removed.length === 0 ? metadata : { ...metadata, removed: JSON.stringify(removed) }
  }
  let offset = 0
  for (const { path, bytes } of files) {
    header[`./${path}`] = { dtype: 'U8', shape: [bytes], data_offsets: [offset, offset + bytes] }
    offset += bytes
  }
  const text = Buffer.from(JSON.stringify(header))
  const length = Buffer.alloc(8)
  length.writeBigUInt64LE(BigInt(text.length))
  return Buffer.concat([length, text])
}

/** Yields an archive. `read` must yield exactly the bytes of a file. */
export async function* archiveOf(
  entries: readonly Entry[],
  read: (file: Entry) => AsyncIterable<Uint8Array>,
  options?: ArchiveOptions
): AsyncGenerator<Uint8Array> {
  yield headerOf(entries, options)
  // Small files are joined, because each chunk costs its reader a write.
  let joined: Buffer[] = []
  let joinedBytes = 0
  for (const file of entries.filter(entry => entry.type === 'file')) {
    const isSmall = file.bytes <= SMALL_FILE_BYTES
    if (joinedBytes > (isSmall ? MAX_JOINED_BYTES : 0)) {
      yield Buffer.concat(joined)
      joined = []
      joinedBytes = 0
    }
    let bytes = 0
    for await (const chunk of read(file)) {
      bytes += chunk.length
      if (isSmall) joined.push(Buffer.from(chunk))
      else yield chunk
    }
    if (bytes !== file.bytes) throw new MalformedError(`${file.path} changed while it was copied; try again`)
    if (isSmall) joinedBytes += bytes
  }
  if (joinedBytes > 0) yield Buffer.concat(joined)
}

/** Yields an archive of entries that are in a local folder. */
export function archiveOfFolder(folder: string, entries: readonly Entry[], commit?: string): AsyncGenerator<Uint8Array> {
  return archiveOf(entries, ({ path }) => createReadStream(join(folder, path)), { commit })
}

export interface ExtractOptions {
  /** Is called before anything is written, and throws to refuse the archive. */
  check?(entries: Entry[]): void
  maxHeaderBytes?: number
}

/**
 * Writes the content of an archive into a folder, which must be empty or absent.
 *
 * @throws MalformedError if the archive is damaged, or if an entry would be outside the folder
 */
export async function extractArchive(
  archive: AsyncIterable<Uint8Array>,
  folder: string,
  { check, maxHeaderBytes = MAX_HEADER_BYTES }: ExtractOptions = {}
): Promise<Entry[]> {
  const source = archive[Symbol.asyncIterator]()
  let rest: Uint8Array = new Uint8Array()
  async function* take(bytes: number): AsyncGenerator<Uint8Array> {
    for (let left = bytes; left > 0;) {
      const next = rest.length > 0 ? { value: rest, done: false } : await source.next()
      if (next.done) throw new MalformedError('the archive of a folder is truncated')
      const chunk: Uint8Array = next.value.subarray(0, left)
      rest = next.value.subarray(chunk.length)
      left -= chunk.length
      yield chunk
    }
  }
  try {
    const headerBytes = Number((await buffer(take(8))).readBigUInt64LE())
    const { entries } = parseHeader(headerBytes > maxHeaderBytes ? '' : String(await buffer(take(headerBytes))))
    check?.(entries)
    await mkdir(folder, { recursive: true })
    const links = new HardLinks()
    for (const entry of entries) {
      const { path, type, bytes, target = '' } = entry
      const absolute = join(folder, path)
      await mkdir(type === 'folder' ? absolute : dirname(absolute), { recursive: true })
      if (type === 'link') await symlink(target, absolute)
      if (type === 'file' && (await links.link(entry, absolute))) for await (const _ of take(bytes));
      else if (type === 'file') {
        await (entry.isSparse ? writeWithHoles : writeFile)(absolute, take(bytes), { flag: 'wx', mode: creationModeOf(entry) })
        links.add(entry, absolute)
      }
      if (type !== 'folder') await setTime(absolute, entry.modified)
      await setMode(absolute, entry)
    }
    await setFolderTimes(folder, entries)
    // A source that has ended knows that it was read whole.
    if (rest.length > 0 || !(await source.next()).done) throw new MalformedError('the archive of a folder has bytes after its last file')
    return entries
  } finally {
    await source.return?.()
  }
}

/** Adding an entry changes the time of its folder, so this comes last. */
export async function setFolderTimes(folder: string, entries: readonly Entry[]): Promise<void> {
  for (const { path, type, modified } of entries) if (type === 'folder') await setTime(join(folder, path), modified)
}

/** Extracts an archive into a folder unless that exists. Several processes may do this at the same time. */
export async function extractOnce(archive: string, folder: string): Promise<void> {
  if (existsSync(folder)) return
  await createFolderAtomically(folder, async scratch => void (await extractArchive(createReadStream(archive), scratch)))
}

/** Reads the header of an archive. @throws MalformedError if the archive is damaged, or if an entry would be outside its folder */
export async function readArchiveIndex(path: string): Promise<ArchiveIndex> {
  const read = (start: number, bytes: number) => buffer(createReadStream(path, { start, end: start + bytes - 1 }))
  return await readIndex((await stat(path)).size, read)
}

/** Like {@link readArchiveIndex}, for an archive of `size` bytes that need not be on this machine. */
export async function readIndex(size: number, read: (start: number, bytes: number) => Promise<Buffer>): Promise<ArchiveIndex> {
  const headerBytes = size < 8 ? 0 : Number((await read(0, 8)).readBigUInt64LE())
  const isValid = headerBytes > 0 && headerBytes <= Math.min(size, constants.MAX_STRING_LENGTH)
  const { entries, ...rest } = parseHeader(isValid ? String(await read(8, headerBytes)) : '', REFERRING_VERSION)
  const offsets = [8 + headerBytes]
  for (const { type, bytes } of entries) offsets.push(offsets.at(-1)! + (type === 'file' ? bytes : 0))
  if (offsets.pop() !== size) throw new MalformedError('the archive of a folder is truncated')
  return { entries, offsets, ...rest }
}

function parseHeader(header: string, newest = ARCHIVE_VERSION): Omit<ArchiveIndex, 'offsets'> {
  let version: unknown
  let entries: Entry[]
  let removed: string[]
  let commit: unknown
  try {
    const { __metadata__: metadata } = JSON.parse(header)
    commit = metadata.commit
    version = Number(metadata.version)
    entries = [...JSON.parse(metadata.entries)]
    removed = [...JSON.parse(metadata.removed ?? '[]')]
  } catch (cause) {
    throw new MalformedError('the file is not the archive of a folder', { cause })
  }
  checkFormatVersion('the archive of a folder', version, newest)
  const links = new Set(entries.filter(entry => entry?.type === 'link').map(entry => entry.path))
  for (const entry of entries) {
    const parts = typeof entry?.path === 'string' && entry.path.length <= MAX_PATH_LENGTH ? entry.path.split('/') : ['']
    const leavesFolder = parts.some(
      (part, i) => ['', '.', '..'].includes(part) || (links.size > 0 && links.has(parts.slice(0, i).join('/')))
    )
    if (leavesFolder || !Number.isSafeInteger(entry.bytes) || entry.bytes < 0 || !Number.isFinite(entry.modified)) {
      throw new MalformedError(`the archive of a folder has an invalid entry: ${JSON.stringify(entry).slice(0, 200)}`)
    }
  }
  return { entries, removed, ...(typeof commit === 'string' && { commit }) }
}
