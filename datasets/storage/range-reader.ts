import { setTimeout as sleep } from 'node:timers/promises'
import pLimit from 'p-limit'
import { BLOCK_BYTES, type BlockCache, readBlocks } from './block-cache.ts'
import { tryHostLock } from './host-lock.ts'
import type { FileEntry } from './types.ts'

/** Adjacent blocks are merged into requests of up to 2 MiB. Larger reads become several requests that run in parallel. */
const MAX_RUN_BLOCKS = 8
/** Small reads that bypass the cache are merged if the gap between them is at most this large. */
const MAX_GAP_BYTES = 32 * 1024
/** Sequential reads fetch up to 4 MiB ahead. */
const MAX_READ_AHEAD_BLOCKS = 16
/** The latest blocks also stay in memory, which makes reading ahead work without a disk cache. */
const MEMORY_BLOCKS = 32
/** The number of requests in flight. A batch of 64 scattered records takes one round trip. */
export const PARALLEL_REQUESTS = 64
/** The number of large requests in flight, which bounds the memory that they hold. */
const PARALLEL_LARGE_REQUESTS = 16
/** How long to wait for another process that fetches the same blocks, and how often to check on it. */
const OTHER_PROCESS_TIMEOUT_MS = 10_000
const POLL_INTERVAL_MS = 5
const MAX_TRACKED_FILES = 4096

export interface RangeSource {
  /** Returns the key that identifies the content of a file. Block N of the file is cached under `KEY-N`. */
  keyOf(file: FileEntry): string
  fetch(file: FileEntry, offset: number, length: number): Promise<Uint8Array>
  /** Whether the source transfers only whole blocks and stores them in the cache itself. */
  cachesBlocks?: boolean
}

interface TrackedFile {
  file: FileEntry
  /** Identifies the content of the file in the cache. */
  key: string
  /** The end of the latest read, and the number of bytes that sequential reads have covered up to there. */
  position: number
  sequentialBytes: number
  /** The first block that has not been read ahead. */
  aheadUntil: number
}

/** A range that a caller waits for. It is either a whole block, which has a key, or the range of a small read that bypasses the cache. */
interface Wanted extends PromiseWithResolvers<Uint8Array> {
  offset: number
  length: number
  key: string | undefined
}

/**
 * Turns reads of remote files into few requests.
 *
 * Reads are rounded to blocks and cached, so a dataset that fits into the cache is downloaded once. If the files outgrow the cache, a block
 * would rarely be used twice, so scattered small reads fetch only their own bytes from then on. The reads of one turn of the event loop are
 * merged where they are adjacent, and sequential reads fetch ahead.
 */
export class RangeReader {
  private readonly cache: BlockCache
  private readonly source: RangeSource
  private readonly tracked = new Map<string, TrackedFile>()
  /** The keys and the total size of the files that were read, until that exceeds the cache. */
  private readonly counted = new Set<string>()
  private countedBytes = 0
  private readonly memory = new Map<string, Uint8Array>()
  private readonly inFlight = new Map<string, Promise<Uint8Array>>()
  private queued = new Map<TrackedFile, Wanted[]>()
  private readonly running = new Set<Promise<void>>()
  private readonly limitSmall = pLimit(PARALLEL_REQUESTS)
  private readonly limitLarge = pLimit(PARALLEL_LARGE_REQUESTS)

  constructor(cache: BlockCache, source: RangeSource) {
    this.cache = cache
    this.source = source
  }

  async read(file: FileEntry, offset: number, length: number): Promise<Uint8Array> {
    const tracked = this.track(file)
    const sequential = tracked.position > 0 && offset >= tracked.position && offset - tracked.position <= BLOCK_BYTES / 2
    tracked.sequentialBytes = sequential ? tracked.sequentialBytes + offset + length - tracked.position : 0
    tracked.position = offset + length
    if (!sequential) tracked.aheadUntil = 0
    // Sorted random reads are often close to each other, so only a longer sequence counts as a scan.
    const isScan = tracked.sequentialBytes >= BLOCK_BYTES / 4 && tracked.sequentialBytes >= 4 * length
    const bypass =
      !this.source.cachesBlocks && this.countedBytes > this.cache.limit && length < BLOCK_BYTES / 2 && !isScan && file.size > BLOCK_BYTES
    const reading = readBlocks(offset, length, (block, start, into) => {
      const key = `${tracked.key}-${block}`
      const held = this.memory.get(key)
      if (held !== undefined) return void into.set(held.subarray(start, start + into.length))
      if (!this.inFlight.has(key) && this.cache.copy(key, start, into)) return undefined
      if (bypass && !this.inFlight.has(key))
        return this.enqueue(tracked, block * BLOCK_BYTES + start, into.length).then(bytes => into.set(bytes))
      return this.block(tracked, block).then(bytes => into.set(bytes.subarray(start, start + into.length)))
    })
    if (isScan) this.readAhead(tracked)
    return await reading
  }

  /** Waits until all requests and cache writes have ended. */
  async settle(): Promise<void> {
    this.flush()
    await Promise.all(this.running)
  }

  private track(file: FileEntry): TrackedFile {
    const known = this.tracked.get(file.url)
    if (known?.file.size === file.size && known.file.etag === file.etag && known.file.modified === file.modified) return known
    if (this.tracked.size >= MAX_TRACKED_FILES) this.tracked.clear()
    const tracked = { file, key: this.source.keyOf(file), position: 0, sequentialBytes: 0, aheadUntil: 0 }
    this.tracked.set(file.url, tracked)
    if (file.size > BLOCK_BYTES && this.countedBytes <= this.cache.limit && !this.counted.has(tracked.key)) {
      this.counted.add(tracked.key)
      this.countedBytes += file.size
    }
    return tracked
  }

  private readAhead(tracked: TrackedFile): void {
    const next = Math.ceil(tracked.position / BLOCK_BYTES)
    const window = Math.min(MAX_READ_AHEAD_BLOCKS, Math.ceil(tracked.sequentialBytes / BLOCK_BYTES))
    // The window is refilled when half of it is used, so that its blocks are merged into large requests.
    if (tracked.aheadUntil - next > window / 2) return
    const end = Math.min(next + window, Math.ceil(tracked.file.size / BLOCK_BYTES))
    for (let block = Math.max(next, tracked.aheadUntil); block < end; block++) {
      const key = `${tracked.key}-${block}`
      // If this fails, the read that needs the block tries again and reports the error.
      if (!this.memory.has(key) && !this.cache.has(key)) this.block(tracked, block).catch(() => {})
    }
    tracked.aheadUntil = end
  }

  private block(tracked: TrackedFile, block: number): Promise<Uint8Array> {
    const key = `${tracked.key}-${block}`
    const offset = block * BLOCK_BYTES
    const bytes = this.inFlight.get(key) ?? this.enqueue(tracked, offset, Math.min(BLOCK_BYTES, tracked.file.size - offset), key)
    this.inFlight.set(key, bytes)
    return bytes
  }

  private enqueue(tracked: TrackedFile, offset: number, length: number, key?: string): Promise<Uint8Array> {
    if (this.queued.size === 0) setImmediate(() => this.flush())
    const wanted = { offset, length, key, ...Promise.withResolvers<Uint8Array>() }
    const queue = this.queued.get(tracked) ?? []
    queue.push(wanted)
    this.queued.set(tracked, queue)
    return wanted.promise
  }

  private flush(): void {
    const { queued } = this
    this.queued = new Map()
    for (const [{ file }, queue] of queued) {
      for (const run of mergeRanges(queue)) {
        const limit = run.length > 2 * BLOCK_BYTES ? this.limitLarge : this.limitSmall
        const running = limit(() => this.fetchRun(file, run)).finally(() => this.running.delete(running))
        this.running.add(running)
      }
    }
  }

  private async fetchRun(file: FileEntry, { offset, length, parts }: Run): Promise<void> {
    let unlock: (() => void) | undefined
    try {
      const first = parts[0]?.key
      if (first !== undefined && this.cache.limit > 0 && !this.source.cachesBlocks) {
        unlock = await lockBlock(first)
        if (this.resolveFromCache(parts)) return
      }
      const bytes = await this.source.fetch(file, offset, length)
      const writes: Promise<void>[] = []
      for (const part of parts) {
        const slice = bytes.subarray(part.offset - offset, part.offset - offset + part.length)
        part.resolve(slice)
        if (part.key === undefined) continue
        this.memory.set(part.key, slice)
        if (this.memory.size > MEMORY_BLOCKS) this.memory.delete(this.memory.keys().next().value as string)
        if (!this.source.cachesBlocks) writes.push(this.cache.put(part.key, slice))
      }
      await Promise.all(writes)
    } catch (error) {
      for (const part of parts) part.reject(error)
    } finally {
      unlock?.()
      for (const { key } of parts) if (key !== undefined) this.inFlight.delete(key)
    }
  }

  /** Returns whether another process has cached all of the blocks in the meantime. */
  private resolveFromCache(parts: Wanted[]): boolean {
    return parts.every(({ key, length, resolve }) => {
      if (key === undefined || !this.cache.has(key)) return false
      const bytes = new Uint8Array(length)
      if (!this.cache.copy(key, 0, bytes)) return false
      resolve(bytes)
      return true
    })
  }
}

/** The trainers of a node read the same blocks at the same time. The lock lets one of them download a block while the others wait. */
async function lockBlock(key: string): Promise<(() => void) | undefined> {
  const deadline = performance.now() + OTHER_PROCESS_TIMEOUT_MS
  for (let delay = POLL_INTERVAL_MS; ; delay = Math.min(2 * delay, 20 * POLL_INTERVAL_MS)) {
    const unlock = tryHostLock(`block/${key}`)
    if (unlock !== undefined || performance.now() > deadline) return unlock
    await sleep(delay)
  }
}

interface Run {
  offset: number
  length: number
  parts: Wanted[]
}

function mergeRanges(queue: Wanted[]): Run[] {
  const runs: Run[] = []
  for (const part of queue.sort((a, b) => a.offset - b.offset)) {
    const run = runs.at(-1)
    const length = run === undefined ? 0 : Math.max(run.length, part.offset + part.length - run.offset)
    if (run !== undefined && part.offset <= run.offset + run.length + MAX_GAP_BYTES && length <= MAX_RUN_BLOCKS * BLOCK_BYTES) {
      run.length = length
      run.parts.push(part)
    } else runs.push({ offset: part.offset, length: part.length, parts: [part] })
  }
  return runs
}
