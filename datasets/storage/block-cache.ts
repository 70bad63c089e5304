import { createHash } from 'node:crypto'
import { closeSync, mkdtempSync, openSync, readFileSync, readSync, rmSync, statSync } from 'node:fs'
import { mkdir, opendir, readFile, rm, statfs, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import path from 'node:path'
import { crc32 } from 'node:zlib'
import { parseSize } from '../../common/index.ts'
import { createAtomically, isTemporary } from '../../system/disk/index.ts'
import { createPace } from '../pace.ts'
import type { StorageOptions } from './types.ts'

/** Remote and shared files are fetched and cached in blocks of this size. It is part of the protocol for shared data. */
export const BLOCK_BYTES = 256 * 1024
const DEFAULT_CACHE_BYTES = 10e9
/** Every entry counts as at least this large, which bounds the number of files. */
const MIN_ENTRY_BYTES = 16 * 1024
const CHECKSUM_BYTES = 4
const MAX_VERIFIED_KEYS = 65_536
/** The suffix of a file that is being written. If it is not modified for an hour, its writer has died. */
const ABANDONED_AFTER_MS = 3_600_000
/** The suffix of a whole file. These are evicted only after all blocks, until they have been unused for a day. */
const WHOLE_SUFFIX = '.whole'
const WHOLE_FILE_BONUS_MS = 86_400_000

/** Returns the size limit of the cache in bytes. */
export function cacheSizeOf({ cacheSize }: StorageOptions): number {
  const text = process.env.GRADMESH_CACHE_SIZE
  return cacheSize ?? (text ? parseSize('GRADMESH_CACHE_SIZE', text) : DEFAULT_CACHE_BYTES)
}

/** Returns a key that identifies the given values and is safe as a file name. */
export function cacheKey(...values: unknown[]): string {
  return createHash('sha256').update(JSON.stringify(values)).digest('hex').slice(0, 32)
}

/** Returns the `length` bytes of a file that start at `offset`, given a function that copies a part of one block. */
export async function readBlocks(
  offset: number,
  length: number,
  copy: (block: number, start: number, into: Uint8Array) => Promise<void> | undefined
): Promise<Uint8Array> {
  const bytes = new Uint8Array(length)
  const pending: Promise<void>[] = []
  for (let done = 0; done < length;) {
    const start = (offset + done) % BLOCK_BYTES
    const part = bytes.subarray(done, done + BLOCK_BYTES - start)
    const copying = copy(Math.floor((offset + done) / BLOCK_BYTES), start, part)
    if (copying !== undefined) pending.push(copying)
    done += part.length
  }
  await Promise.all(pending)
  return bytes
}

/**
 * A cache on disk that processes share without coordination. Each entry is a file that is renamed into place and ends with a checksum, so
 * an entry that a crash has damaged counts as missing. Whenever a process has written a sixteenth of the limit, it deletes the least
 * recently used entries until an eighth is free. With more than two writers the cache can therefore exceed the limit briefly.
 */
export class BlockCache {
  readonly limit: number
  private readonly folder: string
  private readonly isTemporary: boolean
  /** The keys whose checksums were correct. Later reads of these take only the bytes that they need. */
  private readonly verified = new Set<string>()
  private writtenSinceTrim = Number.POSITIVE_INFINITY
  private trimming: Promise<void> | undefined
  private warned = false

  /** @param cacheFolder - the folder of all of a node's caches; without it, a temporary folder is used until {@link close} */
  constructor(cacheFolder: string | undefined, limit: number) {
    this.isTemporary = cacheFolder === undefined
    this.folder = cacheFolder === undefined ? mkdtempSync(path.join(tmpdir(), 'gradmesh-cache-')) : path.join(cacheFolder, 'blocks')
    this.limit = limit
  }

  async close(): Promise<void> {
    if (this.isTemporary) await rm(this.folder, { recursive: true, force: true })
  }
  /** Fills `into` with the bytes of an entry from `start` on, synchronously. Returns false if the entry is missing. */
  copy(key: string, start: number, into: Uint8Array): boolean {
    const at = this.pathOf(key)
    try {
      if (this.verified.has(key)) {
        const descriptor = openSync(at, 'r')
        try {
          return readSync(descriptor, into, 0, into.length, start) === into.length
        } finally {
          closeSync(descriptor)
        }
      }
      const bytes = this.has(key) ? withoutChecksum(readFileSync(at)) : undefined
      if (bytes === undefined || bytes.length < start + into.length) return false
      into.set(bytes.subarray(start, start + into.length))
      if (this.verified.size >= MAX_VERIFIED_KEYS) this.verified.clear()
      this.verified.add(key)
      return true
    } catch {
      // The entry has been evicted or cannot be read. Either way the caller fetches the block again.
      return false
    }
  }

  has(key: string): boolean {
    try {
      return statSync(this.pathOf(key), { throwIfNoEntry: false }) !== undefined
    } catch {
      // `put` reports a cache folder that cannot be used.
      return false
    }
  }

  async get(key: string): Promise<Uint8Array | undefined> {
    return await readFile(this.pathOf(key)).then(withoutChecksum, () => undefined)
  }

  /** Stores an entry. If that fails, as on a full disk, it warns once and reading continues without the cache. */
  async put(key: string, bytes: Uint8Array): Promise<void> {
    if (Math.max(bytes.length, MIN_ENTRY_BYTES) > this.limit / 8) return
    const checksum = Buffer.alloc(CHECKSUM_BYTES)
    checksum.writeUInt32LE(crc32(bytes))
    try {
      await this.create(this.pathOf(key), bytes.length, partial => writeFile(partial, [bytes, checksum], { mode: 0o600 }))
    } catch (error) {
      if (!this.warned) process.emitWarning(`blocks of data cannot be cached in ${this.folder}: ${(error as Error).message}`)
      this.warned = true
    }
  }

  /** Returns the path that a whole file has once {@link create} has written it. */
  wholePath(key: string): string {
    return this.pathOf(key) + WHOLE_SUFFIX
  }

  /** Makes room for `size` bytes, lets `write` create a temporary file, and renames that file to `at`. */
  async create(at: string, size: number, write: (partial: string) => Promise<void>): Promise<void> {
    await mkdir(path.dirname(at), { recursive: true, mode: 0o700 })
    while (this.trimming !== undefined) await this.trimming
    this.writtenSinceTrim += Math.max(size, MIN_ENTRY_BYTES)
    if (this.writtenSinceTrim > this.limit / 16) {
      this.writtenSinceTrim = 0
      this.trimming = this.trim(size).finally(() => (this.trimming = undefined))
      await this.trimming
    }
    await createAtomically(at, write)
  }

  private pathOf(key: string): string {
    return `${this.folder}/${key.slice(0, 2)}/${key}`
  }

  private async trim(needed: number): Promise<void> {
    const pace = createPace('trimming the cache')
    const entries: { at: string; size: number; used: number }[] = []
    let total = 0
    for await (const entry of await opendir(this.folder, { recursive: true, bufferSize: 256 })) {
      if (pace.due()) await pace.rest()
      const at = path.join(entry.parentPath, entry.name)
      const info = entry.isFile() ? statSync(at, { throwIfNoEntry: false }) : undefined
      if (info === undefined) continue
      const size = Math.max(info.size, MIN_ENTRY_BYTES)
      const used = Math.max(info.atimeMs, info.mtimeMs) + (at.endsWith(WHOLE_SUFFIX) ? WHOLE_FILE_BONUS_MS : 0)
      total += size
      if (!isTemporary(at) || Date.now() - used > ABANDONED_AFTER_MS) entries.push({ at, size, used })
    }
    // Checkpoints are stored on the same disk, so the cache takes at most half of the space that it could take.
    const { bavail, bsize } = await statfs(this.folder)
    const target = (Math.min(this.limit, (total + bavail * bsize) / 2) * 7) / 8 - needed
    if (total <= target) return
    for (const { at, size } of entries.sort((a, b) => a.used - b.used)) {
      if (total <= target) return
      if (pace.due()) await pace.rest()
      rmSync(at, { force: true })
      total -= size
    }
  }
}

function withoutChecksum(entry: Buffer): Uint8Array | undefined {
  const end = entry.length - CHECKSUM_BYTES
  return end >= 0 && crc32(entry.subarray(0, end)) === entry.readUInt32LE(end) ? entry.subarray(0, end) : undefined
}
