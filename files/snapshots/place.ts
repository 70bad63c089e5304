/** Puts the files of a snapshot into a folder that a script or a user may be working in. */
import { createWriteStream } from 'node:fs'
import { link, lutimes, mkdir, readFile, realpath, rm, symlink, truncate, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { buffer } from 'node:stream/consumers'
import { pipeline } from 'node:stream/promises'
import { InvalidParametersError } from '../../common/index.ts'
import { createAtomically } from '../../disk/index.ts'
import { isSameVersion, placesOf } from '../projects/index.ts'
import { entryOf } from '../working/written-files.ts'
import { withFreshCache } from './databases.ts'
import { readForCopy, readStored, type Stored } from './snapshot.ts'

/** A file of this size is worth sharing between the trainers of a node, and deleting from their folders after the job. */
export const LARGE_FILE_BYTES = 2 ** 20
/** A larger log is replaced instead of being extended. */
const MAX_EXTENDED_BYTES = 2 ** 26

/** Decides whether a write may pass through a link that leads out of the folder. */
type MayFollow = (link: string) => Promise<boolean>

export interface PlaceOptions {
  copy?: ((temporary: string) => Promise<void>) | undefined
  makeRoom?(): Promise<void>
  mayFollow?: MayFollow | undefined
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
  { copy, makeRoom, mayFollow }: PlaceOptions = {}
): Promise<void> {
  const { type, executable, target = '', modified } = stored.entry
  const parts = path.split('/')
  const parent = await makeFolders(root, type === 'folder' ? parts : parts.slice(0, -1), mayFollow)
  if (type === 'folder') return
  const create = async (temporary: string): Promise<void> => {
    if (type === 'link') await symlink(target, temporary)
    else await (copy?.(temporary) ?? writeFile(temporary, readForCopy(stored), { mode: executable ? 0o777 : 0o666 }))
    await lutimes(temporary, modified / 1000, modified / 1000)
    await makeRoom?.()
  }
  // The file's own name may be too long for a suffix.
  await createAtomically(join(parent, parts.at(-1)!), create, join(parent, `.gradmesh-${crypto.randomUUID()}.part`))
}

/**
 * Adds the rest of a version to a file that holds its beginning, and returns false for any other file. A script that has a log open for
 * appending would otherwise write to a file that has been replaced.
 */
export async function extendFile(file: string, bytes: number, stored: Stored): Promise<boolean> {
  const { entry } = stored
  if (entry.type !== 'file' || bytes >= entry.bytes || entry.bytes > MAX_EXTENDED_BYTES) return false
  const content = await buffer(readStored(stored))
  if (!(await readFile(file)).equals(content.subarray(0, bytes))) return false
  await pipeline([content.subarray(bytes)], createWriteStream(file, { flags: 'r+', start: bytes }))
  await lutimes(file, entry.modified / 1000, entry.modified / 1000)
  return true
}

/** Writes what a job has appended to a file after the file's first `bytes`. Those differ between nodes if the file has not travelled. */
export async function replaceEnd(file: string, bytes: number, stored: Stored): Promise<void> {
  const { bytes: size, modified, appended: { at = 0 } = {} } = stored.entry
  await pipeline(readStored(stored, at), createWriteStream(file, { flags: 'r+', start: bytes }))
  await truncate(file, bytes + size - at)
  await lutimes(file, modified / 1000, modified / 1000)
}

/**
 * Returns a `copy` for {@link placeFile} that makes a hard link, if another trainer of this node has a large file already. A script gets a
 * copy of its own before it writes to such a file.
 */
export function linkFromSibling(jobFolder: string, work: string, file: string, stored: Stored): PlaceOptions['copy'] {
  const { entry } = stored
  if (entry.bytes < LARGE_FILE_BYTES || entry.appended || entry.step !== undefined || !file.startsWith(`${work}/`)) return undefined
  const others = placesOf(jobFolder).map(({ place }) => place + file.slice(work.length))
  const other = others.find(other => other !== file && isSameVersion(entryOf(other), entry))
  if (other === undefined) return undefined
  return async temporary => {
    // The other script may have replaced or removed its file just now.
    await link(other, temporary).catch(() => {})
    if (isSameVersion(entryOf(temporary), entry)) return
    await rm(temporary, { force: true })
    await writeFile(temporary, readForCopy(stored), { mode: entry.executable ? 0o777 : 0o666 })
  }
}

/** Gives a file another content without replacing it, so that a script which has it open goes on with that content. */
export async function overwriteFile(file: string, stored: Stored): Promise<void> {
  const { bytes, modified } = stored.entry
  await withFreshCache(file, async () => {
    await writeFile(file, readForCopy(stored), { flag: 'r+' })
    await truncate(file, bytes)
  })
  await lutimes(file, modified / 1000, modified / 1000)
}

/** Returns the real path of the innermost folder. @throws InvalidParametersError if a link on the way leads out of `root` */
export async function makeFolders(root: string, parts: readonly string[], mayFollow?: MayFollow): Promise<string> {
  await mkdir(root, { recursive: true })
  let top = await realpath(root)
  let folder = top
  for (const part of parts) {
    await mkdir(join(folder, part)).catch((error: NodeJS.ErrnoException) => {
      if (error.code !== 'EEXIST') throw error
    })
    const link = join(folder, part)
    folder = await realpath(link)
    if (join(folder, '/').startsWith(join(top, '/'))) continue
    if (!(await mayFollow?.(link))) throw new InvalidParametersError(`the link ${part} leads out of ${root}`)
    top = folder
  }
  return folder
}
