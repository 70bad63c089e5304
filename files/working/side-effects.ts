/**
 * Adds to a snapshot what a script has done beyond writing into its folders: its deletions, its results elsewhere, and the earlier results
 * that it has read.
 */
import { basename, dirname, resolve } from 'node:path'
import { type Entry, entryOf, isSameTime, isSameVersion, type Journal, type PrivateFolder } from '../projects/index.ts'
import { Snapshot } from '../snapshots/snapshot.ts'
import type { Stored } from '../snapshots/stored.ts'
import { Deletions, deletionOf } from './deletions.ts'
import { findOutside } from './outside.ts'
import { PrivateCopies } from './private-copies.ts'
import { asEarlier, type Read, Reads } from './reads.ts'
import { aliasesIn, linksAmong, type PathPair, withSavedPaths } from './saved-paths.ts'
import { SecretResults } from './secret-results.ts'
import { findTemporary } from './temporary.ts'
import { type Change, type Changes, isText } from './written-files.ts'

/** A folder that has arrived with more entries holds data, and counts as complete. */
const MAX_SEEN_NAMES = 1000

/** Whether a script runs on the machine that has the user's files. */
export type Location = 'home' | 'away'

/** Returns the path that each of a script's arguments would name. */
export function placesNamedBy({ cwd, args = [] }: { cwd: string; args?: readonly string[] }): string[] {
  return args.map(argument => resolve(cwd, argument.slice(argument.lastIndexOf('=') + 1)))
}

export class SideEffects {
  readonly deletions: Deletions
  readonly reads: Reads
  readonly copies: PrivateCopies
  readonly #journal: Journal
  readonly #folder: PrivateFolder
  readonly #location: Location
  readonly #namedPaths: string[]
  readonly #earlier: Stored[] = []
  /** The results outside the project that this machine has had, with the times of their versions. Others are from other machines. */
  readonly #ownOutside = new Map<string, Set<number>>()
  readonly #secrets = new SecretResults()
  #usersLinks: PathPair[] | undefined

  constructor(journal: Journal, folder: PrivateFolder, location: Location, namedPaths: string[]) {
    this.deletions = new Deletions(journal, folder.cwd)
    this.reads = new Reads(journal, folder)
    const isResult = async (path: string) => (await this.reads.resultsAmong([path], Snapshot.EMPTY)).length > 0
    this.copies = new PrivateCopies(journal, { ...folder, isHome: location === 'home', isResult })
    this.#journal = journal
    this.#folder = folder
    this.#location = location
    this.#namedPaths = namedPaths
  }

  /** Puts results of earlier jobs into the next snapshot. */
  send(reads: readonly Read[]): void {
    for (const read of reads) this.#earlier.push(asEarlier(read))
  }

  /** Completes the changes in the script's folders. @param missing - the given files that it has deleted */
  async complete({ changed: written, removed }: Changes, missing: readonly string[], snapshot: Snapshot): Promise<Changes> {
    const paths = new Set(written.map(({ entry }) => entry.path))
    const restored = this.#restored(snapshot).filter(({ entry }) => !paths.has(entry.path))
    const changed = [...this.#unseenFolders(written, snapshot), ...written, ...restored]
    const inProject = (paths: string[]) => paths.flatMap(path => (path.startsWith('project/') ? path.slice('project/'.length) : []))
    const resumed = inProject(removed.filter(path => snapshot.files.get(path)!.entry.isResumed))
    const gone = new Set(inProject(removed))
    const isKept = (path: string) => snapshot.files.has(`project/${path}`) && !gone.has(path)
    const deleted = [...missing.filter(path => !isKept(path)), ...resumed].map(deletionOf)
    const madeAgain = inProject(changed.map(({ entry }) => entry.path)).map(path => `deleted/${path}`)
    // A delivery may have replaced an earlier result meanwhile.
    const earlier = this.#earlier.filter(({ entry, file }) => isSameVersion(entry, entryOf(file)))
    const added = [...deleted, ...earlier].filter(({ entry }) => !snapshot.files.has(entry.path))
    const aliases = this.#aliases()
    const foreignRoot = this.#location === 'away' ? this.#folder.root : undefined
    const marked: Change[] = []
    for (const change of changed) marked.push(await withSavedPaths(this.#marked(change, snapshot), aliases, foreignRoot))
    const outside = await this.#outside(snapshot)
    return {
      changed: [...marked, ...added.map(stored => ({ ...stored, isText: false })), ...outside.changed],
      removed: [...removed, ...[...madeAgain, ...outside.removed].filter(path => snapshot.files.has(path))]
    }
  }

  /** Returns what the script has left in its temporary folder. */
  async temporary(): Promise<Change[]> {
    return (await findTemporary(this.#journal, this.#isPrivate)).map(stored => ({ ...stored, isText: false }))
  }

  readonly #isPrivate = async (file: string, entry: Entry): Promise<boolean> =>
    (await this.#secrets.has(file, entry)) || (await this.copies.has(file, entry))

  #aliases(): PathPair[] {
    if (this.#journal.aliases.size === 0) return []
    this.#usersLinks ??= linksAmong(this.#journal.given.keys())
    return aliasesIn(this.#journal, this.#usersLinks)
  }

  /** A folder arrives without its ignored files, so a script on another machine may write there without seeing the user's earlier ones. */
  #unseenFolders(written: readonly Change[], snapshot: Snapshot): Change[] {
    if (this.#location === 'home') return []
    const { given, borrowed } = this.#journal
    const visited = new Set(written.map(({ entry }) => entry.path))
    // An earlier result arrives without the files beside it.
    const sent = Array.from(snapshot.below('earlier').keys(), path => `project/${path}`)
    const folders: Change[] = []
    const visit = (path: string, file: string): void => {
      if (!path.startsWith('project/') || visited.has(path)) return
      visited.add(path)
      visit(dirname(path), dirname(file))
      if (snapshot.files.get(path)?.entry.isUnseen || borrowed.has(file)) return
      const seen = hasPathIn(path, sent) ? [] : namesIn(file, given.keys())
      const entry = hasPathIn(file, borrowed.keys()) || seen.length > MAX_SEEN_NAMES ? undefined : entryOf(file)
      if (entry?.type === 'folder')
        folders.push({
          entry: { ...entry, path, mode: snapshot.files.get(path)?.entry.mode, isUnseen: true, seen },
          file,
          offset: 0,
          isText: false
        })
    }
    for (const { entry, file } of written) visit(dirname(entry.path), dirname(file))
    return folders
  }

  /** A deleted file that the script has put back has its old time, and so does not count as written. */
  #restored(snapshot: Snapshot): Change[] {
    return [...snapshot.below('deleted').keys()].flatMap(path => {
      const file = resolve(this.#folder.cwd, path)
      const given = this.#journal.given.get(file)
      const entry = given === undefined ? undefined : entryOf(file)
      const isRestored = entry !== undefined && (entry.type === 'folder' || isSameTime(entry.modified, given))
      return isRestored ? { entry: { ...entry, inode: undefined, path: `project/${path}` }, file, offset: 0, isText: false } : []
    })
  }

  #marked(change: Change, snapshot: Snapshot): Change {
    const { file, entry } = change
    const { given, borrowed, discarded } = this.#journal
    const saved = snapshot.files.get(entry.path)?.entry
    const isKnown = given.has(file) || borrowed.has(file) || discarded.has(file)
    const isUnseen = saved === undefined ? this.#location === 'away' && !isKnown : saved.isUnseen
    const isPartial =
      isUnseen && !this.#journal.removed.has(file) && (saved === undefined ? this.#journal.sought.has(file) : saved.isPartial)
    const isNamed = entry.type === 'folder' && this.#namedPaths.some(path => `${path}/`.startsWith(`${file}/`))
    return { ...change, entry: { ...entry, ...(isUnseen && { isUnseen }), ...(isPartial && { isPartial }), ...(isNamed && { isNamed }) } }
  }

  /** On the user's machine, such results are where they belong already, unless they are a trial's. */
  async #outside(snapshot: Snapshot): Promise<Changes> {
    const changed: Change[] = []
    const found = await findOutside(this.#journal, this.#folder, { onlyPrivate: this.#location === 'home' })
    for (const stored of found) {
      const { entry } = stored
      const saved = snapshot.files.get(entry.path)?.entry
      const times = this.#ownOutside.get(entry.path) ?? new Set()
      // A script may give a new version an earlier time, so times only choose between those of two machines.
      const isLatest = saved === undefined || times.has(saved.modified) || entry.modified >= saved.modified
      if (isLatest && !isSameVersion(entry, saved) && !(await this.#isPrivate(stored.file, entry)))
        changed.push({ ...stored, isText: await isText(stored) })
      this.#ownOutside.set(entry.path, times.add(entry.modified))
    }
    const present = new Set(found.map(({ entry }) => entry.path))
    return { changed, removed: [...this.#ownOutside.keys()].filter(path => !present.has(path)) }
  }
}

function namesIn(folder: string, paths: Iterable<string>): string[] {
  return [...paths].flatMap(path => (dirname(path) === folder ? basename(path) : []))
}

function hasPathIn(folder: string, paths: Iterable<string>): boolean {
  const prefix = `${folder}/`
  for (const path of paths) if (path.startsWith(prefix)) return true
  return false
}
