import { lstatSync, readlinkSync } from 'node:fs'
import { readdir } from 'node:fs/promises'
import { basename, dirname, isAbsolute, join, relative } from 'node:path'
import { setImmediate as nextTurn } from 'node:timers/promises'
import { InvalidParametersError, TooLargeError } from '../../common/index.ts'
import { counted } from '../../common/text/index.ts'
import { hasHoles } from '../../system/disk/index.ts'
import type { Entry } from './entry.ts'

/** A listing must fit into one message between nodes. */
export const MAX_ENTRIES = 10_000
/** A listing blocks the thread for this many entries at a time, which is much faster than waiting for each. */
export const ENTRIES_PER_TURN = 64
/** A message names this many files. */
const MAX_NAMED = 5

/**
 * Lists a folder's files, folders and symbolic links, each folder before its content. It leaves out entries that disappear meanwhile.
 *
 * @param accepts - decides whether to list an entry, and to enter a folder
 * @throws TooLargeError if there are more than `maxEntries`
 */
export async function listFolder(
  folder: string,
  accepts: (entry: Entry) => boolean | Promise<boolean> = () => true,
  maxEntries = MAX_ENTRIES
): Promise<Entry[]> {
  const entries: Entry[] = []
  const visit = async (parent: string): Promise<void> => {
    const names = await readdir(join(folder, parent)).catch(unlessGone)
    for (const [i, name] of (names ?? []).sort().entries()) {
      if ((i + 1) % ENTRIES_PER_TURN === 0) await nextTurn()
      const entry = entryAt(folder, join(parent, name))
      if (entry === undefined || !(await accepts(entry))) continue
      if (entries.push(entry) > maxEntries) throw new TooLargeError(`${folder} has more than ${maxEntries} files, such as ${entry.path}`)
      if (entry.type === 'folder') await visit(entry.path)
    }
  }
  await visit('')
  return entries
}

export function totalBytes(entries: readonly { bytes: number }[]): number {
  return entries.reduce((sum, entry) => sum + entry.bytes, 0)
}

/** Lists the first of some paths. */
export function named(paths: readonly string[], most = MAX_NAMED): string {
  const others = paths.length > most ? ` and ${counted(paths.length - most, 'more file')}` : ''
  return paths.slice(0, most).join(', ') + others
}

/** Names the files below each top folder by the deepest folder that has them all, so that many checkpoints hide no other result. */
export function outline(paths: readonly string[]): string {
  const groups = [...Map.groupBy(paths, path => path.split('/')[0]).values()]
  const names = groups.slice(0, MAX_NAMED).map(group => {
    if (group.length === 1) return group[0]!
    let folder = dirname(group[0]!)
    while (folder !== '.' && !group.every(path => path.startsWith(`${folder}/`))) folder = dirname(folder)
    return `${folder}/ (${counted(group.length, 'file')})`
  })
  return named([...names, ...groups.slice(MAX_NAMED).flat()])
}

/** Lists a few paths, and outlines more. */
export function namedOrOutlined(paths: readonly string[]): string {
  return paths.length > MAX_NAMED ? outline(paths) : named(paths)
}

/** Rethrows an error, as the user's mistake if it is a lack of permission. */
export function unreadable(cause: NodeJS.ErrnoException): never {
  if (cause.code !== 'EACCES') throw cause
  throw new InvalidParametersError(`${cause.path} cannot be read; fix its permissions, or list it in .meshignore`, { cause })
}

/**
 * Returns undefined for a socket, a pipe or a device, and if there is nothing at that path.
 *
 * @param options.keepsTarget - leaves the target of a link as it is
 */
export function entryAt(folder: string, path: string, { keepsTarget = false } = {}): Entry | undefined {
  const absolute = join(folder, path)
  try {
    const found = lstatSync(absolute)
    const modified = found.mtimeMs
    const mode = found.mode & 0o777
    if (found.isFile()) {
      const entry: Entry = { path, type: 'file', bytes: found.size, modified, mode }
      if ((mode & 0o100) !== 0) entry.executable = true
      if (hasHoles(found)) entry.isSparse = true
      // The inode numbers of some file systems are too large for a number.
      if (found.nlink > 1) entry.inode = `${found.dev}-${lstatSync(absolute, { bigint: true }).ino}`
      return entry
    }
    if (found.isDirectory()) return { path, type: 'folder', bytes: 0, modified, mode }
    if (!found.isSymbolicLink()) return undefined
    const target = readlinkSync(absolute)
    // The folder has another path on each node, so a link within it must be relative.
    const isInside = !keepsTarget && isAbsolute(target) && target.startsWith(`${folder}/`)
    return { path, type: 'link', bytes: 0, modified, target: isInside ? relative(dirname(absolute), target) : target }
  } catch (error) {
    return unlessGone(error as NodeJS.ErrnoException)
  }
}

export function entryOf(file: string): Entry | undefined {
  return entryAt(dirname(file), basename(file), { keepsTarget: true })
}

/** Returns undefined if a look at a path fails, because that has just gone or is out of this user's reach. */
export function ifReachable<T>(look: () => T): T | undefined {
  try {
    return look()
  } catch {
    return undefined
  }
}

export function targetOf(link: string): string | undefined {
  return ifReachable(() => (lstatSync(link, { throwIfNoEntry: false })?.isSymbolicLink() ? readlinkSync(link) : undefined))
}

function unlessGone(error: NodeJS.ErrnoException): undefined {
  if (error.code === 'ENOENT' || error.code === 'ENOTDIR' || error.code === 'ELOOP') return undefined
  throw error
}
