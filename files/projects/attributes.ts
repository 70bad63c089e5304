/** Gives a copy what `cp -a` would keep of its original, except for the owner and the setuid, setgid and sticky bits. */
import { existsSync, lstatSync, lutimesSync, readFileSync } from 'node:fs'
import { chmod, link, mkdir, readdir, stat, symlink } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { NotFoundError } from '../../common/index.ts'
import { copyWithHoles } from '../../system/disk/index.ts'
import { type Entry, isSameTime, isSameVersion, parentsOf } from './entry.ts'
import { entryOf } from './listing.ts'

const SETGID = 0o2000
const STATUS = '/proc/self/status'
let umask: number | undefined

/** Whether an entry has the mode that this process's umask gives. A private mode never counts, because the script may have asked for it. */
export function hasUsualMode({ type, mode = 0 }: Entry): boolean {
  return (mode & 0o004) !== 0 && mode === usualModeOf({ type })
}

export function usualModeOf({ type, executable }: Pick<Entry, 'type' | 'executable'>): number {
  // `process.umask()` is the second choice, because it clears the mask for a moment, in which another thread may create a file.
  umask ??= existsSync(STATUS) ? Number.parseInt(/^Umask:\s*(\d+)/m.exec(readFileSync(STATUS, 'utf8'))?.[1] ?? '', 8) : Number.NaN
  if (Number.isNaN(umask)) umask = process.umask()
  return (type === 'folder' || executable ? 0o777 : 0o666) & ~umask
}

/** Returns the mode of an existing entry, if a new version of it can keep that. */
export function keptModeOf(existing: Entry | undefined, { type, executable }: Entry): number | undefined {
  return existing?.type === type && existing.executable === executable ? existing.mode : undefined
}

/** Returns the mode with which to create a file, so that nobody can read it early. {@link setMode} adds what the umask takes away. */
export function creationModeOf({ mode, executable }: Entry): number {
  return mode === undefined ? (executable ? 0o777 : 0o666) : (mode & 0o777) | 0o600
}

/** A folder stays open to its owner, because later results must get in, and keeps the setgid bit that it has inherited. */
export async function setMode(path: string, { type, mode }: Pick<Entry, 'type' | 'mode'>): Promise<void> {
  if (mode === undefined || type === 'link') return
  const found = lstatSync(path)
  const wanted = (mode & 0o777) | (found.isDirectory() ? 0o700 | (found.mode & SETGID) : 0)
  if (!found.isSymbolicLink() && wanted !== (found.mode & 0o7777)) await chmod(path, wanted).catch(unlessUnsupported)
}

/** Makes the folders on the way to `path` in `root`, each no more readable than the one at the same place in `original`. */
export async function makeFoldersLike(original: string, root: string, path: string): Promise<void> {
  if (!existsSync(root)) await mkdir(dirname(root), { recursive: true })
  for (const parent of ['', ...parentsOf(path)]) {
    const present = entryOf(join(root, parent))
    if (parent !== '' && present !== undefined && present.type !== 'folder') return
    if (present !== undefined) continue
    const found = await stat(join(original, parent)).catch(() => undefined)
    await mkdir(join(root, parent), { recursive: true, mode: found?.isDirectory() ? (found.mode & 0o777) | 0o700 : 0o777 })
  }
}

export async function setTime(path: string, modified: number): Promise<void> {
  // The time of a hard link is also that of its other names, and would lose some digits.
  if (!isSameTime(modified, entryOf(path)?.modified)) lutimesSync(path, modified / 1000, modified / 1000)
}

/** Copies a file, a link, or a folder with all that is in it, to a path at which there is nothing. */
export async function copyEntry(original: string, path: string, links = new HardLinks()): Promise<void> {
  const entry = entryOf(original)
  if (entry === undefined) throw new NotFoundError(`there is no file, folder or link at ${original}`)
  if (entry.type === 'folder') {
    await mkdir(path, { mode: 0o700 })
    for (const name of await readdir(original)) await copyEntry(join(original, name), join(path, name), links)
  } else if (entry.type === 'link') await symlink(entry.target!, path)
  else if (!(await links.link(entry, path))) await copyWithHoles(original, path)
  await setMode(path, entry)
  await setTime(path, entry.modified)
  links.add(entry, path)
}

/** Some file systems have no modes, and only its owner may change a file's. */
function unlessUnsupported(error: NodeJS.ErrnoException): void {
  if (!['EPERM', 'ENOTSUP', 'ENOSYS'].includes(error.code ?? '')) throw error
}

/** Remembers where the files with several names have been put in one folder. */
export class HardLinks {
  readonly #placed = new Map<string, string>()

  add({ inode }: Entry, file: string): void {
    if (inode !== undefined) this.#placed.set(inode, file)
  }

  /** Makes `file` a further name of one of those. Returns false if the caller has to make a copy. */
  async link(entry: Entry, file: string): Promise<boolean> {
    const first = entry.inode && this.#placed.get(entry.inode)
    if (!first || !isSameVersion(entryOf(first), entry)) return false
    // The file system may have no hard links.
    return await link(first, file).then(
      () => true,
      () => false
    )
  }
}
