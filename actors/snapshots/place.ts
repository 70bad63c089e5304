/** Puts the files of a snapshot into a folder that a script or a user may be working in. */
import { createWriteStream } from 'node:fs'
import { lstat, lutimes, mkdir, readFile, realpath, symlink, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { buffer } from 'node:stream/consumers'
import { pipeline } from 'node:stream/promises'
import { InvalidParametersError } from '../../common/index.ts'
import { createAtomically } from '../../disk/index.ts'
import type { Entry } from '../projects/index.ts'
import { readStored, type Stored, type Version } from './snapshot.ts'

/** A time loses some digits when it is set. */
const TIME_TOLERANCE_MS = 0.01
/** A larger log is replaced instead of being extended. */
const MAX_EXTENDED_BYTES = 2 ** 26

/** Whether two entries have the same content, judged by their sizes and times. A folder's time changes with its files, so it does not count. */
export function isSameVersion(a: Entry | undefined, b: Entry | undefined): boolean {
  if (a === undefined || b === undefined || a.type !== b.type) return false
  if (a.type !== 'file') return a.target === b.target
  return a.bytes === b.bytes && Math.abs(a.modified - b.modified) < TIME_TOLERANCE_MS
}

/**
 * Whether a version may replace what is in a user's folder. That must be the job's own earlier version, or older than the job.
 *
 * @param since - when the job was submitted, in milliseconds since 1970
 */
export async function mayReplace(file: string, version: Version, since: number): Promise<boolean> {
  const found = await lstat(file)
  if (found.isDirectory() || version.type === 'folder') return false
  if (version.earlier?.some(modified => Math.abs(modified - found.mtimeMs) < TIME_TOLERANCE_MS)) return true
  // A file that was moved here keeps its old time of modification, but not that of its status.
  return found.ctimeMs < since && found.mtimeMs < version.modified
}

/**
 * Creates or replaces `path` in `root`, so that no reader sees a part of it.
 *
 * @param copy - makes the file at a temporary path, in place of reading it from `stored`
 * @throws InvalidParametersError if a link on the way leads out of `root`
 */
export async function placeFile(root: string, path: string, stored: Stored, copy?: (temporary: string) => Promise<void>): Promise<void> {
  const { type, executable, target = '', modified } = stored.entry
  const parts = path.split('/')
  const parent = await makeFolders(root, type === 'folder' ? parts : parts.slice(0, -1))
  if (type === 'folder') return
  const create = async (temporary: string): Promise<void> => {
    if (type === 'link') await symlink(target, temporary)
    else await (copy?.(temporary) ?? writeFile(temporary, readStored(stored), { mode: executable ? 0o777 : 0o666 }))
    await lutimes(temporary, modified / 1000, modified / 1000)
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

/** Returns the real path of the innermost folder. */
async function makeFolders(root: string, parts: readonly string[]): Promise<string> {
  await mkdir(root, { recursive: true })
  const top = await realpath(root)
  let folder = top
  for (const part of parts) {
    await mkdir(join(folder, part)).catch((error: NodeJS.ErrnoException) => {
      if (error.code !== 'EEXIST') throw error
    })
    folder = await realpath(join(folder, part))
    if (!join(folder, '/').startsWith(join(top, '/'))) throw new InvalidParametersError(`the link ${part} leads out of ${root}`)
  }
  return folder
}
