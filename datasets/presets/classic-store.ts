/**
 * Keeps the images that the classic preset has decoded: in memory, or in a cache file that the processes of a node share. That file holds
 *
 * 1. the images of all splits in the order of the scan, unless the data's own files store them as raw bytes,
 * 2. the labels as int32, by split and id,
 * 3. the other findings as JSON, and
 * 4. a SHA-256 checksum of parts 2 and 3.
 */
import { createHash } from 'node:crypto'
import type { FileHandle } from 'node:fs/promises'
import path from 'node:path'
import { MalformedError, TooLargeError } from '../../common/index.ts'
import type { IndexContext, NdArray } from '../formats/types.ts'
import { createPace } from '../pace.ts'
import type { PreloadedImages } from '../records/preloaded.ts'
import { sampleSize } from '../splits.ts'
import { openCached } from '../storage/cache.ts'
import type { OpenOptions } from '../types.ts'
import { ImageScan, type ScanFindings, type ScanRequest } from './classic-scan.ts'

/** The version of cache files, which is a part of their names. */
const CACHE_VERSION = 3
/** The size limit for a split that is kept in memory. */
const MAX_MEMORY_BYTES = 2 ** 33
/** If a split has at least this many bytes and there is a cache folder, the images are read from disk. */
const DISK_THRESHOLD_BYTES = 2 ** 29
const CHECKSUM_BYTES = 32
/** The disk space that is reserved for the findings. */
const FINDINGS_BYTES = 2 ** 20

export interface StoredImages {
  findings: ScanFindings
  labels: Int32Array[]
  /** The images of each split. They are absent if the format reads them from the data's own files. */
  images?: PreloadedImages[]
}

/**
 * Scans the images and keeps them, or finds them in the cache.
 *
 * @throws TooLargeError if they fit neither in memory nor on disk, and what the scan throws
 */
export async function storeImages(request: ScanRequest, context: IndexContext, options: OpenOptions): Promise<StoredImages> {
  const { cache, storedFrom = DISK_THRESHOLD_BYTES } = options
  const sizes = request.splits.map(({ order }) => order.length * sampleSize(request.shape))
  const largest = Math.max(...sizes)
  // A format that is read in blocks cannot read single images from its files, and a file without a version may change unnoticed.
  const isCacheable = request.splits.every(
    ({ source: { index } }) => index.blocks === undefined && index.files.every(file => (file.etag ?? file.modified) !== undefined)
  )
  if (cache !== undefined && largest >= storedFrom && isCacheable) {
    try {
      return await storeOnDisk(request, context, cache)
    } catch (error) {
      // If the disk is too full, the images may still fit in memory.
      if (!(error instanceof TooLargeError) || largest > MAX_MEMORY_BYTES) throw error
    }
  }
  if (largest > MAX_MEMORY_BYTES) {
    throw new TooLargeError(
      `${request.splits[sizes.indexOf(largest)].displayName}: ${largest} bytes of images exceed the in-memory limit of ` +
        `${MAX_MEMORY_BYTES}; use smaller images, or decode them batch by batch with --data-option preset=standard`
    )
  }
  const scan = new ImageScan(request)
  const images = request.splits.map(({ order }) => new Array<NdArray | null>(order.length).fill(null))
  for await (const [split, samples] of scan.samples(context)) for (const { id, image = null } of samples) images[split][id] = image
  return { findings: scan.findings, labels: scan.labels, images }
}

async function storeOnDisk(request: ScanRequest, context: IndexContext, folder: string): Promise<StoredImages> {
  const { shape, splits, isEncoded } = request
  const counts = splits.map(({ order }) => order.length)
  const total = counts.reduce((a, b) => a + b)
  const imageBytes = isEncoded ? total * sampleSize(shape) : 0
  const file = path.join(folder, await cacheName(request, context.signal))
  const entry = {
    size: imageBytes + total * Int32Array.BYTES_PER_ELEMENT + FINDINGS_BYTES,
    content: () => cacheContent(request, context),
    read: (handle: FileHandle) => readFindings(handle, imageBytes, counts)
  }
  const found = await openCached(file, entry, context.signal)
  if (!isEncoded) return found
  const images = splits.map(({ order }, split) => {
    const positions = new Uint32Array(order.length)
    for (const [i, id] of order.entries()) positions[id] = (split === 0 ? 0 : counts[0]) + i
    return { file, shape, positions }
  })
  return { ...found, images }
}

/** Hashes everything that the decoded images depend on, except the contents of the files. */
async function cacheName({ header, shape, splits }: ScanRequest, signal: AbortSignal | undefined): Promise<string> {
  const hash = createHash('sha256').update(JSON.stringify([CACHE_VERSION, header, shape]))
  const pace = createPace('listing images', signal)
  for (const { source } of splits) {
    hash.update(`${source.index.count};`)
    for (const { url, size, etag, modified } of source.index.files) {
      hash.update(JSON.stringify([url, size, etag, modified]))
      if (pace.due()) await pace.rest()
    }
  }
  return hash.digest('hex')
}

async function* cacheContent(request: ScanRequest, context: IndexContext): AsyncGenerator<Uint8Array> {
  const scan = new ImageScan(request)
  const blank = new Uint8Array(sampleSize(request.shape))
  for await (const [, samples] of scan.samples(context)) {
    if (request.isEncoded) yield* samples.map(({ image }) => (image?.data as Uint8Array | undefined) ?? blank)
  }
  const rest = Buffer.concat([...scan.labels.map(labels => new Uint8Array(labels.buffer)), Buffer.from(JSON.stringify(scan.findings))])
  yield rest
  yield await checksum(rest)
}

/** @throws an error if the file is truncated or damaged */
async function readFindings(handle: FileHandle, start: number, counts: number[]): Promise<StoredImages> {
  const bytes = new Uint8Array((await handle.stat()).size - start)
  await handle.read(bytes, 0, bytes.length, start)
  const content = bytes.subarray(0, -CHECKSUM_BYTES)
  if (Buffer.compare(await checksum(content), bytes.subarray(-CHECKSUM_BYTES)) !== 0) throw new MalformedError('the checksum differs')
  const total = counts.reduce((a, b) => a + b)
  const all = new Int32Array(bytes.buffer, 0, total)
  const labels = counts.map((count, split) => (split === 0 ? all.slice(0, count) : all.slice(counts[0])))
  return { labels, findings: JSON.parse(new TextDecoder().decode(content.subarray(all.byteLength))) }
}

/** Uses Web Crypto so that hashing runs off the main thread, because the labels may be those of millions of samples. */
async function checksum(bytes: Uint8Array<ArrayBuffer>): Promise<Uint8Array> {
  return new Uint8Array(await crypto.subtle.digest('SHA-256', bytes))
}
