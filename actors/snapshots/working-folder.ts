import { accessSync, constants } from 'node:fs'
import { appendFile, mkdir, realpath, rm, rmdir } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import pLimit from 'p-limit'
import { MalformedError } from '../../common/index.ts'
import { bytes } from '../../common/text/index.ts'
import { type Entry, entryAt, type Log, readArchiveIndex } from '../projects/index.ts'
import { isLog } from './logs.ts'
import { openForWriting } from './open-files.ts'
import { extendFile, isSameVersion, mayReplace, placeFile } from './place.ts'
import { named } from './results.ts'
import { MAX_SNAPSHOT_BYTES, Snapshot, type Stored } from './snapshot.ts'
import { type Change, type Folders, isText, OUTSIDE_PROJECT, WrittenFiles } from './written-files.ts'

/** How often a snapshot is tried while files change during the copy. */
const SAVE_ATTEMPTS = 3

/** The node's side of a job's snapshots. */
export interface SnapshotStore {
  /** Returns the local paths of a snapshot's chain, which the node fetches if necessary. Without an id, that is the newest snapshot. */
  locateSnapshot(id?: string): Promise<string[]>
  /** Announces a file of the job, and waits until another node has a copy. */
  offer(name: string): Promise<void>
}

export interface WorkingFolderInit extends Folders {
  /** The job's folder on this node, and the archive of the project in it. */
  folder: string
  project: string
  /** When the job was submitted, in milliseconds since 1970. */
  since: number
  /** The node, as messages name it. */
  node: string
  store: SnapshotStore
  log: Log
  /** @default MAX_SNAPSHOT_BYTES */
  maxBytes?: number
}

export interface SaveOptions {
  generation?: number
  /** The snapshot to build on. @default the newest one that the node knows of */
  after?: string | undefined
  /** Whether the script has ended, so that files which are still open count as complete. */
  isSettled?: boolean
  /** The paths that reach the user in another way. */
  omit?: readonly string[]
}

/** Keeps the folders in which a script works on one node equal to the job's latest snapshot, and adds what the script writes to that. */
export class WorkingFolder {
  /** The file in which the scripts on this node note what they write. */
  readonly journal: string
  readonly #init: WorkingFolderInit
  readonly #written: WrittenFiles
  readonly #inTurn = pLimit(1)
  readonly #openedAt = Date.now()
  #snapshot = Snapshot.EMPTY
  /** What each local file was like when it last equalled a snapshot. A file system may round the times that it is given. */
  readonly #synced = new Map<string, Entry>()
  /** The paths that have been left out, with the reason if the job's log does not have it yet. */
  readonly #leftOut = new Map<string, string | undefined>()

  private constructor(init: WorkingFolderInit & { journal: string }, submitted: Entry[]) {
    this.#init = init
    this.journal = init.journal
    this.#written = new WrittenFiles(init, this.journal, submitted, init.since, (path, reason) => this.#leaveOut(path, reason))
  }

  static async open(init: WorkingFolderInit): Promise<WorkingFolder> {
    if (init.output !== undefined) await mkdir(init.output, { recursive: true })
    const [source, cwd, jobFolder] = await Promise.all([realpath(init.source), realpath(init.cwd), realpath(init.folder)])
    const output = init.output && (await realpath(init.output))
    const real = { source, cwd, output, journal: join(jobFolder, '.journal') }
    const folder = new WorkingFolder({ ...init, ...real }, (await readArchiveIndex(init.project)).entries)
    await appendFile(folder.journal, '')
    await folder.#written.readRules()
    return folder
  }

  /** The id of the snapshot that the folders hold, or '' if there is none. */
  get snapshotId(): string {
    return this.#snapshot.id
  }

  /** The entries of the snapshot that the folders hold. */
  get entries(): Entry[] {
    return Array.from(this.#snapshot.files.values(), ({ entry }) => entry)
  }

  /** Brings the folders up to a snapshot. It keeps files that are newer, and those that the user has changed. @param id - @default the newest */
  update(id?: string): Promise<void> {
    return this.#inTurn(() => this.#update(id))
  }

  /** Like {@link update}, for a script that has been stopped. It also discards what no snapshot has, because that may be incomplete. */
  restore(id?: string): Promise<void> {
    return this.#inTurn(async () => {
      await this.#update(id)
      const { changed, removed } = await this.#changes()
      for (const path of removed) await this.#place(this.#snapshot.files.get(path)!)
      for (const { entry, file } of changed.toReversed()) {
        const saved = this.#snapshot.files.get(entry.path)
        if (isLog(entry.path) || this.#leftOut.has(entry.path)) continue
        if (saved === undefined && !this.#isOriginal(file) && !this.#written.submitted.has(entry.path)) await remove(file, entry)
        if (saved === undefined || (this.#isOriginal(file) && !this.#written.isNoted(file))) continue
        await remove(file, entry)
        await this.#place(saved)
      }
    })
  }

  /** Returns what differs from the snapshot that the folders hold. */
  changes(): Promise<{ changed: Change[]; removed: string[] }> {
    return this.#inTurn(() => this.#changes())
  }

  /**
   * Takes a snapshot, and waits until another node has a copy.
   *
   * @returns its id, or undefined if nothing has changed
   * @throws MalformedError if files keep changing while they are copied
   */
  save({ generation = 0, after, isSettled = false, omit = [] }: SaveOptions = {}): Promise<string | undefined> {
    return this.#inTurn(async () => {
      await this.#update(after)
      const busy = new Set(omit)
      for (let attempt = 1; ; attempt++) {
        const { changed, removed } = await this.#changes()
        const complete = changed.filter(({ entry }) => !busy.has(entry.path))
        const taken = this.#withinLimit(isSettled ? complete : await withoutOpen(complete), removed)
        this.#reportLeftOut()
        if (taken.changed.length + taken.removed.length === 0) return undefined
        try {
          return await this.#write(generation, taken)
        } catch (error) {
          const moving = taken.changed.filter(change => !isIntact(change))
          if (moving.length === 0 || attempt === SAVE_ATTEMPTS) throw error
          // The next snapshot has them.
          if (!isSettled) for (const { entry } of moving) busy.add(entry.path)
        }
      }
    })
  }

  async #write(generation: number, taken: { changed: Change[]; removed: string[] }): Promise<string> {
    const { folder, store } = this.#init
    const { snapshot, name } = await this.#snapshot.write({ folder, generation }, taken, async () => {
      const moving = taken.changed.find(change => !isIntact(change))
      if (moving !== undefined) throw new MalformedError(`${moving.file} changed while it was copied`)
    })
    await store.offer(name)
    // The project's copy may still have links to them.
    for (const path of taken.removed.toSorted().reverse()) await this.#remove(this.#snapshot.files.get(path)!.entry)
    this.#snapshot = snapshot
    for (const { file, entry } of taken.changed) this.#synced.set(file, entry)
    return snapshot.id
  }

  async #changes(): Promise<{ changed: Change[]; removed: string[] }> {
    const found = await this.#written.find()
    const changed: Change[] = []
    for (const path of [...found.keys()].sort()) {
      const stored = found.get(path)!
      const { entry, file } = stored
      if (isSameVersion(entry, this.#snapshot.files.get(path)?.entry)) this.#synced.set(file, entry)
      else if (!isSameVersion(entry, this.#synced.get(file))) changed.push({ ...stored, isText: await isText(stored) })
    }
    // A folder that was deleted in the original project is still found in the copy.
    const isRemoved = ({ path, type }: Entry): boolean =>
      (type === 'folder' || !found.has(path)) && this.#filesOf(path).some(file => this.#synced.has(file) && entryOf(file) === undefined)
    return { changed, removed: this.entries.filter(isRemoved).map(({ path }) => path) }
  }

  /** Leaves out the largest files until the rest fits. Their earlier versions are removed, because they would pass for the present ones. */
  #withinLimit(changes: Change[], removed: string[]): { changed: Change[]; removed: string[] } {
    const { maxBytes = MAX_SNAPSHOT_BYTES } = this.#init
    const { files } = this.#snapshot
    const replaced = [...removed, ...changes.map(({ entry }) => entry.path)]
    let total = replaced.reduce((sum, path) => sum - (files.get(path)?.entry.bytes ?? 0), this.#snapshot.bytes)
    const taken = { changed: [] as Change[], removed: [...removed] }
    for (const change of changes.toSorted((a, b) => a.entry.bytes - b.entry.bytes)) {
      const { path, bytes: size } = change.entry
      const isReadable = canRead(change)
      if (isReadable && total + size <= maxBytes) {
        total += size
        taken.changed.push(change)
        this.#leftOut.delete(path)
        continue
      }
      this.#leaveOut(path, isReadable ? `a job keeps at most ${bytes(maxBytes)} of files` : 'it cannot be read')
      if (files.has(path)) taken.removed.push(path)
    }
    return taken
  }

  async #update(id: string | undefined): Promise<void> {
    const before = this.#snapshot
    if (id !== undefined && id <= before.id) return
    const next = await Snapshot.read(await this.#init.store.locateSnapshot(id), before)
    if (next.id <= before.id) return
    if (before === Snapshot.EMPTY) await this.#ignoreLeftovers(next)
    await this.#written.readJournal()
    for (const path of [...before.files.keys()].sort().reverse()) {
      const { entry } = before.files.get(path)!
      if (next.files.get(path)?.entry.type !== entry.type) await this.#remove(entry)
    }
    for (const path of [...next.files.keys()].sort()) {
      const stored = next.files.get(path)!
      if (!isSameVersion(stored.entry, before.files.get(path)?.entry)) await this.#place(stored)
    }
    this.#snapshot = next
  }

  /** An earlier worker on this node may have left files that the script has deleted since. They must not return as changes. */
  async #ignoreLeftovers({ files }: Snapshot): Promise<void> {
    const savedAt = [...files.values()].reduce((latest, { entry }) => Math.max(latest, entry.modified), 0)
    for (const [path, { entry, file }] of await this.#written.find()) {
      if (!files.has(path) && entry.modified < Math.min(savedAt, this.#openedAt)) this.#synced.set(file, entry)
    }
  }

  async #remove(entry: Entry): Promise<void> {
    const files = this.#filesOf(entry.path)
    for (const file of files) {
      const local = entryOf(file)
      const isLinkToOriginal = local?.type === 'link' && local.target === files[0]
      const isOurs = isSameVersion(local, entry) || isSameVersion(local, this.#synced.get(file)) || isLinkToOriginal
      if (local !== undefined && isOurs) await remove(file, local)
      this.#synced.delete(file)
    }
  }

  async #place(stored: Stored): Promise<void> {
    const { source, cwd, output = '', node, log } = this.#init
    const { entry } = stored
    const [file, inCopy] = this.#filesOf(entry.path)
    if (file === undefined) return
    const path = entry.path.slice(entry.path.indexOf('/') + 1)
    try {
      // Another worker on this node, or on one that shares the folder, may have written it.
      const present = [file, inCopy].find(file => file !== undefined && isSameVersion(entryOf(file), entry))
      const local = entryOf(file)
      if (present === undefined && !(local?.type === 'file' && this.#isOwn(file, local) && (await extendFile(file, local.bytes, stored)))) {
        if (local !== undefined && !(await this.#mayReplace(file, local, stored))) return
        await placeFile(entry.path.startsWith('output/') ? output : cwd, path, stored)
      }
      this.#synced.set(present ?? file, entryOf(present ?? file) ?? entry)
      // A script that builds a path from `__file__` looks in the copy.
      if (inCopy === undefined || present === inCopy || entryOf(inCopy)?.target === file) return
      await placeFile(source, path, entry.type === 'folder' ? stored : { ...stored, entry: { ...entry, type: 'link', target: file } })
    } catch (error) {
      if (!this.#isOriginal(file)) throw error
      log('warn', [`${file} cannot be written on ${node}, so the script will not find it there: ${(error as Error).message}`])
    }
  }

  async #mayReplace(file: string, local: Entry, { entry }: Stored): Promise<boolean> {
    if (local.type === 'folder') return false
    if (isSameVersion(local, this.#synced.get(file))) return true
    if (!this.#isOwn(file, local)) return await mayReplace(file, entry, this.#init.since)
    return local.modified < entry.modified || isSameVersion(local, this.#written.submitted.get(entry.path))
  }

  /** Whether a file is the job's and not the user's. */
  #isOwn(file: string, local: Entry): boolean {
    return !this.#isOriginal(file) || this.#written.isNoted(file) || isSameVersion(local, this.#synced.get(file))
  }

  #isOriginal(file: string): boolean {
    const { source, cwd, output } = this.#init
    return cwd !== source && ![source, output].some(folder => file.startsWith(`${folder}/`))
  }

  /** Returns the places of a snapshot's path on this node. A second one is in the project's copy, if the script works in the original. */
  #filesOf(path: string): string[] {
    const { source, cwd, output } = this.#init
    const [, top, rest = ''] = /^(project|output)\/(.+)$/s.exec(path) ?? []
    const roots = top === 'project' ? [...new Set([cwd, source])] : top === 'output' && output !== undefined ? [output] : []
    return roots.map(root => join(root, rest))
  }

  #leaveOut(path: string, reason: string): void {
    if (!this.#leftOut.has(path)) this.#leftOut.set(path, reason)
  }

  #reportLeftOut(): void {
    const { source, cwd, output, node, log } = this.#init
    const unreported = [...this.#leftOut].flatMap(([path, reason]) => (reason === undefined ? [] : { path, reason }))
    for (const [reason, own] of Map.groupBy(unreported, ({ reason }) => reason)) {
      const files = own.map(({ path }) => path.replace(/^(project|output)\//, (_, top) => `${top === 'project' ? cwd : output}/`))
      // A machine with the original folder is usually the user's own, or shares its disks.
      const level = reason === OUTSIDE_PROJECT && cwd !== source ? 'info' : 'warn'
      log(level, [`${named(files)} will stay on ${node} and not return with the job, because ${reason}`])
    }
    for (const { path } of unreported) this.#leftOut.set(path, undefined)
  }
}

function entryOf(file: string): Entry | undefined {
  return entryAt(dirname(file), basename(file), { keepsTarget: true })
}

/** A folder stays if it has other files. */
async function remove(file: string, { type }: Entry): Promise<void> {
  await (type === 'folder' ? rmdir(file).catch(() => {}) : rm(file, { force: true }))
}

function canRead({ entry, file }: Change): boolean {
  try {
    if (entry.type === 'file') accessSync(file, constants.R_OK)
    return true
  } catch (error) {
    // A file that has just been deleted makes the snapshot start again.
    return (error as NodeJS.ErrnoException).code !== 'EACCES'
  }
}

/** Whether a file still has the content with which it was found. A text may have grown. */
function isIntact({ entry, file, isText }: Change): boolean {
  const now = entryOf(file)
  return entry.type !== 'file' || isSameVersion(entry, now) || (isText && now !== undefined && now.bytes > entry.bytes)
}

/** A file that is being written must not replace a whole one. */
async function withoutOpen(changes: Change[]): Promise<Change[]> {
  const files = new Set(changes.flatMap(({ entry, file, isText }) => (entry.type === 'file' && !isText ? file : [])))
  const open = files.size === 0 ? files : await openForWriting(path => files.has(path))
  return changes.filter(({ file }) => !open.has(file))
}
