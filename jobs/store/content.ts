import { createHash, type Hash } from 'node:crypto'
import { constants } from 'node:fs'
import { copyFile, open, stat } from 'node:fs/promises'
import pLimit from 'p-limit'
import { digestId, moduleUrl, startOf } from '../../actors/index.ts'
import { allocatePiece, MAX_PIECE_BYTES, recyclePiece } from '../../mesh/index.ts'
import { copyWithHoles, hasHoles } from '../../system/disk/index.ts'
import { ChildThread } from '../../system/ipc/index.ts'
import type { HashingThread } from './hashing-thread.ts'

/** Files of this size are hashed side by side in threads, where they do not take turns with the node's transfers. */
const MIN_THREAD_BYTES = 48 * 2 ** 20
const threads = pLimit(4)

/** Identifies the bytes of a file by their number and their content id (CIDv1, raw, sha2-256). */
export interface Content {
  cid: string
  bytes: number
}

/** Returns exactly `length` bytes of some content. */
export type ReadRange = (offset: number, length: number) => Promise<Uint8Array>

export async function contentOf(path: string, signal?: AbortSignal): Promise<Content> {
  if ((await stat(path)).size >= MIN_THREAD_BYTES) return await threads(hashInThread, path, signal)
  const { hash, bytes } = await hashFile(path, signal)
  return { cid: digestId(hash.digest()), bytes }
}

async function hashInThread(path: string, signal: AbortSignal | undefined): Promise<Content> {
  const { digest, bytes } = await withThread(thread => thread.call('hash', path, { signal }))
  return { cid: digestId(digest), bytes }
}

/**
 * Copies a file, as a clone if the file system has those. Returns its content id, if that was found on the way.
 *
 * @param awaited - with it, the copy gives way to other threads. If it aborts, the copy begins again without doing so.
 */
export async function copyAndHash(source: string, target: string, awaited?: AbortSignal): Promise<string | undefined> {
  const found = await stat(source)
  if (found.size < MIN_THREAD_BYTES || hasHoles(found)) return void (await copyWithHoles(source, target))
  try {
    return void (await copyFile(source, target, constants.COPYFILE_FICLONE_FORCE))
  } catch {
    // The file system has no clones.
  }
  const copy = (signal?: AbortSignal) =>
    withThread(thread => thread.call('copy', { source, target, givesWay: signal !== undefined }, { signal }))
  const copied =
    awaited === undefined || awaited.aborted
      ? await copy()
      : await copy(awaited).catch(error => (awaited.aborted ? copy() : Promise.reject(error)))
  if ('code' in copied) throw Object.assign(new Error(`${copied.code}: ${source} cannot be copied`), copied)
  return digestId(copied.digest)
}

async function withThread<T>(use: (thread: ChildThread<HashingThread>) => Promise<T>): Promise<T> {
  const thread = new ChildThread<HashingThread>(startOf(moduleUrl(import.meta.url, './hashing-thread')), { name: 'the hashing thread' })
  try {
    return await use(thread)
  } finally {
    await thread.stop()
  }
}

/** Returns the unfinished hash of a file, and its size. */
export async function hashFile(path: string, signal?: AbortSignal): Promise<{ hash: Hash; bytes: number }> {
  const hash = createHash('sha256')
  const file = await open(path)
  const buffer = allocatePiece(MAX_PIECE_BYTES)
  try {
    for (let bytes = 0; ;) {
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
