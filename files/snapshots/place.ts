/** Puts the files of a snapshot into a folder that a script or a user may be working in. */
import { createReadStream, createWriteStream, existsSync, realpathSync, renameSync, writeFileSync } from 'node:fs'
import { mkdir, open, readFile, rename, rm, stat, symlink, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { buffer } from 'node:stream/consumers'
import { pipeline } from 'node:stream/promises'
import { InvalidParametersError } from '../../common/index.ts'
import { writeWithHoles } from '../../system/disk/index.ts'
import { creationModeOf, type HardLinks, setMode, setTime } from '../projects/attributes.ts'
import { entryOf } from '../projects/listing.ts'
import { endTurnIfDue, SMALL_FILE_BYTES } from '../projects/turns.ts'
import { isObject } from './names.ts'
import { copyObject } from './objects.ts'
import type { SharedObjects } from './shared-objects.ts'
import { isSmall, readForCopy, readSmall, type Stored } from './stored.ts'

/** A file of this size is worth sharing between the trainers of a node, and deleting from their folders after the job. */
export const LARGE_FILE_BYTES = 2 ** 20
const BLOCK_BYTES = 4096
const MAX_INSERTED_BYTES = 2 ** 26

/** Decides whether a write may pass through a link that leads out of the folder. */
type MayFollow = (link: string) => Promise<boolean>

export interface PlaceOptions {
  copy?: ((temporary: string) => Promise<void>) | undefined
  makeRoom?(temporary: string): Promise<void>
  mayFollow?: MayFollow | undefined
  links?: HardLinks
  /** With it, the file becomes a hard link to its object if it can. */
  objects?: SharedObjects | undefined
}

/**
 * Creates or replaces `path` in `root`, so that no reader sees a part of it.
 *
 * @param options.copy - makes the file at a temporary path, in place of reading it from `stored`
 * @param options.makeRoom - is called when the new file is complete, and throws to discard it
 * @throws InvalidParametersError if a link on the way leads out of `root`
 */
export async function placeFile(
  root: string,
  path: string,
  stored: Stored,
  { copy, makeRoom, mayFollow, links, objects }: PlaceOptions = {}
): Promise<void> {
  const { type, target = '', modified } = stored.entry
  const parts = path.split('/')
  await endTurnIfDue()
  const parent = await makeFolders(root, type === 'folder' ? parts : parts.slice(0, -1), mayFollow)
  if (type === 'folder') return await setMode(join(root, path), stored.entry)
  // The file's own name may be too long for a suffix.
  const [file, temporary] = [join(parent, parts.at(-1)!), join(parent, `.gradmesh-${crypto.randomUUID()}.part`)]
  try {
    if (type === 'link') await symlink(target, temporary)
    else {
      const isLinked = (await links?.link(stored.entry, temporary)) || (await objects?.link(stored, temporary))
      if (!isLinked) await (copy?.(temporary) ?? copyStored(stored, temporary))
    }
    await setMode(temporary, stored.entry)
    await setTime(temporary, modified)
    await makeRoom?.(temporary)
    // Replacing a large file takes a while, because that frees its blocks.
    if ((entryOf(file)?.bytes ?? 0) > SMALL_FILE_BYTES) await rename(temporary, file)
    else renameSync(temporary, file)
  } catch (error) {
    // The first error is the one to report.
    await rm(temporary, { force: true }).catch(() => {})
    throw error
  }
  // A rename does nothing if both names are links to one file.
  if ((stored.entry.inode !== undefined || objects !== undefined) && existsSync(temporary)) await rm(temporary, { force: true })
  links?.add(stored.entry, file)
}

export async function copyStored(stored: Stored, file: string): Promise<void> {
  const options = { mode: creationModeOf(stored.entry) }
  if (isObject(stored.file)) await copyObject(stored, file)
  else if (stored.entry.isSparse) await writeWithHoles(file, readForCopy(stored), options)
  else if (isSmall(stored)) writeFileSync(file, readSmall(stored), options)
  else await writeFile(file, readForCopy(stored), options)
}

/**
 * Writes a version from `start` to `position` in a file, without replacing that, so that a script which has it open goes on with it.
 * It writes only the parts that differ, so the holes of a sparse file stay.
 */
export async function overwriteFile(file: string, stored: Stored, { position, start }: { position: number; start: number }): Promise<void> {
  const { modified, mode, isSparse } = stored.entry
  // The earlier version may be read-only.
  if (mode !== undefined) await setMode(file, { type: 'file', mode: creationModeOf(stored.entry) })
  const handle = await open(file, 'r+')
  try {
    for await (const chunk of readForCopy(stored, start)) {
      const { buffer, bytesRead } = await handle.read(Buffer.alloc(chunk.length), 0, chunk.length, position)
      for (let done = 0; done < chunk.length;) {
        const part = chunk.subarray(done, isSparse ? done + BLOCK_BYTES : chunk.length)
        const isThere = (isSparse || bytesRead === chunk.length) && buffer.subarray(done, done + part.length).equals(part)
        done += isThere ? part.length : (await handle.write(part, 0, part.length, position + done)).bytesWritten
      }
      position += chunk.length
    }
    await handle.truncate(position)
  } finally {
    await handle.close()
  }
  await setMode(file, stored.entry)
  await setTime(file, modified)
}

/**
 * Inserts a version's bytes from `start` on at `position` in a file to which a script may be appending. They are appended first, which
 * reserves their room. Only what lies before their end is then moved, so no write of the script is lost.
 */
export async function insertIntoFile(
  file: string,
  stored: Stored,
  { position, start }: { position: number; start: number }
): Promise<void> {
  const { bytes, modified } = stored.entry
  for (let from = start; from < bytes; from += MAX_INSERTED_BYTES) {
    const added = await buffer(readForCopy(stored, from, Math.min(bytes, from + MAX_INSERTED_BYTES)))
    const at = position + from - start
    const end = await appendAtOnce(file, added)
    if (end - added.length === at) continue
    const own = await buffer(createReadStream(file, { start: at, end: end - added.length - 1 }))
    await pipeline([added, own], createWriteStream(file, { flags: 'r+', start: at }))
  }
  if ((await stat(file)).size === position + bytes - start) await setTime(file, modified)
}

/** Returns where the bytes end in the file. Node.js cannot ask a descriptor for its position, but Linux shows it. */
async function appendAtOnce(file: string, bytes: Buffer): Promise<number> {
  const handle = await open(file, 'a')
  try {
    const { bytesWritten } = await handle.write(bytes)
    if (bytesWritten < bytes.length) throw Object.assign(new Error(`${file} has no room for the lines of other ranks`), { code: 'ENOSPC' })
    return Number(/^pos:\s*(\d+)/.exec(await readFile(`/proc/self/fdinfo/${handle.fd}`, 'utf8'))![1])
  } finally {
    await handle.close()
  }
}

/** Returns the real path of the innermost folder. @throws InvalidParametersError if a link on the way leads out of `root` */
export async function makeFolders(root: string, parts: readonly string[], mayFollow?: MayFollow): Promise<string> {
  if (!existsSync(root)) await mkdir(root, { recursive: true })
  let top = realpathSync.native(root)
  let folder = top
  for (const part of parts) {
    const link = join(folder, part)
    if (!existsSync(link))
      await mkdir(link).catch((error: NodeJS.ErrnoException) => {
        if (error.code !== 'EEXIST') throw error
      })
    folder = realpathSync.native(link)
    if (join(folder, '/').startsWith(join(top, '/'))) continue
    if (!(await mayFollow?.(link))) throw new InvalidParametersError(`the link ${part} leads out of ${root}`)
    top = folder
  }
  return folder
}
