import { createHash, type Hash } from 'node:crypto'
import { open } from 'node:fs/promises'
import { allocatePiece, MAX_PIECE_BYTES, recyclePiece } from '../../../mesh/index.ts'
import { digestId } from '../../runtime/index.ts'

/** Identifies the bytes of a file by their number and their content id (CIDv1, raw, sha2-256). */
export interface Content {
  cid: string
  bytes: number
}

/** Returns exactly `length` bytes of some content. */
export type ReadRange = (offset: number, length: number) => Promise<Uint8Array>

export async function contentOf(path: string, signal?: AbortSignal): Promise<Content> {
  const { hash, bytes } = await hashFile(path, signal)
  return { cid: digestId(hash.digest()), bytes }
}

/** Returns the unfinished hash of a file, and its size. */
export async function hashFile(path: string, signal?: AbortSignal): Promise<{ hash: Hash; bytes: number }> {
  const hash = createHash('sha256')
  const file = await open(path)
  const buffer = allocatePiece(MAX_PIECE_BYTES)
  try {
    for (let bytes = 0; ; ) {
      signal?.throwIfAborted()
      const { bytesRead } = await file.read(buffer)
      if (bytesRead === 0) return { hash, bytes }
      hash.update(buffer.subarray(0, bytesRead))
      bytes += bytesRead
    }
  } finally {
    recyclePiece(buffer)
    await file.close()
  }
}
