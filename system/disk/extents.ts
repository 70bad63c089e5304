import { type FileHandle, open } from 'node:fs/promises'

/** A range of bytes in a file. */
export interface Extent {
  path: string
  offset: number
  bytes: number
}

/**
 * Yields the bytes of some extents. It opens all files first, so they may be deleted meanwhile.
 *
 * @param chunks - the largest size of a chunk, or a buffer that each chunk overwrites
 */
export async function* readExtents(extents: readonly Extent[], chunks: number | Uint8Array): AsyncGenerator<Uint8Array> {
  const files = new Map<string, FileHandle>()
  try {
    for (const { path } of extents) if (!files.has(path)) files.set(path, await open(path))
    for (const { path, offset, bytes } of extents) {
      for (let done = 0; done < bytes;) {
        const chunk = typeof chunks === 'number' ? Buffer.allocUnsafe(Math.min(chunks, bytes - done)) : chunks.subarray(0, bytes - done)
        const { bytesRead } = await files.get(path)!.read(chunk, 0, chunk.length, offset + done)
        if (bytesRead === 0) throw new Error(`${path} ends after ${offset + done} bytes, but should have ${offset + bytes}`)
        done += bytesRead
        yield chunk.subarray(0, bytesRead)
      }
    }
  } finally {
    await Promise.all(Array.from(files.values(), file => file.close()))
  }
}
