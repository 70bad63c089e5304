import { createHash } from 'node:crypto'
import { createWriteStream } from 'node:fs'
import { type FileHandle, mkdir, open, readdir, rm, stat, statfs } from 'node:fs/promises'
import path from 'node:path'
import { pipeline } from 'node:stream/promises'
import { MalformedError, TooLargeError } from '../../common/index.ts'
import { createAtomically, isTemporary } from '../../system/disk/index.ts'
import { withHostLock } from './host-lock.ts'

/** The amount of data that may be buffered while it waits for the disk. */
const WRITE_BUFFER_BYTES = 16 * 1024 * 1024
const DAY_MS = 24 * 60 * 60 * 1000
/** Files that have been unused for this long are deleted when another file is created. */
const MAX_AGE_MS = 30 * DAY_MS
/** The age limit when disk space is short. File systems update access times only once a day, so a file in use can appear a day old. */
const LOW_SPACE_MAX_AGE_MS = 2 * DAY_MS

/** A cache file that any process can create, with identical contents. */
export interface CacheEntry<T> {
  /** The size of the file in bytes. */
  size: number
  content(): AsyncIterable<Uint8Array>
  /** Parses the file. If it throws any error, the file counts as damaged and is created again. */
  read(file: FileHandle): Promise<T>
}

/**
 * Reads a cache file that the processes of a host share. If the file is missing or damaged, one process creates it while the others wait.
 * If that process dies, a waiting process takes over.
 *
 * @param file - the path, whose name must identify all the inputs that the contents depend on
 * @throws TooLargeError if there is not enough disk space, and any error that `content` throws
 */
export async function openCached<T>(file: string, entry: CacheEntry<T>, signal?: AbortSignal): Promise<T> {
  await mkdir(path.dirname(file), { recursive: true, mode: 0o700 })
  const name = `cache/${createHash('sha256').update(file).digest('hex')}`
  return await withHostLock(name, `opening ${file}`, signal, async () => {
    const existing = await reopen(file, entry)
    if (existing !== undefined) return existing
    await freeDiskSpace(file, entry.size)
    await write(file, entry)
    const made = await reopen(file, entry)
    if (made !== undefined) return made
    throw new MalformedError(`${file}: does not match the data that was just written; check the disk`)
  })
}

/** Returns undefined if the file is missing or damaged. */
async function reopen<T>(file: string, { read }: CacheEntry<T>): Promise<T | undefined> {
  const handle = await open(file).catch(() => undefined)
  if (handle === undefined) return undefined
  try {
    const found = await read(handle)
    const now = new Date()
    await handle.utimes(now, now)
    return found
  } catch {
    return undefined
  } finally {
    await handle.close()
  }
}

async function write<T>(file: string, { size, content }: CacheEntry<T>): Promise<void> {
  const options = { flags: 'wx', mode: 0o600, highWaterMark: WRITE_BUFFER_BYTES, flush: true }
  try {
    await createAtomically(file, temporary => pipeline(content(), createWriteStream(temporary, options)))
  } catch (error) {
    const { code } = error as NodeJS.ErrnoException
    throw code === 'ENOSPC' || code === 'EDQUOT' ? await diskFullError(file, size) : error
  }
}

/** Deletes incomplete copies of this file and expired files, then idle files (oldest first) until there is enough space. */
async function freeDiskSpace(file: string, size: number): Promise<void> {
  const folder = path.dirname(file)
  const others: { at: string; idle: number }[] = []
  for (const name of await readdir(folder)) {
    const at = path.join(folder, name)
    // Another process may just have removed it.
    const info = await stat(at).catch(() => undefined)
    if (info?.isFile()) others.push({ at, idle: Date.now() - Math.max(info.atimeMs, info.mtimeMs) })
  }
  for (const { at, idle } of others.sort((a, b) => b.idle - a.idle)) {
    // Only the lock holder writes this file, so any existing copy is damaged or was left by a process that died.
    const abandoned = at.startsWith(file) && process.platform === 'linux'
    const unused = idle > MAX_AGE_MS || (idle > LOW_SPACE_MAX_AGE_MS && (isTemporary(at) || (await usableBytes(folder, size)) < size))
    if (abandoned || unused) await rm(at, { force: true })
  }
  if ((await usableBytes(folder, size)) < size) throw await diskFullError(file, size)
}

async function usableBytes(folder: string, size: number): Promise<number> {
  const { bavail, blocks, bsize } = await statfs(folder)
  // Leave some space for checkpoints, which are stored on the same disk.
  return Math.max(0, bavail * bsize - Math.min(size, (blocks * bsize) / 20))
}

async function diskFullError(file: string, size: number): Promise<Error> {
  const folder = path.dirname(file)
  const gibibytes = (bytes: number) => `${(bytes / 2 ** 30).toFixed(1)} GiB`
  return new TooLargeError(
    `the images of this dataset need ${gibibytes(size)}, but ${folder} has only ${gibibytes(await usableBytes(folder, size))} ` +
      'available: free disk space, start the node with --state-dir on a larger disk, or use smaller images'
  )
}
