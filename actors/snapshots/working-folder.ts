import { accessSync, constants } from 'node:fs'
import { mkdir, realpath, rm, rmdir, truncate, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import pLimit from 'p-limit'
import { InvalidParametersError, MalformedError } from '../../common/index.ts'
import { bytes } from '../../common/text/index.ts'
import { type Entry, isSameTime, isSameVersion, Journal, named, ownFolders } from '../projects/index.ts'
import { AwaitedFiles } from './awaited-files.ts'
import { LeftOut, type LeftOutInit } from './left-out.ts'
import { isLog } from './logs.ts'
import { openForWriting } from './open-files.ts'
import { extendFile, makeFolders, placeFile, replaceEnd } from './place.ts'
import { MAX_SNAPSHOT_BYTES, Snapshot, type Stored, type Version } from './snapshot.ts'
import { type Change, entryOf, isText, WrittenFiles } from './written-files.ts'

/** How often a snapshot is tried while files change during the copy. */
const SAVE_ATTEMPTS = 3

/** The node's side of a job's snapshots. */
export interface SnapshotStore {
  /** Returns the local paths of a snapshot's chain, which the node fetches if necessary. Without an id, that is the newest snapshot. */
  locateSnapshot(id?: string, options?: { priority: 'background' | 'awaited' }): Promise<string[]>
  /** Announces a file of the job. Unless `waits` is false, it also waits until another node has a copy. */
  offer(name: string, options?: { waits: boolean }): Promise<void>
}

export interface WorkingFolderInit extends LeftOutInit {
  /** The job's folder on this node. */
  folder: string
  /** The trainer's `job.output_dir`. */
  output?: string | undefined
  store: SnapshotStore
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

/** How a snapshot differs from the one before it. */
export interface Difference {
  id: string
  /** The id of that earlier snapshot. */
  after: string
  changed: Entry[]
  removed: string[]
}

/** Keeps the folders in which a script works on one node equal to the job's latest snapshot, and adds what the script writes to that. */
export class WorkingFolder {
  readonly #init: WorkingFolderInit
  readonly #journal: Journal
  readonly #written: WrittenFiles
  readonly #awaited: AwaitedFiles
  readonly #leftOut: LeftOut
  readonly #inTurn = pLimit(1)
  readonly #offers = pLimit(1)
  readonly #openedAt = Date.now()
  #snapshot = Snapshot.EMPTY
  /** What each local file was like when it last equalled a snapshot. A file system may round the times that it is given. */
  readonly #synced = new Map<string, Entry>()
  /** The last snapshot that a trainer on this node has announced for each file. The script may have changed or removed the file since. */
  readonly #ahead = new Map<string, string>()

  private constructor(init: WorkingFolderInit, journal: Journal, written: WrittenFiles) {
    this.#init = init
    this.#journal = journal
    this.#written = written
    this.#awaited = new AwaitedFiles(dirname(journal.path))
    this.#leftOut = new LeftOut(init)
    this.#leftOut.report(journal)
  }

  static async open(init: WorkingFolderInit): Promise<WorkingFolder> {
    if (init.output !== undefined) await mkdir(init.output, { recursive: true })
    const journal = new Journal(init.journal)
    return new WorkingFolder({ ...init, output: init.output && (await realpath(init.output)) }, journal, await WrittenFiles.open(journal))
  }

  /** The snapshot that the folders hold. */
  get snapshot(): Snapshot {
    return this.#snapshot
  }

  /** The entries of that snapshot. */
  get entries(): Entry[] {
    return Array.from(this.#snapshot.files.values(), ({ entry }) => entry)
  }

  /** Brings the folders up to a snapshot. It keeps files that are newer. @param id - @default the newest */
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
        if (isLog(entry.path) || this.#leftOut.reasons.has(file)) continue
        if (saved !== undefined) await this.#place(saved, true)
        else if (entry.appended?.at) await truncate(file, entry.appended.at)
        else if (!this.#journal.given.has(file)) await remove(file, entry)
      }
    })
  }

  /** Makes the script wait if it opens a file of a snapshot that is still on its way. {@link receive} ends that. */
  expect({ id, changed, removed }: Difference): Promise<void> {
    return this.#inTurn(async () => {
      if (id <= this.#snapshot.id) return
      await this.#journal.read()
      for (const path of removed.toSorted().reverse()) {
        this.#awaited.release(this.#placeOf(path).file)
        await this.#remove(path)
        this.#ahead.set(path, id)
      }
      for (const entry of changed) {
        const { root, own, file } = this.#placeOf(entry.path)
        await ownFolders(root, dirname(own), this.#journal)
        const local = entryOf(file)
        if (entry.type !== 'file') await this.#place({ entry, file, offset: 0 })
        if (entry.type !== 'file' || isSameVersion(local, entry) || !this.#mayReplace(file, local, entry)) {
          this.#ahead.set(entry.path, id)
          continue
        }
        await makeFolders(root, own.split('/').slice(0, -1))
        const mayBeOpen =
          local?.type === 'file' &&
          (local.bytes === 0 || this.#journal.appended.has(file) || (await isText({ entry: local, file, offset: 0 })))
        this.#awaited.add({ entry, file, snapshot: id }, mayBeOpen ? 'stays' : this.#snapshot.files.has(entry.path) ? 'dropped' : 'aside')
      }
    })
  }

  /**
   * Fetches a snapshot behind the gradients, and applies it. If that fails, the awaited files return to their earlier versions.
   *
   * @param id - @default the newest one of which a file is awaited
   */
  async receive(id = this.#awaited.list().reduce((newest, { snapshot }) => (snapshot > newest ? snapshot : newest), '')): Promise<void> {
    try {
      const chain = id > this.#snapshot.id ? await this.#init.store.locateSnapshot(id, { priority: 'background' }) : []
      await this.#inTurn(() => this.#apply(chain))
    } finally {
      await this.#inTurn(() => this.#release(id))
    }
  }

  /** Returns what differs from the snapshot that the folders hold. */
  changes(): Promise<{ changed: Change[]; removed: string[] }> {
    return this.#inTurn(() => this.#changes())
  }

  /** Like {@link take}, but it waits until another node has a copy, and returns only the snapshot's id. */
  async save(options?: SaveOptions): Promise<string | undefined> {
    const taken = await this.take(options)
    if (taken !== undefined) await this.replicate()
    return taken?.id
  }

  /** Waits until another node has a copy of the latest snapshot. */
  async replicate(): Promise<void> {
    const last = this.#snapshot.archives.at(-1)
    await this.#offers(() => {})
    if (last !== undefined) await this.#init.store.offer(last.name)
  }

  /**
   * Takes a snapshot, and announces it to the other nodes.
   *
   * @returns undefined if nothing has changed
   * @throws MalformedError if files keep changing while they are copied
   */
  take({ generation = 0, after, isSettled = false, omit = [] }: SaveOptions = {}): Promise<Difference | undefined> {
    return this.#inTurn(async () => {
      await this.#update(after)
      const busy = new Set(omit)
      for (let attempt = 1; ; attempt++) {
        const { changed, removed } = await this.#changes()
        const complete = changed.filter(({ entry }) => !busy.has(entry.path))
        const taken = this.#withinLimit(isSettled ? complete : await withoutOpen(complete), removed)
        this.#leftOut.report(
          this.#journal,
          this.#written.changedOriginals().filter(file => !this.#awaited.isPlaceholder(file))
        )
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

  async #write(generation: number, taken: { changed: Change[]; removed: string[] }): Promise<Difference> {
    const { folder, store, node, log } = this.#init
    const { snapshot, name } = await this.#snapshot.write({ folder, generation }, taken, async () => {
      const moving = taken.changed.find(change => !isIntact(change))
      if (moving !== undefined) throw new MalformedError(`${moving.file} changed while it was copied`)
    })
    // The node first hashes the archive, for which the script need not wait.
    this.#offers(() => store.offer(name, { waits: false })).catch(error => {
      log('warn', [`the script's latest files cannot leave ${node}: ${error.message}`])
    })
    const after = this.#snapshot.id
    this.#snapshot = snapshot
    for (const path of taken.removed) this.#synced.delete(this.#placeOf(path).file)
    for (const { file, entry } of taken.changed) this.#synced.set(file, entry)
    await this.#release(snapshot.id)
    return { id: snapshot.id, after, changed: taken.changed.map(({ entry }) => entry), removed: taken.removed }
  }

  async #find(): Promise<Stored[]> {
    const { cwd, output } = this.#init
    const leaveOut = (file: string, reason?: string) => void this.#leftOut.reasons.set(file, reason)
    const inProject = await this.#written.find(cwd, 'project', leaveOut)
    return output === undefined ? inProject : [...inProject, ...(await this.#written.find(output, 'output', leaveOut))]
  }

  async #changes(): Promise<{ changed: Change[]; removed: string[] }> {
    const changed: Change[] = []
    for (const stored of (await this.#find()).sort((a, b) => (a.entry.path < b.entry.path ? -1 : 1))) {
      const { entry, file } = stored
      const saved = this.#snapshot.files.get(entry.path)?.entry
      if (saved !== undefined && this.#holds(file, entry, saved)) this.#synced.set(file, entry)
      else if (!isSameVersion(entry, this.#synced.get(file)))
        changed.push({ ...stored, entry: this.#withAppended(stored, saved), isText: await isText(stored) })
    }
    const isRemoved = (path: string): boolean => {
      const { file } = this.#placeOf(path)
      return this.#synced.has(file) && entryOf(file) === undefined
    }
    return { changed, removed: [...this.#snapshot.files.keys()].filter(isRemoved) }
  }

  /** Marks a version if the job has done nothing but append to its file, on this node and on others. */
  #withAppended({ entry, file }: Stored, saved: Version | undefined): Version {
    const at = this.#journal.appended.get(file)
    // The script may have removed a whole folder first.
    const isCleared = (path: string): boolean => path !== '/' && (this.#journal.rewritten.has(path) || isCleared(dirname(path)))
    const isRewritten = isCleared(file) || (saved !== undefined && !saved.appended && !saved.isResumed)
    if (at === undefined || at > entry.bytes || isRewritten || entry.type !== 'file') return entry
    return { ...entry, appended: { at, isNew: saved?.appended?.isNew ?? at === 0 } }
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
        this.#leftOut.reasons.delete(change.file)
        continue
      }
      this.#leftOut.reasons.set(change.file, isReadable ? `a job keeps at most ${bytes(maxBytes)} of files` : 'it cannot be read')
      if (files.has(path)) taken.removed.push(path)
    }
    return taken
  }

  async #update(id: string | undefined): Promise<void> {
    if (id === undefined || id > this.#snapshot.id) await this.#apply(await this.#init.store.locateSnapshot(id))
  }

  async #apply(chain: string[]): Promise<void> {
    const before = this.#snapshot
    const next = await Snapshot.read(chain, before)
    if (next.id <= before.id) return
    if (before === Snapshot.EMPTY) await this.#ignoreLeftovers(next)
    await this.#journal.read()
    for (const path of [...before.files.keys()].sort().reverse()) {
      if (next.files.get(path)?.entry.type !== before.files.get(path)!.entry.type) await this.#remove(path)
    }
    for (const path of [...next.files.keys()].sort()) {
      const [stored, { file }] = [next.files.get(path)!, this.#placeOf(path)]
      if (isSameVersion(stored.entry, before.files.get(path)?.entry) || (this.#awaited.get(file)?.snapshot ?? '') > next.id) continue
      if ((this.#ahead.get(path) ?? '') < next.id) await this.#place(stored)
      else this.#synced.set(file, stored.entry)
    }
    this.#snapshot = next
    await this.#release(next.id)
  }

  /** Ends the wait for the files of all snapshots up to `id`, and names those that have not arrived. */
  async #release(id: string): Promise<void> {
    const { cwd, output, node, log } = this.#init
    const lost: string[] = []
    for (const { entry, file, snapshot } of this.#awaited.list()) {
      if (snapshot > id || ![cwd, output].some(root => file.startsWith(`${root}/`))) continue
      const stored = this.#snapshot.files.get(entry.path)
      const hasArrived =
        stored !== undefined && (isSameTime(stored.entry.modified, entry.modified) || stored.entry.modified > entry.modified)
      // Within one generation, a later snapshot lacks a file only if the script has removed it.
      if (!hasArrived && !this.#snapshot.continues(snapshot)) lost.push(this.#placeOf(entry.path).own)
      // The script must not wait forever, so a file that cannot be written is missing, and named.
      if (stored !== undefined && this.#awaited.isPlaceholder(file)) await this.#place(stored).catch(() => lost.push(file))
      this.#awaited.release(file)
    }
    if (lost.length > 0)
      log('warn', [`the script's last save of ${named(lost)} was lost on its way to ${node}; any earlier version remains`])
  }

  /** An earlier worker on this node may have left files that the script has deleted since. They must not return as changes. */
  async #ignoreLeftovers({ files }: Snapshot): Promise<void> {
    const savedAt = [...files.values()].reduce((latest, { entry }) => Math.max(latest, entry.modified), 0)
    for (const { entry, file } of await this.#find()) {
      if (!files.has(entry.path) && entry.modified < Math.min(savedAt, this.#openedAt)) this.#synced.set(file, entry)
    }
  }

  async #remove(path: string): Promise<void> {
    const { root, own, file } = this.#placeOf(path)
    await ownFolders(root, dirname(own), this.#journal)
    const local = entryOf(file)
    const isSaved = [this.#snapshot.files.get(path)?.entry, this.#synced.get(file)].some(entry => isSameVersion(local, entry))
    if (local !== undefined && isSaved) await remove(file, local)
    this.#synced.delete(file)
  }

  /** @param discards - whether to replace even a newer file */
  async #place(stored: Stored, discards = false): Promise<void> {
    const { entry } = stored
    const { root, own, file } = this.#placeOf(entry.path)
    await ownFolders(root, entry.type === 'folder' ? own : dirname(own), this.#journal)
    const local = entryOf(file)
    // Another worker on this node may have written it.
    if (local === undefined || !this.#holds(file, local, entry)) {
      const isExtended = !entry.appended && local?.type === 'file' && (await extendFile(file, local.bytes, stored))
      if (!isExtended && !discards && !this.#mayReplace(file, local, entry)) return
      if (!isExtended && !(await this.#replace(stored, local))) return
    }
    if (entry.isResumed && entry.type === 'folder') this.#journal.add('given', file)
    if (entry.appended && !this.#journal.appended.has(file)) this.#journal.add('appended', file, entry.appended.at)
    this.#synced.set(file, entryOf(file) ?? entry)
  }

  /** Returns false if the file belongs behind a link of the user's that leads out of the project on this node. */
  async #replace(stored: Stored, local: Entry | undefined): Promise<boolean> {
    const { appended, path } = stored.entry
    const { root, own, file } = this.#placeOf(path)
    const kept = this.#journal.appended.get(file)
    if (appended !== undefined && kept === 0 && local === undefined) await writeFile(file, '')
    if (
      appended !== undefined &&
      kept !== undefined &&
      (local?.type === 'file' ? local.bytes >= kept : local === undefined && kept === 0)
    ) {
      await replaceEnd(file, kept, stored)
      return true
    }
    try {
      await placeFile(root, own, stored)
    } catch (error) {
      if (!(error instanceof InvalidParametersError)) throw error
      this.#init.log('warn', [`the script will not find ${own} on ${this.#init.node}, because ${error.message}`])
      return false
    }
    if (appended !== undefined && kept !== undefined && kept !== appended.at) this.#journal.add('rewritten', file)
    return true
  }

  /** Whether a local file has a version. What precedes the appended bytes may differ between nodes. */
  #holds(file: string, local: Entry, version: Version): boolean {
    const { at } = version.appended ?? {}
    const shift = at === undefined ? 0 : at - (this.#journal.appended.get(file) ?? at)
    return isSameVersion({ ...local, bytes: local.bytes + shift }, version)
  }

  #mayReplace(file: string, local: Entry | undefined, entry: Entry): boolean {
    if (local === undefined || local.type === 'folder') return local === undefined
    const isOnlyOpened = local.bytes === this.#journal.appended.get(file)
    return (
      local.modified < entry.modified || isOnlyOpened || isSameVersion(local, this.#synced.get(file)) || this.#written.isGiven(file, local)
    )
  }

  /** Returns where a snapshot's path is on this node. */
  #placeOf(path: string): { root: string; own: string; file: string } {
    const [, top, own = ''] = /^(project|output)\/(.+)$/s.exec(path) ?? []
    const root = top === 'project' ? this.#init.cwd : top && this.#init.output
    if (!root || own.split('/').includes('..')) throw new MalformedError(`a snapshot cannot have the path ${JSON.stringify(path)}`)
    return { root, own, file: join(root, own) }
  }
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
