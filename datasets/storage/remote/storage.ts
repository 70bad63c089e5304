import { randomUUID } from 'node:crypto'
import { setMaxListeners } from 'node:events'
import { type FileHandle, open, stat } from 'node:fs/promises'
import pLimit from 'p-limit'
import { InvalidParametersError, invariant, orAborted } from '../../../common/index.ts'
import { printable } from '../../options.ts'
import { BlockCache, cacheKey, cacheSizeOf } from '../block-cache.ts'
import { refuseCredentials } from '../credentials.ts'
import { schemeOf } from '../location.ts'
import { PARALLEL_REQUESTS, RangeReader } from '../range-reader.ts'
import { changedError, checkRange } from '../ranges.ts'
import { DataRoots } from '../roots.ts'
import type { DataStorage, FileEntry, Listing, ReadOptions, StorageOptions } from '../types.ts'
import { WholeFiles } from '../whole-files.ts'
import { HttpStore } from './http.ts'
import { listRemote, statRemote } from './listing.ts'
import { LOOKUP_ATTEMPTS, TRANSFER_ATTEMPTS, withRetries } from './retry.ts'
import { createS3Store } from './s3.ts'
import { type Call, chunksOf, type ObjectStore } from './store.ts'
import { WebHdfsStore } from './webhdfs.ts'

/** Whole files are downloaded in ranges of this size, several at once. */
const DOWNLOAD_RANGE_BYTES = 8 * 2 ** 20
const PARALLEL_DOWNLOAD_RANGES = 4

const STORES: Record<string, (roots: DataRoots) => ObjectStore | Promise<ObjectStore>> = {
  s3: createS3Store,
  s3a: createS3Store,
  http: roots => new HttpStore(roots),
  https: roots => new HttpStore(roots),
  hdfs: () => new WebHdfsStore(),
  webhdfs: () => new WebHdfsStore(),
  swebhdfs: () => new WebHdfsStore()
}

const ALTERNATIVES: Record<string, string> = {
  viewfs: 'use hdfs:// with the name service that holds the path',
  gs: 'use s3:// with AWS_ENDPOINT_URL=https://storage.googleapis.com and an HMAC key'
}

export interface RemoteOptions extends StorageOptions {
  /** How often a request is tried. By default, lookups are tried for about 5 s and transfers for about a minute. */
  attempts?: number
}

/** The files of S3, HTTP and HDFS servers. */
export class RemoteStorage implements DataStorage {
  private readonly roots: DataRoots
  private readonly attempts: number | undefined
  private readonly stores = new Map<string, Promise<ObjectStore>>()
  private readonly closing = new AbortController()
  private readonly limit = pLimit(PARALLEL_REQUESTS / 2)
  private readonly cache: BlockCache
  private readonly reader: RangeReader
  private readonly wholeFiles: WholeFiles
  /** The URLs whose servers ignore ranges. These files are downloaded whole and read from the cache. */
  private readonly withoutRanges = new Set<string>()
  /** Keeps a file whose server reports no version from being found in the cache by a later run. */
  private readonly session = randomUUID()

  constructor(options: RemoteOptions = {}) {
    this.roots = new DataRoots(options.dataRoots)
    this.attempts = options.attempts
    this.cache = new BlockCache(options.cache, cacheSizeOf(options))
    this.reader = new RangeReader(this.cache, {
      keyOf: file => this.keyOf(file),
      fetch: (file, offset, length) => this.fetch(file, offset, length)
    })
    this.wholeFiles = new WholeFiles(this.cache, this.closing.signal)
    setMaxListeners(0, this.closing.signal)
  }

  async list(location: string, { signal }: ReadOptions = {}): Promise<Listing> {
    return await this.call(location, LOOKUP_ATTEMPTS, signal, (store, call) => listRemote(store, location, call))
  }

  async stat(location: string, { signal }: ReadOptions = {}): Promise<FileEntry | undefined> {
    return await this.call(location, LOOKUP_ATTEMPTS, signal, (store, call) => statRemote(store, location, call))
  }

  async read(file: FileEntry, offset: number, length: number, { signal }: ReadOptions = {}): Promise<Uint8Array> {
    this.checkAllowed(file.url)
    checkRange(file, offset, length)
    const reading = this.withoutRanges.has(file.url) ? this.fetch(file, offset, length) : this.reader.read(file, offset, length)
    return await orAborted(reading, `reading ${file.displayName}`, signal)
  }

  async localPath(file: FileEntry, { signal }: ReadOptions = {}): Promise<string> {
    this.checkAllowed(file.url)
    const downloading = this.wholeFiles.path(file, this.keyOf(file), path => this.download(file, path))
    return await orAborted(downloading, `downloading ${file.displayName}`, signal)
  }

  /** Writes the file to `path` without using the cache. */
  async download(file: FileEntry, path: string, { signal }: ReadOptions = {}): Promise<void> {
    const handle = await open(path, 'w', 0o600)
    try {
      const limit = pLimit(PARALLEL_DOWNLOAD_RANGES)
      const copy = (offset: number, length: number): Promise<boolean> =>
        this.transfer(file, offset, length, signal, (chunk, at) => writeAt(handle, chunk, offset + at))
      const range = (offset: number): Promise<boolean> => copy(offset, Math.min(DOWNLOAD_RANGE_BYTES, file.size - offset))
      if (file.size > 0 && !(await range(0))) await copy(0, file.size)
      else {
        const offsets = Array.from({ length: Math.ceil(file.size / DOWNLOAD_RANGE_BYTES) }, (_, index) => index * DOWNLOAD_RANGE_BYTES)
        const complete = await limit.map(offsets.slice(1), range).finally(() => limit.clearQueue())
        if (complete.includes(false)) await copy(0, file.size)
      }
      await handle.sync()
    } finally {
      await handle.close()
    }
  }

  /** Stores the local file `path` at `url`. */
  async upload(path: string, url: string, { signal }: ReadOptions = {}): Promise<void> {
    const { size } = await stat(path)
    await this.call(url, TRANSFER_ATTEMPTS, signal, async (store, call) => {
      if (store.put === undefined) throw readOnlyError(url)
      await store.put(url, path, size, call)
    })
  }

  /** @throws InvalidParametersError if the URL's protocol cannot write files */
  async checkWritable(url: string): Promise<void> {
    if ((await this.storeOf(url)).put === undefined) throw readOnlyError(url)
  }

  async close(): Promise<void> {
    this.closing.abort()
    await this.reader.settle()
    await this.wholeFiles.close()
    for (const store of await Promise.allSettled(this.stores.values())) if (store.status === 'fulfilled') store.value.close?.()
    await this.cache.close()
  }

  private keyOf(file: FileEntry): string {
    return cacheKey(file.url, file.size, file.etag ?? file.modified ?? this.session)
  }

  private checkAllowed(url: string): void {
    if (this.roots.allowsUrl(url)) return
    throw new InvalidParametersError(
      `'${printable(url)}' is outside this node's data roots; start the node with a --data-root that is a prefix of this URL`
    )
  }

  private async storeOf(url: string): Promise<ObjectStore> {
    const scheme = schemeOf(url) ?? ''
    const create = Object.hasOwn(STORES, scheme) ? STORES[scheme] : undefined
    if (create === undefined) {
      const advice = Object.hasOwn(ALTERNATIVES, scheme)
        ? ALTERNATIVES[scheme]
        : 'use s3://, http://, https://, hdfs://, webhdfs:// or swebhdfs://'
      throw new InvalidParametersError(`${scheme}:// URLs are not supported; ${advice}`)
    }
    this.checkAllowed(url)
    const store = this.stores.get(scheme) ?? Promise.resolve(create(this.roots))
    this.stores.set(scheme, store)
    return await store
  }

  /** Runs an operation that may consist of many requests. If one of them fails, the others are cancelled. */
  private async call<T>(
    url: string,
    attempts: number,
    callerSignal: AbortSignal | undefined,
    operation: (store: ObjectStore, call: Call) => Promise<T>
  ): Promise<T> {
    refuseCredentials(url)
    const store = await this.storeOf(url)
    const failed = new AbortController()
    const signal = this.signalWith(failed.signal, callerSignal)
    try {
      const attempt: Call['attempt'] = (at, request) => this.limit(() => withRetries(at, this.attempts ?? attempts, signal, request))
      return await operation(store, { signal, attempt })
    } catch (error) {
      failed.abort()
      throw error
    }
  }

  private signalWith(...others: (AbortSignal | undefined)[]): AbortSignal {
    const given = others.filter(signal => signal !== undefined)
    const signal = given.length === 0 ? this.closing.signal : AbortSignal.any([this.closing.signal, ...given])
    setMaxListeners(0, signal)
    return signal
  }

  private async fetch(file: FileEntry, offset: number, length: number): Promise<Uint8Array> {
    if (!this.withoutRanges.has(file.url)) {
      const bytes = new Uint8Array(length)
      if (await this.transfer(file, offset, length, undefined, (chunk, at) => bytes.set(chunk, at))) return bytes
      this.withoutRanges.add(file.url)
    }
    return await this.wholeFiles.read(await this.localPath(file), file, offset, length)
  }

  /**
   * Passes the bytes of a range to `write`, with their position in the range. After a failure it starts again at position 0.
   *
   * @returns false if the server ignores ranges
   */
  private async transfer(
    file: FileEntry,
    offset: number,
    length: number,
    callerSignal: AbortSignal | undefined,
    write: (chunk: Uint8Array, at: number) => void | Promise<void>
  ): Promise<boolean> {
    const store = await this.storeOf(file.url)
    const signal = this.signalWith(callerSignal)
    return await withRetries(file.url, this.attempts ?? TRANSFER_ATTEMPTS, signal, async () => {
      const body = await store.get(file, offset, length, signal)
      invariant(body !== undefined || length < file.size, 'every server can send a whole file')
      if (body === undefined) return false
      let received = 0
      for await (const chunk of chunksOf(body)) {
        if (received + chunk.length > length) throw changedError(file)
        await write(chunk, received)
        received += chunk.length
      }
      if (received < length) throw new Error(`the reply ended after ${received} of ${length} bytes`)
      return true
    })
  }
}

async function writeAt(handle: FileHandle, chunk: Uint8Array, position: number): Promise<void> {
  try {
    for (let done = 0; done < chunk.length;) done += (await handle.write(chunk, done, chunk.length - done, position + done)).bytesWritten
  } catch (cause) {
    throw new InvalidParametersError(`a download cannot be written to disk (${(cause as Error).message}); free disk space`, { cause })
  }
}

function readOnlyError(url: string): Error {
  return new InvalidParametersError(`'${printable(url)}' cannot be written, because HTTP is read-only; use s3:// or hdfs://`)
}
