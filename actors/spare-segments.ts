// Reuses the memory of arrays that have been sent. The first write to new memory takes several times as long as a copy.
import { MAX_CACHED_BYTES } from './reply-limits.ts'

const MAX_SPARE_BYTES = 2 ** 30
const SPARE_TIMEOUT_MS = 5000

const spare = new Map<ArrayBufferLike, NodeJS.Timeout>()
let spareBytes = 0

/** Returns a segment with arbitrary content, all of which the caller must overwrite. */
export function allocateSegment(bytes: number): Uint8Array {
  const buffer = bytes > MAX_CACHED_BYTES ? [...spare.keys()].find(({ byteLength }) => byteLength === bytes) : undefined
  if (buffer === undefined) return new Uint8Array(bytes)
  remove(buffer)
  return new Uint8Array(buffer)
}

/** Takes back segments that nothing reads any more, and that no user's code has seen. */
export function recycleSegments(segments: readonly Uint8Array[]): void {
  for (const { buffer, length } of segments) {
    if (length <= MAX_CACHED_BYTES || length !== buffer.byteLength || spare.has(buffer) || spareBytes + length > MAX_SPARE_BYTES) continue
    spareBytes += length
    spare.set(buffer, setTimeout(remove, SPARE_TIMEOUT_MS, buffer).unref())
  }
}

function remove(buffer: ArrayBufferLike): void {
  clearTimeout(spare.get(buffer))
  spare.delete(buffer)
  spareBytes -= buffer.byteLength
}
