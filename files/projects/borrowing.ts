/**
 * Makes files that have not travelled readable in a job's private folder, through links. Before a script writes through such a link,
 * python/gradmesh_engine/files/borrowed.py replaces it.
 */
import {
  type Dirent,
  existsSync,
  lstatSync,
  mkdirSync,
  realpathSync,
  renameSync,
  statSync,
  symlinkSync,
  unlinkSync,
  utimesSync,
  writeFileSync
} from 'node:fs'
import { opendir, rm } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { setImmediate as nextTurn } from 'node:timers/promises'
import { copyEntry, HardLinks, setMode, setTime } from './attributes.ts'
import { isSameTime } from './entry.ts'
import { type Journal, noteGiven } from './journal.ts'
import { ENTRIES_PER_TURN, ifReachable, targetOf } from './listing.ts'
import { isOpaqueFolder, isPrivateName } from './never-sent.ts'
import { isRunFolder } from './run-folders.ts'

/** The target of a link begins with this if the job must not write through it. It does not change where the link leads. */
const MARK = '/.'
/** A folder at the top of the project is one link if it has more entries. */
const MAX_TOP_ENTRIES = 2000
/** `os.walk` and `Path.rglob` skip a link to a subfolder, so subfolders are real up to this size, and only their files are links. */
const MAX_NESTED_ENTRIES = 100_000
/** Small files are copied, because native code and other programs can write through a link unseen. */
export const MAX_COPIED = { files: 2000, bytes: 64e6, bytesOfOne: 16e6 }

/** Whether this is the target of a link to something that belongs to the user. */
export function isBorrowed(target: string | undefined): boolean {
  return target?.startsWith(`${MARK}/`) === true
}

export function borrowedTarget(original: string): string {
  return MARK + original
}

export function borrow(original: string, path: string): void {
  symlinkSync(borrowedTarget(original), path)
}

/** Lists up to `limit` entries. A folder that this user cannot list has nothing that a script could find either. */
export async function childrenOf(folder: string, limit = Number.POSITIVE_INFINITY): Promise<Dirent[]> {
  const children: Dirent[] = []
  for await (const child of await opendir(folder, { bufferSize: 1024 }).catch(() => [])) if (children.push(child) >= limit) break
  return children
}

/** An original, and its place in the private folder. */
export interface BorrowedPath {
  original: string
  path: string
  /** Whether it is in a subfolder of the project. */
  isNested: boolean
}

interface LendOptions {
  copies: boolean
  /** The originals that are left out. */
  except?: ReadonlySet<string>
  /** Whether the script's listings leave out a run folder. */
  hides?(original: string): boolean
}

/** Puts originals into a private folder as copies, links or folders of those. The shallowest files are the first to be copied. */
export async function lend(borrowed: readonly BorrowedPath[], note: Journal['add'], { copies, except, hides }: LendOptions): Promise<void> {
  const left = { files: copies ? MAX_COPIED.files : 0, bytes: MAX_COPIED.bytes }
  const queue: (BorrowedPath & { isCounted?: boolean })[] = [...borrowed]
  const [links, folders] = [new HardLinks(), new Map<string, number>()]
  for (const [i, { original, path, isNested, isCounted }] of queue.entries()) {
    if (i % ENTRIES_PER_TURN === 0) await nextTurn()
    const found = ifReachable(() => lstatSync(original))
    if (found === undefined || except?.has(original) || basename(original) === '__pycache__') continue
    if (found.isDirectory() && hides?.(original) && isRunFolder(original)) {
      await lendRunFolder(original, path, note)
      folders.set(path, found.mtimeMs)
      continue
    }
    const isOpaque = found.isSymbolicLink() || isPrivateName(basename(original)) || (found.isDirectory() && isOpaqueFolder(original))
    if (!isOpaque && found.isDirectory()) {
      if (isCounted || (await hasAtMost(original, isNested ? MAX_NESTED_ENTRIES : MAX_TOP_ENTRIES, hides))) {
        mkdirSync(path)
        await setMode(path, { type: 'folder', mode: found.mode })
        noteGiven(note, path)
        folders.set(path, found.mtimeMs)
        for (const inner of await borrowedPathsIn(original, path)) queue.push({ ...inner, isCounted: true })
        continue
      }
      if (isNested) note('unexpanded', path)
    }
    note('borrowed', path, isOpaque ? 0 : found.mtimeMs)
    const fits = left.files > 0 && found.size <= Math.min(left.bytes, MAX_COPIED.bytesOfOne)
    if (!isOpaque && found.isFile() && fits && (await tryCopy(original, path, links))) {
      left.files--
      left.bytes -= found.size
      noteGiven(note, path, { needsDigest: true })
      continue
    }
    borrow(original, path)
  }
  for (const [path, modified] of folders) await setTime(path, modified)
}

/** Makes a folder of links that neither the script's listings nor `git status` show. */
async function lendRunFolder(original: string, path: string, note: Journal['add']): Promise<void> {
  const rules = join(path, '.gitignore')
  mkdirSync(path)
  writeFileSync(rules, '*\n')
  for (const own of [path, rules]) {
    noteGiven(note, own)
    note('hidden', own)
  }
  for (const inner of await borrowedPathsIn(original, path)) {
    if (inner.path === rules) continue
    borrow(inner.original, inner.path)
    note('borrowed', inner.path)
  }
}

/**
 * Replaces the borrowed folders on the way to `path` in `root` with real ones, so that something can be put there.
 *
 * @returns the first link on the way that still leads out of `root`
 */
export async function ownFolders(root: string, path: string, journal: Journal): Promise<string | undefined> {
  let link = root
  for (const name of path.split('/')) {
    link = join(link, name)
    const target = targetOf(link)
    // A link of the user's may lead to a folder that only the user's machine has.
    if (target !== undefined && !existsSync(link) && isSameTime(lstatSync(link).mtimeMs, journal.given.get(link))) {
      unlinkSync(link)
      mkdirSync(link)
      continue
    }
    if (target === undefined || !statSync(link, { throwIfNoEntry: false })?.isDirectory()) continue
    if (!isBorrowed(target)) {
      if (!`${realpathSync(link)}/`.startsWith(`${realpathSync(root)}/`)) return link
      continue
    }
    const scratch = join(dirname(journal.path), crypto.randomUUID())
    const note: Journal['add'] = (kind, inner, value) => journal.add(kind, link + inner.slice(scratch.length), value)
    mkdirSync(scratch)
    const { mode, mtimeMs } = statSync(link)
    await setMode(scratch, { type: 'folder', mode })
    noteGiven(note, scratch)
    await lend(await borrowedPathsIn(target, scratch), note, { copies: false })
    await setTime(scratch, mtimeMs)
    // Another worker may have been faster.
    if (targetOf(link) === target) replaceLink(link, scratch)
    await rm(scratch, { recursive: true, force: true })
  }
  return undefined
}

/** Moves a copy to the place of a borrowed link, without making its folder look newer. */
export function replaceLink(link: string, copy: string): void {
  const { atimeMs, mtimeMs } = statSync(dirname(link))
  // A script may be reading there, so a folder must be absent only for a moment.
  if (lstatSync(copy).isDirectory()) unlinkSync(link)
  renameSync(copy, link)
  utimesSync(dirname(link), atimeMs / 1000, mtimeMs / 1000)
}

async function borrowedPathsIn(original: string, path: string): Promise<BorrowedPath[]> {
  return (await childrenOf(original)).map(({ name }) => ({ original: join(original, name), path: join(path, name), isNested: true }))
}

async function hasAtMost(folder: string, limit: number, hides: LendOptions['hides']): Promise<boolean> {
  const folders = [folder]
  let left = limit
  for (const parent of folders) {
    const children = await childrenOf(parent, left + 1)
    if (children.some(({ name }) => name === 'metrics.jsonl') && hides?.(parent) && isRunFolder(parent)) continue
    left -= children.length
    if (left < 0) return false
    for (const child of children) if (child.isDirectory()) folders.push(join(parent, child.name))
  }
  return true
}

/** A file that cannot be copied becomes a link, so that the script gets the error if it needs the file. */
async function tryCopy(original: string, path: string, links: HardLinks): Promise<boolean> {
  try {
    await copyEntry(original, path, links)
    return true
  } catch {
    await rm(path, { force: true })
    return false
  }
}
