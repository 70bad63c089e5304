import { createReadStream } from 'node:fs'
import { readFile, stat, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { digestId } from '../../actors/index.ts'
import { InvalidParametersError, MAX_BULK_CHUNK } from '../../common/index.ts'
import { cacheFileOf } from '../../files/job-files.ts'
import type { Block } from '../records.ts'
import { contentOf } from '../store/content.ts'
import { TENSOR_PIECE } from '../tensor-names.ts'

/** Returns the path of a file in a job's folder. @throws InvalidParametersError if the name is invalid or leads out of the folder */
export function pathOf(folder: string, name: string): string {
  if (!/^[\w.-]+(\/[\w.-]+)*$/.test(name) || name.split('/').some(part => part === '..' || part === '.')) {
    throw new InvalidParametersError(`${JSON.stringify(name.slice(0, 80))} is not a valid name for a job's file`)
  }
  return join(folder, name)
}

/** The content id of a file of at least this size is cached in a hidden file next to it. */
const MIN_CACHED_BYTES = 2 ** 20

export { cacheFileOf }

/** Returns the size and content id (CIDv1, raw, sha2-256) of a job's file. A large file is hashed again only if it has changed. */
export async function describe(folder: string, name: string): Promise<Block> {
  const path = pathOf(folder, name)
  const { size, mtimeMs } = await stat(path)
  const cacheFile = cacheFileOf(path)
  const [bytes, time, known, end] = size < MIN_CACHED_BYTES ? [] : (await readFile(cacheFile, 'utf8').catch(() => '')).split(' ')
  if (known !== undefined && end === '.' && bytes === String(size) && time === String(mtimeMs)) return { name, cid: known, bytes: size }
  const block = { name, ...(await contentOf(path)) }
  await cacheId(folder, block, mtimeMs)
  return block
}

/** Returns the size and content id of a piece that a worker of this node has just written and hashed, or undefined for another file. */
export async function describePiece(folder: string, name: string): Promise<Block | undefined> {
  const hash = TENSOR_PIECE.exec(name)?.[2]
  if (hash === undefined) return undefined
  return { name, cid: digestId(Buffer.from(hash, 'hex')), bytes: (await stat(pathOf(folder, name))).size }
}

/** Saves the content id of a large file for {@link describe}. @param modifiedMs - its time when it was hashed; by default, its present one */
export async function cacheId(folder: string, { name, cid, bytes }: Block, modifiedMs?: number): Promise<void> {
  if (bytes < MIN_CACHED_BYTES) return
  const path = pathOf(folder, name)
  const mtimeMs = modifiedMs ?? (await stat(path)).mtimeMs
  // If the cache cannot be written, the file is simply hashed again next time.
  await writeFile(cacheFileOf(path), `${bytes} ${mtimeMs} ${cid} .`).catch(() => {})
}

/** Returns the folder of the files that are being fetched for a job. */
export function partialFolderOf(folder: string): string {
  return join(folder, '.partial')
}

/** Yields the content of a file in chunks that fit into a frame. */
export async function* chunks(path: string, start = 0): AsyncGenerator<Uint8Array> {
  for await (const chunk of createReadStream(path, { start, highWaterMark: MAX_BULK_CHUNK })) yield chunk as Uint8Array
}
