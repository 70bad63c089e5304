import { readSync } from 'node:fs'
import type { FileHandle } from 'node:fs/promises'
import path from 'node:path'
import { MalformedError } from '../../common/index.ts'
import { lazySplit, type SampleWriter, sampleSize } from '../splits.ts'
import type { BasicSplit, Scaling } from '../types.ts'
import { openCached } from './cache.ts'
import { readFully, type SourceFile } from './files.ts'
import { ImageScan, type ImageSource } from './image-source.ts'

/**
 * The layout of an image cache file:
 *
 * 1. The raw images, back to back. They are omitted if they are read directly from the source files.
 * 2. The offset of every image (float64), then the label of every image (int32), for both splits.
 * 3. The scaling and the digest, as JSON.
 * 4. A SHA-256 checksum of parts 2 and 3.
 */

/** The size of one offset plus one label. */
const ENTRY_BYTES = 12
const CHECKSUM_BYTES = 32
/** The size limit for the JSON part. */
const MAX_JSON_BYTES = 2 ** 20

/** Decoded images that support random access. */
export interface LoadedImages {
  labels: Int32Array[]
  scaling: Scaling
  digest: string
  splits: BasicSplit[]
  close?(): Promise<void>
}

interface Index {
  offsets: Float64Array[]
  labels: Int32Array[]
  scaling: Scaling
  digest: string
}

/** Stores images for reading from disk. The operating system's page cache then shares them among all processes. */
export async function storeImages(source: ImageSource, folder: string, signal?: AbortSignal): Promise<LoadedImages> {
  const { shape, splits, origin } = source
  const counts = splits.map(split => split.count)
  const total = counts.reduce((a, b) => a + b)
  const inPlace = splits.every(split => split.open !== undefined)
  const start = inPlace ? 0 : total * sampleSize(shape)
  const name = await origin()
  const { found, handle } = await openCached(
    path.join(folder, name),
    {
      size: start + total * ENTRY_BYTES + MAX_JSON_BYTES,
      content: () => content(source, inPlace),
      read: file => readIndex(file, start, counts)
    },
    signal
  )
  const files = inPlace ? [] : [handle, handle]
  const close = async () => void (await Promise.all([...new Set([handle, ...files])].map(file => file.close())))
  try {
    if (inPlace) for (const { open } of splits) files.push((await open!()).handle)
    if (inPlace && (await origin()) !== name) throw new MalformedError(`${splits[0].displayName}: changed while it was read; try again`)
  } catch (error) {
    await close()
    throw error
  }
  const { offsets, labels, scaling, digest } = found
  const loader = (split: number): SampleWriter => {
    const { displayName } = splits[split]!
    return (id, into) => {
      readFullySync(files[split]!, into, offsets[split]![id]!, displayName)
      return labels[split]![id]!
    }
  }
  return { labels, scaling, digest, splits: counts.map((count, split) => lazySplit(count, loader(split), shape, scaling)), close }
}

async function* content(source: ImageSource, inPlace: boolean): AsyncGenerator<Uint8Array> {
  const offsets = source.splits.map(({ count }) => new Float64Array(count))
  const scan = new ImageScan(source)
  let at = 0
  for await (const [split, { id, bytes, offset = at }] of scan.all()) {
    offsets[split]![id] = offset
    if (inPlace) continue
    at += bytes.length
    yield bytes
  }
  const { labels, scaling, digest } = scan
  const index = Buffer.concat([
    ...[...offsets, ...labels].map(array => new Uint8Array(array.buffer)),
    Buffer.from(JSON.stringify({ scaling, digest }))
  ])
  yield index
  yield await checksum(index)
}

/** @throws MalformedError if the file is truncated or damaged */
async function readIndex(file: SourceFile, start: number, counts: number[]): Promise<Index> {
  const [train, test] = counts as [number, number]
  const jsonStart = (train + test) * ENTRY_BYTES
  const end = file.size - start - CHECKSUM_BYTES
  if (end <= jsonStart || end > jsonStart + MAX_JSON_BYTES) throw new MalformedError(`${file.displayName}: is truncated`)
  const bytes = new Uint8Array(end + CHECKSUM_BYTES)
  await readFully(file, bytes, start)
  if (Buffer.compare(await checksum(bytes.subarray(0, end)), bytes.subarray(end)) !== 0)
    throw new MalformedError(`${file.displayName}: is damaged`)
  const { buffer } = bytes
  const labels = (train + test) * Float64Array.BYTES_PER_ELEMENT
  return {
    ...(JSON.parse(Buffer.from(buffer, jsonStart, end - jsonStart).toString()) as Pick<Index, 'scaling' | 'digest'>),
    offsets: [new Float64Array(buffer, 0, train), new Float64Array(buffer, train * Float64Array.BYTES_PER_ELEMENT, test)],
    labels: [new Int32Array(buffer, labels, train), new Int32Array(buffer, labels + train * Int32Array.BYTES_PER_ELEMENT, test)]
  }
}

/** Uses Web Crypto so that hashing runs off the main thread, because the index may cover millions of samples. */
async function checksum(bytes: Uint8Array<ArrayBuffer>): Promise<Uint8Array> {
  return new Uint8Array(await crypto.subtle.digest('SHA-256', bytes))
}

function readFullySync({ fd }: FileHandle, into: Uint8Array, position: number, displayName: string): void {
  for (let got = 0; got < into.length; ) {
    const read = readSync(fd, into, got, into.length - got, position + got)
    if (read === 0) throw new MalformedError(`${displayName}: became shorter while it was in use`)
    got += read
  }
}
