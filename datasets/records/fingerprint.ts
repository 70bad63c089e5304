import { createHash, type Hash } from 'node:crypto'
import { intervalAt, offsetsOf } from '../block-order.ts'
import type { FileEntry, Storage } from '../storage/types.ts'

/** Data of up to this size, in up to this many files, is hashed completely. */
const SMALL_BYTES = 16 * 2 ** 20
const SMALL_FILES = 256
/** Larger data is represented by this many evenly spaced ranges. */
const SAMPLED_RANGES = 64
const RANGE_BYTES = 4096
const CONCURRENT_READS = 16
const READ_BYTES = 2 ** 20

interface Range {
  file: FileEntry
  offset: number
  length: number
}

/**
 * Hashes the names, sizes and ETags of files and a sample of their bytes. The time does not depend on the files' sizes. A single file's
 * name is left out, so that a run can resume after the file has been renamed.
 */
export async function hashFiles(files: FileEntry[], storage: Storage, signal?: AbortSignal): Promise<string> {
  const hash = createHash('sha256')
  for (const { name, size, etag = '' } of files) hash.update(`${files.length > 1 ? name : ''}\0${size}\0${etag}\0`)
  const total = files.reduce((sum, file) => sum + file.size, 0)
  const isSmall = total === 0 || (total <= SMALL_BYTES && files.length <= SMALL_FILES)
  await hashRanges(hash, isSmall ? wholeRanges(files) : sampledRanges(files, SAMPLED_RANGES), storage, signal)
  return hash.digest('hex')
}

export function wholeRanges(files: FileEntry[]): Range[] {
  return files.flatMap(file =>
    Array.from({ length: Math.ceil(file.size / READ_BYTES) }, (_, i) => ({
      file,
      offset: i * READ_BYTES,
      length: Math.min(READ_BYTES, file.size - i * READ_BYTES)
    }))
  )
}

/** Returns `count` short ranges that are spread evenly over files which are not all empty. */
export function sampledRanges(files: FileEntry[], count: number): Range[] {
  const offsets = offsetsOf(files.map(file => file.size))
  return Array.from({ length: count }, (_, i) => {
    const position = Math.floor((i * (offsets.at(-1)! - 1)) / (count - 1))
    const index = intervalAt(offsets, position)
    const file = files[index]!
    const length = Math.min(RANGE_BYTES, file.size)
    return { file, offset: Math.min(position - offsets[index]!, file.size - length), length }
  })
}

/** Adds the bytes of the ranges to a hash, holding only a few of them in memory. */
export async function hashRanges(hash: Hash, ranges: Range[], storage: Storage, signal?: AbortSignal): Promise<void> {
  for (let start = 0; start < ranges.length; start += CONCURRENT_READS) {
    const reads = ranges
      .slice(start, start + CONCURRENT_READS)
      .map(({ file, offset, length }) => storage.read(file, offset, length, { signal }))
    for (const bytes of await Promise.all(reads)) hash.update(bytes)
  }
}
