import { TooLargeError } from '../../common/index.ts'
import { byteSplit, sampleSize } from '../splits.ts'
import type { BasicDataset, BasicSplit, OpenOptions } from '../types.ts'
import { type LoadedImages, storeImages } from './image-cache.ts'
import { ImageScan, type ImageSource } from './image-source.ts'

/** The size limit for a split that is kept in memory. */
const MAX_BYTES = 2 ** 33
/** If a split has at least this many bytes and there is a cache folder, the images are read from disk. */
const DISK_THRESHOLD_BYTES = 2 ** 29

/**
 * Builds an image dataset. A small dataset is kept in memory, and a large one in a file that the processes of a node share. Greyscale
 * values are byte / 256. With several channels, values are (byte − mean) / 32, using each channel's mean over the training images.
 *
 * @throws TooLargeError if the images fit neither in memory nor on disk, and any error from reading them
 */
export async function imageDataset(uri: string, source: ImageSource, options: OpenOptions): Promise<BasicDataset> {
  const { shape } = source
  const { cache, storedFrom = DISK_THRESHOLD_BYTES, signal } = options
  const stored = cache !== undefined && source.splits.some(({ count }) => count * sampleSize(shape) >= storedFrom)
  const { labels, scaling, digest, splits, close } = stored ? await store(source, cache, signal) : await keepInMemory(source)
  const [train, test] = splits as [BasicSplit, BasicSplit]
  const classes = 1 + Math.max(...labels.map(maxLabel))
  const fingerprint = { count: train.count, testCount: test.count, shape, classes, digest }
  return { uri, shape, classes, train, test, scaling, fingerprint, ...(close && { close }) }
}

/** Stores the images on disk. If the disk is too full and they fit in memory, keeps them in memory instead. */
async function store(source: ImageSource, folder: string, signal?: AbortSignal): Promise<LoadedImages> {
  const { shape, splits, hash } = source
  try {
    return await storeImages({ ...source, hash: hash.copy() }, folder, signal)
  } catch (error) {
    if (error instanceof TooLargeError && splits.every(({ count }) => count * sampleSize(shape) <= MAX_BYTES))
      return await keepInMemory(source)
    throw error
  }
}

async function keepInMemory(source: ImageSource): Promise<LoadedImages> {
  const { shape, splits } = source
  const size = sampleSize(shape)
  for (const { count, displayName } of splits) {
    if (count * size <= MAX_BYTES) continue
    throw new TooLargeError(
      `${displayName}: ${count * size} bytes of images exceed the in-memory limit of ${MAX_BYTES}; ` +
        'use smaller images, or train with mesh train, which reads them from disk'
    )
  }
  const images = splits.map(({ count }) => new Uint8Array(count * size))
  const scan = new ImageScan(source)
  for await (const [split, { id, bytes }] of scan.all()) images[split]!.set(bytes, id * size)
  const { labels, scaling, digest } = scan
  return { labels, scaling, digest, splits: images.map((bytes, split) => byteSplit(bytes, labels[split]!, shape, scaling)) }
}

function maxLabel(labels: Int32Array): number {
  return labels.reduce((a, b) => Math.max(a, b), 0)
}
