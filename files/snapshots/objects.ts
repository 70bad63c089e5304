/** Stores a large file as an object beside its archive. A hard link costs the script no time, and the node does the rest in the background. */
import { constants, existsSync } from 'node:fs'
import { chmod, copyFile, link, rename, rm, stat, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { MalformedError } from '../../common/index.ts'
import { flush } from '../../system/disk/index.ts'
import { cacheFileOf } from '../job-files.ts'
import { readArchiveIndex } from '../projects/archive.ts'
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
}

/** Makes a pending object from a script's file or from another object. Returns whether it is a hard link. */
export async function createObject(object: string, source: string, mayLink: boolean): Promise<boolean> {
  const pending = pendingPathOf(object)
  try {
    if (mayLink) {
      await withPresentPath(source, path => link(path, pending))
      // Without this file, the node hashes the object again.
      if (isObject(source)) await copyFile(cacheFileOf(source), cacheFileOf(object)).catch(() => {})
      return true
    }
  } catch {
    // The file system has no hard links, or the two folders are on different ones.
  }
  await withPresentPath(source, path => copyFile(path, pending, constants.COPYFILE_FICLONE))
  return false
}

/**
 * Makes the objects of a job's file durable, and gives them their names, without which its snapshot is incomplete.
 *
 * @param describe - hashes an object
 * @throws MalformedError if a program has written to a linked file meanwhile
 */
export async function commitObjects<T>(folder: string, name: string, describe: (object: string) => Promise<T>): Promise<T[]> {
  const described: T[] = []
  let entries: { path: string; object?: ObjectReference }[] | undefined
  for (const [index, object] of objectsOf(name).entries()) {
    const file = join(folder, object)
    if (!existsSync(pendingPathOf(file))) {
      described.push(await describe(object))
      continue
    }
    entries ??= (await readArchiveIndex(join(folder, name))).entries
    const entry = entries.find(entry => entry.object?.index === index)!
    await flush(pendingPathOf(file))
    await rename(pendingPathOf(file), file)
    await flush(dirname(file))
    described.push(await describe(object))
    const { size, mtimeMs } = await stat(file)
    if (size === entry.object!.bytes && mtimeMs === (entry.object!.linkedAt ?? mtimeMs)) continue
    await rm(file)
    throw new MalformedError(`${entry.path} has changed while it was saved`)
  }
  return described
}

/** Creates a file with the content of an object, as a clone if the file system has those. */
export async function copyObject({ entry, file }: Stored, copy: string): Promise<void> {
  await writeFile(copy, '', { mode: entry.executable ? 0o777 : 0o666 })
  const { mode } = await stat(copy)
  await withPresentPath(file, path => copyFile(path, copy, constants.COPYFILE_FICLONE))
  await chmod(copy, mode)
  if ((await stat(copy)).size === entry.bytes && quickDigestOf(copy, entry.bytes) === entry.digest) return
  throw new MalformedError(
    `native code or another program has overwritten the saved ${entry.path}; let it write a new file and rename that`
  )
}

/** Notices when something that the audit hook cannot see writes to a file that is also an object. */
export class LinkedObjects {
  #known = new Map<string, Awaited<ReturnType<typeof statusOf>>>()

  async watch(objects: readonly string[]): Promise<void> {
    const before = this.#known
    this.#known = new Map()
    for (const object of objects) this.#known.set(object, before.get(object) ?? (await statusOf(object)))
  }

  async damagedAmong(objects: readonly string[]): Promise<Set<string>> {
    const damaged = new Set<string>()
    for (const object of objects) {
      const [before, now] = [this.#known.get(object), await statusOf(object)]
      // The node may have replaced an object with a link to an equal one.
      if (now === undefined || (now.ino === before?.ino && (now.size !== before.size || now.mtimeMs !== before.mtimeMs)))
        damaged.add(object)
    }
    return damaged
  }
}

function statusOf(object: string) {
  return withPresentPath(object, path => stat(path)).catch(() => undefined)
}
