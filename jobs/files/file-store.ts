import { createReadStream } from 'node:fs'
import { stat } from 'node:fs/promises'
import { join } from 'node:path'
import { digestId } from '../../actors/index.ts'
import { InvalidParametersError, MAX_BULK_CHUNK, MalformedError } from '../../common/index.ts'
import { isObject } from '../../files/snapshots/names.ts'
import { readHashNote, writeHashNote } from '../../system/disk/index.ts'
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

/** Whether a run folder or a project may have a hard link to the job's file with this name or path. No worker rewrites such a file in place. */
export function mayBeLinked(file: string): boolean {
  // A model's piece may be another name of the last checkpoint.
  return isObject(file) || /(^|\/)(checkpoints\/[\d-]+\/(state|part-\d+-of-\d+)\.safetensors|tensors\/[\da-f]{64})$/.test(file)
}

/**
 * Returns the size and content id (CIDv1, raw, sha2-256) of a job's file. A large file is hashed again only if it has changed.
 *
 * @throws MalformedError if somebody has edited the file through a hard link
 */
export async function describe(folder: string, name: string): Promise<Block> {
  const path = pathOf(folder, name)
  const found = await stat(path)
  const note = await readHashNote(path, found)
  if (note?.isCurrent) return { name, cid: note.cid, bytes: found.size }
  const block = { name, ...(await contentOf(path)) }
  if (note?.isSameFile && note.cid !== block.cid && mayBeLinked(name)) throw new MalformedError(`${name} has been edited through a link`)
  await writeHashNote(path, block.cid, found)
  return block
}

/** Returns the size and content id of a piece that a worker of this node has just written and hashed, or undefined for another file. */
export async function describePiece(folder: string, name: string): Promise<Block | undefined> {
  const hash = TENSOR_PIECE.exec(name)?.[2]
  if (hash === undefined) return undefined
  return { name, cid: digestId(Buffer.from(hash, 'hex')), bytes: (await stat(pathOf(folder, name))).size }
}

/** Returns the folder of the files that are being fetched for a job. */
export function partialFolderOf(folder: string): string {
  return join(folder, '.partial')
}

/** Yields the content of a file in chunks that fit into a frame. */
export async function* chunks(path: string, start = 0): AsyncGenerator<Uint8Array> {
  for await (const chunk of createReadStream(path, { start, highWaterMark: MAX_BULK_CHUNK })) yield chunk as Uint8Array
}
