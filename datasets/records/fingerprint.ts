import { createHash } from 'node:crypto'
import pLimit from 'p-limit'
import { intervalAt, offsetsOf } from '../block-order.ts'
import type { FileEntry, Storage } from '../storage/types.ts'

/** Data of up to this size, in up to this many files, is hashed completely. */
const SMALL_BYTES = 16 * 2 ** 20
const SMALL_FILES = 256
/** Larger data is represented by this many evenly spaced ranges. */
const SAMPLED_RANGES = 64
const RANGE_BYTES = 4096
const CONCURRENT_READS = 16

/**
 * Hashes the names, sizes and ETags of files and a sample of their bytes. The time does not depend on the files' sizes. A single file's
 * name is left out, so that a run can resume after the file has been renamed.
 */
export async function hashFiles(files: FileEntry[], storage: Storage, signal?: AbortSignal): Promise<string> {
  const hash = createHash('sha256')
  for (const { name, size, etag = '' } of files) hash.update(`${files.length > 1 ? name : ''}\0${size}\0${etag}\0`)
  const offsets = offsetsOf(files.map(file => file.size))
  const total = offsets.at(-1)!
  const ranges =
    total === 0 || (total <= SMALL_BYTES && files.length <= SMALL_FILES)
      ? files.map(file => ({ file, offset: 0, length: file.size }))
      : Array.from({ length: SAMPLED_RANGES }, (_, i) => {
          const position = Math.floor((i * (total - 1)) / (SAMPLED_RANGES - 1))
          const index = intervalAt(offsets, position)
          const file = files[index]!
          const length = Math.min(RANGE_BYTES, file.size)
          return { file, offset: Math.min(position - offsets[index]!, file.size - length), length }
        })
  const read = ({ file, offset, length }: (typeof ranges)[number]) => storage.read(file, offset, length, { signal })
  for (const bytes of await pLimit(CONCURRENT_READS).map(ranges, read)) hash.update(bytes)
  return hash.digest('hex')
}
