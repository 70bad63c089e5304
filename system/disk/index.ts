/**
 * @packageDocumentation
 *
 * Atomic writes and disk usage. A file or a folder is made under a temporary name and then renamed, so that no reader sees it incomplete.
 *
 * @example
 * await writeAtomically(join(folder, 'manifest.json'), JSON.stringify(manifest))
 */
import { randomBytes } from 'node:crypto'
import { closeSync, constants, existsSync, fsyncSync, openSync, renameSync, rmSync, writeFileSync } from 'node:fs'
import { copyFile, type FileHandle, link, mkdir, open, realpath, rename, rm, stat, writeFile } from 'node:fs/promises'
import { dirname } from 'node:path'

export { type Extent, readExtents } from './extents.ts'
export { hashNoteOf, readHashNote, writeHashNote } from './hash-notes.ts'
export { copyWithHoles, hasHoles, isAllZeros, writeWithHoles } from './holes.ts'
export { linkIfAlike } from './links.ts'
export { untilThereIsRoom } from './room.ts'
export { diskUsage, freeBytesOf, isDiskFull, spaceOf, temporaryFolderOf } from './usage.ts'
export { WriteHash } from './write-hash.ts'

export interface WriteOptions {
  mode?: number
  /** What is on disk when the call returns: nothing for certain, the file's content, or also its entry in the folder. @default 'content' */
  flush?: 'nothing' | 'content' | 'entry'
}

export interface StreamedWriteOptions extends WriteOptions {
  /** Is awaited when the temporary file has all of its content, before it is flushed. */
  onWritten?: ((temporary: string) => Promise<void> | void) | undefined
}

const FLUSH_PIECE_BYTES = 2 ** 24

type Part = string | Uint8Array

/** Whether a name is that of a file which is being written, or was when its process died. Stored run folders may contain `.tmp` files. */
export function isTemporary(name: string): boolean {
  return /\.(part|tmp)$/.test(name)
}

/**
 * Lets `create` make a file or a folder, and renames it to `path`. Nothing is left behind if either step fails.
 *
 * @param temporary - an unused path on the same file system
 */
export async function createAtomically(path: string, create: (temporary: string) => Promise<void>, temporary = temporaryFor(path)) {
  try {
    await create(temporary)
    await rename(temporary, path)
  } catch (error) {
    // The first error is the one to report.
    await rm(temporary, { recursive: true, force: true }).catch(() => {})
    throw error
  }
}

/** Creates or replaces a file. The parts of an iterable are concatenated, and its error leaves the file as it was. */
export async function writeAtomically(
  path: string,
  content: Part | Iterable<Part> | AsyncIterable<Part>,
  options: StreamedWriteOptions = {}
) {
  await createAtomically(path, async temporary => {
    const file = await open(temporary, 'w+', options.mode)
    try {
      await writeFile(file, content)
      await options.onWritten?.(temporary)
      if (options.flush !== 'nothing') await flushInPieces(file)
    } finally {
      await file.close()
    }
  })
  if (options.flush === 'entry') await flush(dirname(path))
}

export function writeAtomicallySync(path: string, parts: Iterable<Part>, options: WriteOptions = {}): void {
  const temporary = temporaryFor(path)
  try {
    withFile(temporary, 'w', options.mode, file => {
      for (const part of parts) writeFileSync(file, part)
      if (options.flush !== 'nothing') fsyncSync(file)
    })
    renameSync(temporary, path)
  } catch (error) {
    if (existsSync(temporary)) rmSync(temporary)
    throw error
  }
  if (options.flush === 'entry') withFile(dirname(path), 'r', undefined, fsyncSync)
}

/** Creates a private folder with the files that `fill` writes. If another call creates the folder first, that one's files stay. */
export async function createFolderAtomically(path: string, fill: (folder: string) => Promise<void>): Promise<void> {
  try {
    await createAtomically(path, async folder => {
      await mkdir(folder, { recursive: true, mode: 0o700 })
      await fill(folder)
    })
  } catch (error) {
    if (!existsSync(path)) throw error
  }
}

/** Copies a file. One of at least `minLinkedBytes` becomes a hard link if possible, so use this only for files that nobody rewrites in place. */
export async function linkOrCopy(source: string, target: string, minLinkedBytes = 2 ** 28): Promise<void> {
  const copy = () => copyFile(source, target, constants.COPYFILE_FICLONE)
  // A link fails across file systems, and on those that have none.
  await ((await stat(source)).size < minLinkedBytes ? copy() : link(await realpath(source), target).catch(copy))
}

/** Copies a file, and waits until the copy is on disk. On a file system with clones, both share their space until one is changed. */
export async function copyDurably(source: string, target: string): Promise<void> {
  await copyFile(source, target, constants.COPYFILE_FICLONE)
  await flush(target)
}

/** Waits until a file's content, or a folder's entries, are on disk. */
export async function flush(path: string): Promise<void> {
  // A folder or a read-only file cannot be opened for writing, and is flushed at once.
  const file = await open(path, 'r+').catch(() => open(path))
  await flushInPieces(file).finally(() => file.close())
}

/** A node's event loop waits for each write to its database, which would queue behind the whole of a checkpoint on the same disk. */
async function flushInPieces(file: FileHandle): Promise<void> {
  const { size } = await file.stat()
  for (let offset = 0; offset + FLUSH_PIECE_BYTES < size; offset += FLUSH_PIECE_BYTES) {
    // Most commands write only small files, and need not load the addon.
    const { flushRange } = await import('../../native/index.ts')
    await flushRange(file.fd, offset, FLUSH_PIECE_BYTES)
  }
  await file.sync()
}

function temporaryFor(path: string): string {
  return `${path}.${randomBytes(4).toString('hex')}.part`
}

function withFile(path: string, flags: string, mode: number | undefined, use: (file: number) => void): void {
  const file = openSync(path, flags, mode)
  try {
    use(file)
  } finally {
    closeSync(file)
  }
}
