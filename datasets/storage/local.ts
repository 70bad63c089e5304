import { closeSync, constants, type Dirent, fstatSync, openSync, read, readdirSync, readSync, type Stats, statSync } from 'node:fs'
import path from 'node:path'
import { promisify } from 'node:util'
import { InvalidParametersError, NotFoundError } from '../../common/index.ts'
import { printable } from '../options.ts'
import { createPace, throwIfAborted } from '../pace.ts'
import { byName, Glob, isHidden, isPattern } from './glob.ts'
import { toPath } from './location.ts'
import { brokenLinkError, changedError, checkRange } from './ranges.ts'
import { DataRoots, unreadableError } from './roots.ts'
import type { DataStorage, FileEntry, Listing, ReadOptions } from './types.ts'

/** Several threads of a process each have a storage, and many systems allow a process only 1024 open files. */
const MAX_OPEN_FILES = 64
/** Reads up to this size are synchronous while the system serves them from its cache, because the thread pool costs more than they do. */
const MAX_SYNCHRONOUS_BYTES = 256 * 1024
/** A synchronous read that takes longer than this has waited for a disk or a file server. */
const SLOW_READ_MS = 0.2
/** After two slow reads in a row, this many go to the thread pool, where they overlap. */
const POOLED_READS = 256
/** Node.js reads less than 2 GiB in one call. */
const MAX_READ_BYTES = 2 ** 30

const readAsync = promisify(read)

interface OpenFile {
  descriptor: number
  size: number
  modified: number
  /** The number of reads in progress, plus one while the file is in the cache. It is closed at zero. */
  users: number
}

/** The files of this machine, confined to the data roots if there are any. */
export class LocalStorage implements DataStorage {
  private readonly roots: DataRoots
  /** Open files by path, with the least recently used one first. */
  private readonly openFiles = new Map<string, OpenFile>()
  private readonly maxSynchronousBytes: number
  private lastReadWasSlow = false
  private pooledReadsLeft = 0

  /** @param mayBlock - false on a thread that must not wait for a disk */
  constructor(dataRoots?: string[], mayBlock = true) {
    this.roots = new DataRoots(dataRoots)
    this.maxSynchronousBytes = mayBlock ? MAX_SYNCHRONOUS_BYTES : 0
  }

  async list(location: string, { signal }: ReadOptions = {}): Promise<Listing> {
    const given = toPath(location)
    const displayName = printable(location)
    const found = this.find(given, displayName)
    if (found?.info.isDirectory())
      return { kind: 'folder', base: found.at, displayName, ...(await this.walk(found.at, printable(given), undefined, signal)) }
    if (found !== undefined) {
      if (!found.info.isFile()) throw new InvalidParametersError(`'${displayName}' is not a regular file; save the data to a file first`)
      const files = [toEntry(found.at, path.basename(found.at), displayName, found.info)]
      return { kind: 'file', base: path.dirname(found.at), displayName, files, emptyFolders: [] }
    }
    if (isPattern(given)) return await this.listPattern(given, displayName, signal)
    throw new NotFoundError(`there is no file or folder '${displayName}': ${this.roots.describeSearch(given)}; check the path`)
  }

  async stat(location: string): Promise<FileEntry | undefined> {
    const displayName = printable(location)
    const found = this.find(toPath(location), displayName)
    return found?.info.isFile() ? toEntry(found.at, path.basename(found.at), displayName, found.info) : undefined
  }

  async read(file: FileEntry, offset: number, length: number, options?: ReadOptions): Promise<Uint8Array> {
    const open = this.open(file)
    checkRange(file, offset, length)
    // The bytes get a buffer of their own, so that callers can view them as any typed array.
    const bytes = new Uint8Array(Buffer.allocUnsafeSlow(length).buffer, 0, length)
    open.users++
    try {
      for (let done = 0; done < length;) {
        if (options?.signal?.aborted) throwIfAborted(options.signal, `reading ${file.displayName}`)
        const wanted = Math.min(length - done, MAX_READ_BYTES)
        const count =
          length <= this.maxSynchronousBytes && this.pooledReadsLeft-- <= 0
            ? this.readNow(open, bytes.subarray(done), offset + done)
            : (await readAsync(open.descriptor, bytes, done, wanted, offset + done)).bytesRead
        if (count === 0) throw changedError(file)
        done += count
      }
      return bytes
    } catch (error) {
      throw (error as NodeJS.ErrnoException).syscall === undefined ? error : unreadableError(file.displayName, error)
    } finally {
      release(open)
    }
  }

  async localPath(file: FileEntry): Promise<string> {
    this.open(file)
    return this.roots.realPath(file.url, file.displayName) ?? file.url
  }

  async close(): Promise<void> {
    for (const open of this.openFiles.values()) release(open)
    this.openFiles.clear()
  }

  private readNow({ descriptor }: OpenFile, into: Uint8Array, position: number): number {
    const started = performance.now()
    const count = readSync(descriptor, into, 0, into.length, position)
    const slow = performance.now() - started > SLOW_READ_MS
    this.pooledReadsLeft = slow && this.lastReadWasSlow ? POOLED_READS : 0
    this.lastReadWasSlow = slow
    return count
  }

  /** Returns the first path that `given` stands for and that exists. */
  private find(given: string, displayName: string): { at: string; info: Stats } | undefined {
    for (const at of this.roots.candidates(given, displayName)) {
      const real = this.roots.realPath(at, displayName)
      const info = real === undefined ? undefined : statIfExists(real, displayName)
      if (info !== undefined) return { at, info }
    }
    return undefined
  }

  private async listPattern(given: string, displayName: string, signal: AbortSignal | undefined): Promise<Listing> {
    const parts = path.normalize(given).split(path.sep)
    const folderOf = (count: number): string => (count === 0 ? '.' : parts.slice(0, count).join(path.sep) + path.sep)
    // A folder that exists is taken literally, even if its name looks like a pattern.
    let fixed = 0
    while (fixed < parts.length - 1 && (!isPattern(parts[fixed] ?? '') || this.find(folderOf(fixed + 1), displayName))) fixed++
    const glob = new Glob(parts.slice(fixed).join('/'))
    const listing: Listing = { kind: 'glob', base: '', displayName, files: [], emptyFolders: [] }
    for (const base of this.roots.candidates(folderOf(fixed), displayName)) {
      const real = this.roots.realPath(base, displayName)
      if (real === undefined || !statIfExists(real, displayName)?.isDirectory()) continue
      Object.assign(listing, { base }, await this.walk(base, printable(folderOf(fixed)), glob, signal))
      if (listing.files.length > 0) break
    }
    glob.checkFound(listing.files, displayName)
    return listing
  }

  /** Lists a folder at any depth. A broken link is listed as an empty file that cannot be read, so that a format can report it. */
  private async walk(
    base: string,
    displayBase: string,
    glob: Glob | undefined,
    signal: AbortSignal | undefined
  ): Promise<Pick<Listing, 'files' | 'emptyFolders'>> {
    const files: FileEntry[] = []
    const emptyFolders: string[] = []
    const pace = createPace(`listing ${displayBase}`, signal)
    const urlPrefix = path.join(base, path.sep)
    const displayPrefix = path.normalize(displayBase + path.sep).replace(/^\.[\\/]$/, '')
    const visit = async (prefix: string, ancestors: string[]): Promise<void> => {
      const real = this.roots.realPath(urlPrefix + prefix, displayPrefix + prefix)
      // A link to a folder that is being listed adds no files.
      if (real === undefined || ancestors.includes(real)) return
      const before = files.length
      for (const child of readFolder(real, displayPrefix + prefix)) {
        if (pace.due()) await pace.rest()
        if (isHidden(child.name)) continue
        const name = prefix + child.name
        const selected = glob?.matches(name) ?? true
        if (!selected && (child.isFile() || !glob?.reaches(name))) continue
        const url = urlPrefix + name
        const displayName = displayPrefix + printable(name)
        const target = child.isSymbolicLink() ? this.roots.realPath(url, displayName) : url
        const info = target === undefined ? undefined : statIfExists(target, displayName)
        if (info?.isDirectory()) await visit(`${name}/`, [...ancestors, real])
        else if (selected && info === undefined) files.push({ url, name, displayName, size: 0 })
        else if (selected && info?.isFile()) files.push(toEntry(url, name, displayName, info))
      }
      const folder = prefix.slice(0, -1)
      if (folder !== '' && files.length === before && (glob?.matches(folder) ?? true)) emptyFolders.push(folder)
    }
    await visit('', [])
    return { files: files.sort(byName), emptyFolders: emptyFolders.sort() }
  }

  private open(file: FileEntry): OpenFile {
    let open = this.openFiles.get(file.url)
    this.openFiles.delete(file.url)
    if (open !== undefined && !isUnchanged(open, file)) {
      release(open)
      open = undefined
    }
    open ??= this.openUncached(file)
    this.openFiles.set(file.url, open)
    if (this.openFiles.size > MAX_OPEN_FILES) {
      const [url, oldest] = this.openFiles.entries().next().value as [string, OpenFile]
      this.openFiles.delete(url)
      release(oldest)
    }
    return open
  }

  private openUncached(file: FileEntry): OpenFile {
    const real = this.roots.confined ? this.roots.realPath(file.url, file.displayName) : file.url
    if (real === undefined) throw brokenLinkError(file)
    let descriptor: number
    try {
      // Do not follow a symbolic link that was created after the check above, and do not block on a named pipe.
      descriptor = openSync(real, constants.O_RDONLY | constants.O_NONBLOCK | (this.roots.confined ? constants.O_NOFOLLOW : 0))
    } catch (error) {
      throw ['ENOENT', 'ELOOP'].includes((error as NodeJS.ErrnoException).code ?? '')
        ? brokenLinkError(file)
        : unreadableError(file.displayName, error)
    }
    const info = fstatSync(descriptor)
    const open = { descriptor, size: info.size, modified: info.mtimeMs, users: 1 }
    if (info.isFile() && isUnchanged(open, file)) return open
    release(open)
    throw changedError(file)
  }
}

function isUnchanged(open: OpenFile, file: FileEntry): boolean {
  return open.size === file.size && open.modified === (file.modified ?? open.modified)
}

function release(open: OpenFile): void {
  if (--open.users === 0) closeSync(open.descriptor)
}

function toEntry(url: string, name: string, displayName: string, info: Stats): FileEntry {
  return { url, name, displayName, size: info.size, modified: info.mtimeMs }
}

function statIfExists(at: string, displayName: string): Stats | undefined {
  try {
    return statSync(at, { throwIfNoEntry: false })
  } catch (error) {
    throw unreadableError(displayName, error)
  }
}

function readFolder(at: string, displayName: string): Dirent[] {
  try {
    return readdirSync(at, { withFileTypes: true })
  } catch (error) {
    // File systems keep a folder of this name at their root, which only the administrator can read.
    if (path.basename(at) === 'lost+found') return []
    throw unreadableError(displayName, error)
  }
}
