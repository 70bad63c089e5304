/**
 * Stores a large file as an object beside its archive. The object begins as a hard link, which costs the script no time. In the background,
 * the node replaces the link with a copy or a clone, flushes that and hashes it. These cases differ:
 *
 * - If the script writes to the file before the copy is done, or starts a program whose command names it, the audit hook makes the copy.
 * - If native code overwrites the file meanwhile, or the disk has no room, the job drops the snapshot. The next one saves the file again.
 * - The trainer copies it at once if the script has the file open, the hook has not seen it being written, or it is outside the project.
 * - The object stays a link if a script of `mesh train` has ended or been stopped, or if one of `mesh run` has succeeded.
 * - It also stays one if a script of `mesh run` has failed or been stopped, and the disk has no room. After a restart, native code that
 *   overwrites the file in place then damages the snapshot too.
 */
import { constants, existsSync } from 'node:fs'
import { chmod, copyFile, link, rename, rm, stat, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { MalformedError } from '../../common/index.ts'
import { copyWithHoles, flush, freeBytesOf, hasHoles, hashNoteOf, readHashNote, writeHashNote } from '../../system/disk/index.ts'
import { readArchiveIndex } from '../projects/archive.ts'
import { creationModeOf, setMode, setTime } from '../projects/attributes.ts'
import type { Entry } from '../projects/entry.ts'
import { quickDigestOf } from '../projects/status.ts'
import { isObject, objectsOf } from './names.ts'
import { pendingPathOf, type Stored, withPresentPath } from './stored.ts'

/** A smaller file is copied into the archive. */
export const MIN_OBJECT_BYTES = 2 ** 23
/** A node can offer only a few hundred files of a job, so a snapshot's further large files are in its archives. */
export const MAX_OBJECTS = 96

/** An archive's reference to an object. */
export interface ObjectReference {
  index: number
  bytes: number
  /** It is set for a hard link to the script's file: the time that it has until somebody writes to that. */
  linkedAt?: number
  /** It is set for a hard link to the script's file that the node does not replace. */
  isLasting?: true
}

type ObjectEntry = Entry & { object: ObjectReference }

/** Returns the entries of an archive that have an object, in the order of those objects. */
export async function entriesOfObjects(archive: string): Promise<ObjectEntry[]> {
  const entries: (Entry & { object?: ObjectReference })[] = (await readArchiveIndex(archive)).entries
  return entries.filter((entry): entry is ObjectEntry => entry.object !== undefined).sort((a, b) => a.object.index - b.object.index)
}

/** Gives an object the time and the mode of its file, so that a link can stand for that. One that has another name stays as it is. */
export async function setObjectAttributes(object: string, { modified, mode }: Entry): Promise<void> {
  if ((await stat(object)).nlink > 1) return
  await setTime(object, modified)
  if (mode !== undefined) await setMode(object, { type: 'file', mode: mode | 0o400 })
}

/** Makes a pending object from a script's file or from another object. Returns whether it may be a hard link to the script's file. */
export async function createObject(object: string, { entry, file: source }: Stored, mayLink: boolean): Promise<boolean> {
  const pending = pendingPathOf(object)
  try {
    if (mayLink) {
      const linked = await withPresentPath(source, path => link(path, pending).then(() => path))
      if (!isObject(source)) return true
      // Without this file, the node hashes the object again.
      await copyFile(hashNoteOf(source), hashNoteOf(object)).catch(() => {})
      return linked !== source && (await stat(pending)).mtimeMs === entry.modified
    }
  } catch {
    // The file system has no hard links, or the two folders are on different ones.
  }
  await withPresentPath(source, path => copyIfItFits(path, pending, entry.path))
  return false
}

/** Copies a file. It returns the content id if it has hashed the file on the way. */
type Copy = (source: string, target: string) => Promise<string | undefined>

const plainCopy: Copy = async (source, target) => void (await copyWithHoles(source, target))

/** A copy that does not fit would fill the disk for a moment, in which the script's own writes fail. A clone needs no room. */
async function copyIfItFits(source: string, copy: string, name: string, write: Copy = plainCopy): Promise<string | undefined> {
  const [found, freeBytes] = [await stat(source), await freeBytesOf(dirname(copy))]
  if (freeBytes === undefined || freeBytes > (hasHoles(found) ? 512 * found.blocks : found.size)) return await write(source, copy)
  await copyFile(source, copy, constants.COPYFILE_FICLONE_FORCE).catch(() => {
    throw Object.assign(new Error(`the disk has no room for a copy of ${name}`), { code: 'ENOSPC' })
  })
  return undefined
}

/**
 * Makes the objects of a job's file durable and independent of the script's files. It then gives them their names, without which their
 * snapshot is incomplete.
 *
 * @param describe - hashes an object
 * @throws MalformedError if a program has written to a linked file meanwhile
 */
export async function commitObjects<T>(folder: string, name: string, describe: (object: string) => Promise<T>, copy?: Copy): Promise<T[]> {
  const files = objectsOf(name).map(object => join(folder, object))
  const isPending = (file: string): boolean => existsSync(pendingPathOf(file))
  const entries = files.some(isPending) ? await entriesOfObjects(join(folder, name)) : []
  const linked = entries.filter(({ object }) => object.linkedAt !== undefined && isPending(files[object.index]!))
  const hashed = new Map<number, Hashed | undefined>()
  try {
    for (const { path, object } of linked) hashed.set(object.index, await detach(pendingPathOf(files[object.index]!), object, path, copy))
  } catch (error) {
    // This gives up the snapshot. The next one saves these files again.
    for (const { object } of linked) await rm(pendingPathOf(files[object.index]!), { force: true })
    throw error
  }
  const described: T[] = []
  for (const [index, object] of objectsOf(name).entries()) {
    const file = join(folder, object)
    if (isPending(file)) {
      await setObjectAttributes(pendingPathOf(file), entries[index]!)
      await flush(pendingPathOf(file))
      await rename(pendingPathOf(file), file)
      await flush(dirname(file))
      const { cid, ino } = hashed.get(index) ?? {}
      if (cid !== undefined && ino === (await stat(file)).ino) await writeHashNote(file, cid)
    }
    if (!existsSync(file)) throw new MalformedError('the snapshot was dropped, because one of its large files could not be copied')
    described.push(await describe(object))
  }
  return described
}

/** The content id of a copy, and its inode. */
type Hashed = { cid: string | undefined; ino: number }

/** Replaces a hard link with a copy. If the script writes to its file before that is done, the audit hook does the same first. */
async function detach(pending: string, { bytes, linkedAt }: ObjectReference, path: string, write?: Copy): Promise<Hashed | undefined> {
  const copy = pendingPathOf(pending)
  try {
    const before = await stat(pending)
    const cid = await copyIfItFits(pending, copy, path, write)
    const { ino, size, mtimeMs } = await stat(pending)
    if (size !== bytes || mtimeMs !== linkedAt) throw new MalformedError(`${path} has changed while it was saved`)
    if (ino !== before.ino) return undefined
    const hashed = { cid, ino: (await stat(copy)).ino }
    await rename(copy, pending)
    return hashed
  } finally {
    await rm(copy, { force: true })
  }
}

/** Creates a file with the content of an object, as a clone if the file system has those. */
export async function copyObject({ entry, file }: Stored, copy: string): Promise<void> {
  await writeFile(copy, '', { mode: creationModeOf(entry) })
  const { mode } = await stat(copy)
  await withPresentPath(file, path => copyWithHoles(path, copy, entry.isSparse ?? false))
  await chmod(copy, mode)
  if ((await stat(copy)).size === entry.bytes && quickDigestOf(copy, entry.bytes) === entry.digest) return
  throw new MalformedError(
    `native code or another program has overwritten the saved ${entry.path}; let it write a new file and rename that`
  )
}

/** Returns those objects that the node or the audit hook has given up, or that the user may have edited through a link. */
export async function missingAmong(objects: readonly string[]): Promise<Set<string>> {
  const missing = new Set<string>()
  for (const object of objects) {
    const found = await withPresentPath(object, path => stat(path)).catch(() => undefined)
    const note = found && (await readHashNote(object, found))
    if (found === undefined || (note?.isSameFile && !note.isCurrent)) missing.add(object)
  }
  return missing
}
