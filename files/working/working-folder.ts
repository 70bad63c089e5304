import { lstatSync } from 'node:fs'
import { mkdir, realpath, rm, rmdir, writeFile } from 'node:fs/promises'
import { basename, dirname, join, relative } from 'node:path'
import pLimit from 'p-limit'
import { MalformedError } from '../../common/index.ts'
import { bytes } from '../../common/text/index.ts'
import { type Entry, HELD, isSameTime, isSameVersion, Journal, named, ownFolders, totalBytes } from '../projects/index.ts'
import { noteGiven } from '../projects/journal.ts'
import { databaseOf, isWholeDatabase } from '../snapshots/databases.ts'
import { isLog } from '../snapshots/logs.ts'
import { extendFile, LARGE_FILE_BYTES, linkFromSibling, makeFolders, overwriteFile, placeFile, replaceEnd } from '../snapshots/place.ts'
import { isWorking, MAX_SNAPSHOT_BYTES, Snapshot, type Stored, type Version } from '../snapshots/snapshot.ts'
import { linkAlias } from './aliases.ts'
import { hasEarlierBytes, withAppendHint } from './appended.ts'
import { AwaitedFiles } from './awaited-files.ts'
import { ChangedOriginals } from './changed-originals.ts'
import { canRead, isIntact, withoutOpen } from './complete-files.ts'
import { Inputs } from './inputs.ts'
import { LeftOut, type LeftOutInit } from './left-out.ts'
import { placesNamedBy, Surroundings } from './surroundings.ts'
import { type Change, type Changes, entryOf, isText, WrittenFiles } from './written-files.ts'

/** How often a snapshot is tried while files change during the copy. */
const SAVE_ATTEMPTS = 3
const MAX_NAMED_LOSSES = 40

/** The node's side of a job's snapshots. */
export interface SnapshotStore {
  /** Returns the local paths of a snapshot's chain, which the node fetches if necessary. Without an id, that is the newest snapshot. */
  locateSnapshot(id?: string, options?: { priority: 'background' | 'awaited' }): Promise<string[]>
  /** Announces a file of the job. Unless `waits` is false, it also waits until another node has a copy. */
  offer(name: string, options?: { waits: boolean }): Promise<void>
}

export interface WorkingFolderInit extends LeftOutInit {
  /** Whether no other worker's script uses the folders. */
  isExclusive?: boolean
  /** The trainer's `job.output_dir`. */
  output?: string | undefined
  store: SnapshotStore
  /** @default MAX_SNAPSHOT_BYTES */
  maxBytes?: number
}

export interface SaveOptions {
  generation?: number
  /** Whether the count in a snapshot's id goes on from that of earlier generations. */
  keepsCount?: boolean
  /** The snapshot to build on. @default the newest one that the node knows of */
  after?: string | undefined
  /** Whether the script has ended, so that files which are still open count as complete. */
  isSettled?: boolean
  /** The steps that an attached script has taken. */
  step?: number | undefined
  /** The paths that reach the user in another way. */
  omit?: readonly string[]
}

/** How a snapshot differs from the one before it. */
export interface Difference {
  id: string
  /** The id of that earlier snapshot. */
  after: string
  changed: Version[]
  removed: string[]
}

/** Keeps the folders in which a script works on one node equal to the job's latest snapshot, and adds what the script writes to that. */
export class WorkingFolder {
  readonly journal: Journal
  readonly surroundings: Surroundings | undefined
  /** With it, the folders stay as they are when another worker takes a snapshot, and the next one undoes that. */
  isAuthoritative = false
  readonly #init: WorkingFolderInit
  readonly #originals: ChangedOriginals
  readonly #written: WrittenFiles
  readonly #inputs: Inputs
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
  /** The large data that the script has made before its first step, each with its time. */
  readonly #prepared = new Map<string, number>()
  /** The open databases that have missed a version, because the script may have been using them. */
  readonly #outdated = new Set<string>()
  #isClosed = false

  private constructor(init: WorkingFolderInit, journal: Journal, written: WrittenFiles) {
    this.#init = init
    this.journal = journal
    this.#written = written
    this.#inputs = new Inputs(journal, init, () => this.#snapshot)
    this.#awaited = new AwaitedFiles(dirname(journal.path))
    this.#originals = new ChangedOriginals(journal)
    this.surroundings = init.location && new Surroundings(journal, init, init.location, placesNamedBy(init))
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
  get entries(): Version[] {
    return Array.from(this.#snapshot.working.values(), ({ entry }) => entry)
  }

  /** Brings the folders up to a snapshot. It keeps files that are newer. @param id - @default the newest */
  update(id?: string): Promise<void> {
    return this.#inTurn(() => this.#update(id))
  }

  /**
   * Like {@link update} or {@link receive}, for a script that runs the same steps as the snapshot's. The node may get a later snapshot in
   * its place. If the script has yet to run the step of that one, it would trip over its own results, so it gets only the awaited files.
   *
   * @param isReached - returns whether the script has run the step of a snapshot
   */
  async updateInStep(id: string, priority: 'background' | 'awaited', isReached: (id: string) => boolean): Promise<void> {
    try {
      const chain = id > this.#snapshot.id ? await this.#init.store.locateSnapshot(id, { priority }) : []
      await this.#inTurn(async () => {
        const next = await Snapshot.read(chain, this.#snapshot)
        if (next.id <= this.#snapshot.id || isReached(next.id) || !next.continues(id)) return await this.#apply(chain)
        for (const { entry, file } of this.#awaited.list().filter(({ snapshot }) => snapshot <= next.id)) {
          const stored = next.working.get(entry.path)
          if (stored !== undefined) await this.#place(stored)
          this.#awaited.release(file)
        }
      })
    } finally {
      await this.#inTurn(() => this.#release(id))
    }
  }

  /** Like {@link update}, for a script that has been stopped. It also discards what no snapshot has, because that may be incomplete. */
  restore(id?: string): Promise<void> {
    return this.#inTurn(async () => {
      await this.#update(id)
      const { changed, removed } = await this.#changes()
      const { cwd } = this.#init
      const inputs = (this.surroundings?.deletions.find() ?? []).map(path => join(cwd, path))
      for (const path of removed) await this.#place(this.#snapshot.files.get(path)!)
      for (const { entry, file } of changed.toReversed()) {
        const saved = this.#snapshot.files.get(entry.path)
        if (isLog(entry.path) || this.#leftOut.reasons.has(file)) continue
        if (saved !== undefined) await this.#place(saved, true)
        else if (this.journal.given.has(file) || this.journal.borrowed.has(file)) inputs.push(file)
        else await remove(file, entry)
      }
      for (const file of inputs.sort()) {
        const [own, source] = [relative(cwd, file), await this.#inputs.sourceOf(file)]
        if (source === undefined || ['project', 'deleted'].some(top => this.#snapshot.files.has(`${top}/${own}`))) continue
        if (!(await this.#enter(cwd, dirname(own)))) continue
        if (entryOf(file)?.type !== source.entry.type) await rm(file, { recursive: true, force: true })
        await placeFile(cwd, own, source)
        noteGiven(this.journal.add, file)
      }
    })
  }

  /**
   * Gives a script that waits the snapshot's version of every file. Whatever else it has written or deleted stays so, but is no result.
   *
   * @param touched - if other scripts use the folders: the paths in the project that this one has written. Others are only put back if missing.
   */
  overlay(touched?: ReadonlySet<string>): Promise<void> {
    return this.#inTurn(async () => {
      await this.journal.read()
      const isAffected = (path: string): boolean =>
        touched === undefined || touched.has(this.#placeOf(path).own) || entryOf(this.#placeOf(path).file) === undefined
      await this.#impose([...this.#snapshot.working.keys()].filter(isAffected))
      this.surroundings?.deletions.ignoreAll()
      if (touched !== undefined) return
      this.journal.rewritten.clear()
      for (const { entry, file } of await this.#find())
        if (!this.journal.held.get(file) || this.#snapshot.working.has(entry.path)) this.#synced.set(file, entry)
    })
  }

  /** Like {@link overlay}, for some of the snapshot's paths, and for the databases that have missed a version. */
  impose(paths: readonly string[] = []): Promise<void> {
    return this.#inTurn(() => this.#impose([...paths, ...this.#outdated]))
  }

  /** Makes the script's own names in the project stand for the job's. See aliases.ts. */
  link(pairs: readonly [string, string][], isShared: boolean): Promise<void> {
    const { cwd } = this.#init
    return this.#inTurn(async () => {
      await this.journal.read()
      for (const [own, path] of pairs) {
        const [alias, target] = [join(cwd, own), join(cwd, path)]
        if (this.journal.given.has(alias) || this.#snapshot.working.has(`project/${own}`)) continue
        if (!(await this.#enter(cwd, dirname(own), false)) || !(await this.#enter(cwd, path, false))) continue
        if (!linkAlias(alias, target, isShared)) continue
        const link = join(await realpath(dirname(alias)), basename(alias))
        this.journal.add('aliases', link)
        for (const kind of ['held', 'appended'] as const) {
          for (const [file, value] of [...this.journal[kind]])
            if (`${file}/`.startsWith(`${link}/`)) this.journal.add(kind, target + file.slice(link.length), value)
        }
      }
    })
  }

  /** Puts only what the job's first script has found into the folders: earlier results, and the files of a resumed run. */
  placeInputs(id?: string): Promise<void> {
    return this.#inTurn(async () => {
      const snapshot = await Snapshot.read(await this.#init.store.locateSnapshot(id))
      for (const [path, stored] of snapshot.below('earlier')) await this.#placeEarlier(path, stored)
      for (const stored of snapshot.working.values()) if (stored.entry.isResumed) await this.#place(stored)
    })
  }

  notePrepared(changes: readonly Change[]): void {
    for (const own of Map.groupBy(changes, ({ entry }) => entry.path.split('/')[1]).values()) {
      if (totalBytes(own.map(({ entry }) => entry)) < LARGE_FILE_BYTES) continue
      for (const { file, entry } of own) this.#prepared.set(file, entry.modified)
    }
  }

  /** Returns the files that the script keeps open, and that have no meaning until it closes them. */
  async unfinished(): Promise<string[]> {
    const files: string[] = []
    for (const [file, isOpen] of this.journal.held) if (isOpen && !file.endsWith('-shm') && !(await this.#canFollow(file))) files.push(file)
    return files
  }

  /** Returns the folders outside its project in which the script has written. */
  outside(): string[] {
    return this.#leftOut.outsideFolders(this.journal)
  }

  /** Waits for the changes in progress, and applies no further snapshot. */
  async close(): Promise<void> {
    this.#isClosed = true
    await this.#inTurn(() => {})
  }

  /** Makes the script wait if it opens a file of a snapshot that is still on its way. {@link receive} ends that. */
  expect({ id, changed, removed }: Difference): Promise<void> {
    return this.#inTurn(async () => {
      if (id <= this.#snapshot.id || this.isAuthoritative || this.#isClosed) return
      await this.journal.read()
      for (const path of removed.toSorted().reverse()) {
        this.#awaited.release(this.#placeOf(path).file)
        await this.#remove(path)
        this.#ahead.set(path, id)
      }
      for (const entry of changed) {
        const { root, own, file } = this.#placeOf(entry.path)
        if (!(await this.#enter(root, dirname(own)))) continue
        const local = entryOf(file)
        if (entry.type !== 'file') await this.#place({ entry, file, offset: 0 })
        if (this.journal.held.get(file) || (entry.isPrepared && local?.bytes === entry.bytes)) continue
        if (entry.type !== 'file' || isSameVersion(local, entry) || !this.#mayReplace(file, local, entry)) {
          this.#ahead.set(entry.path, id)
          continue
        }
        await makeFolders(root, own.split('/').slice(0, -1))
        const mayBeOpen =
          local?.type === 'file' &&
          (local.bytes === 0 || this.journal.appended.has(file) || (await isText({ entry: local, file, offset: 0 })))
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
  changes(): Promise<Changes> {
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
  take({
    generation = 0,
    keepsCount = false,
    after,
    isSettled = false,
    omit = [],
    step
  }: SaveOptions = {}): Promise<Difference | undefined> {
    return this.#inTurn(async () => {
      await this.#update(after)
      const busy = new Set(omit)
      if (isSettled) this.journal.add('saved', this.journal.path, Date.now())
      for (let attempt = 1; ; attempt++) {
        const own = await this.#changes()
        for (const [i, change] of own.changed.entries()) own.changed[i] = await this.#confirmed(change)
        const { changed, removed } = (await this.surroundings?.complete(own, this.#snapshot)) ?? own
        const complete = changed.filter(({ entry }) => !busy.has(entry.path)).map(change => this.#marked(change, step))
        const taken = this.#withinLimit(isSettled ? complete : await withoutOpen(complete), removed)
        this.#leftOut.report(
          this.journal,
          (await this.#originals.find(isSettled)).filter(file => !this.#awaited.isPlaceholder(file))
        )
        if (taken.changed.length + taken.removed.length === 0) return undefined
        try {
          return await this.#write({ generation, keepsCount }, taken)
        } catch (error) {
          const moving = taken.changed.filter(change => !isIntact(change))
          if (moving.length === 0 || attempt === SAVE_ATTEMPTS) throw error
          // The next snapshot has them.
          if (!isSettled) for (const { entry } of moving) busy.add(entry.path)
        }
      }
    })
  }

  #marked(change: Change, step: number | undefined): Change {
    const { file, entry } = change
    const grows = step !== undefined && (this.journal.appended.has(file) || this.journal.held.has(file))
    const isPrepared = isSameTime(entry.modified, this.#prepared.get(file))
    return { ...change, entry: { ...entry, ...(grows && { step }), ...(isPrepared && { isPrepared }) } }
  }

  async #write(numbering: { generation: number; keepsCount: boolean }, taken: Changes): Promise<Difference> {
    const { folder, store, node, log } = this.#init
    const { snapshot, name } = await this.#snapshot.write({ folder, ...numbering }, taken, async () => {
      const moving = taken.changed.find(change => !isIntact(change))
      if (moving !== undefined) throw new MalformedError(`${moving.file} changed while it was copied`)
    })
    // The node first hashes the archive, for which the script need not wait.
    this.#offers(() => store.offer(name, { waits: false })).catch(error => {
      log('warn', [`the script's latest files cannot leave ${node}: ${error.message}`])
    })
    const after = this.#snapshot.id
    this.#snapshot = snapshot
    const [changed, removed] = [taken.changed.filter(({ entry }) => isWorking(entry.path)), taken.removed.filter(isWorking)]
    for (const path of removed) this.#synced.delete(this.#placeOf(path).file)
    for (const { file, entry } of changed) this.#noteSaved(file, entry)
    await this.#release(snapshot.id)
    return { id: snapshot.id, after, changed: changed.map(({ entry }) => entry), removed }
  }

  #noteSaved(file: string, local: Entry): void {
    this.#synced.set(file, local)
    if (local.bytes >= LARGE_FILE_BYTES && this.journal.saved.get(file) !== local.modified) this.journal.add('saved', file, local.modified)
  }

  async #find(): Promise<Stored[]> {
    const { cwd, output } = this.#init
    const leaveOut = (file: string, reason?: string) => void this.#leftOut.reasons.set(file, reason)
    const inProject = await this.#written.find(cwd, 'project', leaveOut)
    return output === undefined ? inProject : [...inProject, ...(await this.#written.find(output, 'output', leaveOut))]
  }

  async #changes(): Promise<Changes> {
    const changed: Change[] = []
    for (const stored of (await this.#find()).sort((a, b) => (a.entry.path < b.entry.path ? -1 : 1))) {
      const { entry, file } = stored
      const saved = this.#snapshot.files.get(entry.path)?.entry
      if (saved !== undefined && this.#holds(file, entry, saved)) this.#synced.set(file, entry)
      else if (!isSameVersion(entry, this.#synced.get(file)))
        changed.push({
          ...stored,
          entry: withAppendHint(stored, this.journal, this.#snapshot),
          isText: this.#isAppendedBySteps(file) || (await isText(stored))
        })
    }
    const isRemoved = (path: string): boolean => {
      const { file } = this.#placeOf(path)
      return this.#synced.has(file) && entryOf(file) === undefined
    }
    return { changed, removed: [...this.#snapshot.working.keys()].filter(isRemoved) }
  }

  async #confirmed(change: Change): Promise<Change> {
    const { appended, ...whole } = change.entry
    const saved = this.#snapshot.files.get(whole.path)
    const synced = this.#synced.get(change.file)
    const hadSaved =
      saved !== undefined && synced !== undefined && !this.#ahead.has(whole.path) && this.#holds(change.file, synced, saved.entry)
    return appended === undefined || (await hasEarlierBytes(change, this.#inputs, saved, hadSaved)) ? change : { ...change, entry: whole }
  }

  /** Leaves out the largest files until the rest fits. Their earlier versions are removed, because they would pass for the present ones. */
  #withinLimit(changes: Change[], removed: string[]): Changes {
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
    if (next.id <= before.id || this.#isClosed) return
    if (this.isAuthoritative) return this.#disown(next)
    if (before === Snapshot.EMPTY) await this.#ignoreLeftovers(next)
    await this.journal.read()
    for (const path of [...before.working.keys()].sort().reverse()) {
      if (next.working.get(path)?.entry.type !== before.working.get(path)!.entry.type) await this.#remove(path)
    }
    for (const [path, stored] of next.below('earlier')) if (!before.files.has(stored.entry.path)) await this.#placeEarlier(path, stored)
    for (const [path, { entry }] of [...next.below('deleted')].reverse()) if (!before.files.has(entry.path)) await this.#removeGiven(path)
    for (const path of [...next.working.keys()].sort()) {
      const [stored, { file }] = [next.working.get(path)!, this.#placeOf(path)]
      if (isSameVersion(stored.entry, before.working.get(path)?.entry) || (this.#awaited.get(file)?.snapshot ?? '') > next.id) continue
      if ((this.#ahead.get(path) ?? '') < next.id) await this.#place(stored)
      else this.#synced.set(file, stored.entry)
    }
    this.#snapshot = next
    await this.#release(next.id)
  }

  /** Builds on a snapshot from the other side of a cut, of which every difference from the folders then counts as their change. */
  #disown(next: Snapshot): void {
    const foreign = [...next.working].filter(([path, { entry }]) => !isSameVersion(entry, this.#snapshot.working.get(path)?.entry))
    const paths = foreign.flatMap(([path, { entry }]) => (entry.type === 'folder' ? [] : this.#placeOf(path).own))
    this.#synced.clear()
    for (const [path, { entry }] of next.working) this.#synced.set(this.#placeOf(path).file, entry)
    this.#snapshot = next
    if (paths.length > 0)
      this.#init.log('warn', [`the job keeps the files of ${this.#init.node}, and discards another side's ${named(paths)}`])
  }

  async #placeEarlier(path: string, stored: Stored): Promise<void> {
    const { root, own, file } = this.#placeOf(`project/${path}`)
    const local = entryOf(file)
    if (this.#init.location === 'home' || (local !== undefined && !this.#written.isGiven(file, local))) return
    if (!(await this.#enter(root, dirname(own)))) return
    for (let folder = dirname(file); entryOf(folder) === undefined; folder = dirname(folder)) this.journal.add('given', folder)
    await this.#replace({ ...stored, entry: { ...stored.entry, path: `project/${path}` } }, local)
    noteGiven(this.journal.add, file)
  }

  async #removeGiven(path: string): Promise<void> {
    const { root, own, file } = this.#placeOf(`project/${path}`)
    if (!(await this.#enter(root, dirname(own)))) return
    const local = entryOf(file)
    if (local !== undefined && this.#written.isGiven(file, local)) await remove(file, local)
  }

  async #impose(paths: readonly string[]): Promise<void> {
    for (const path of paths.toSorted()) {
      const [stored, { root, own, file }] = [this.#snapshot.working.get(path), this.#placeOf(path)]
      if (!(await this.#enter(root, dirname(own)))) continue
      const local = entryOf(file)
      // A later version, or its removal, is on its way.
      if (this.#awaited.get(file) !== undefined || (this.#ahead.get(path) ?? '') > this.#snapshot.id) this.#synced.delete(file)
      else if (stored !== undefined && !(stored.entry.isPrepared && local?.bytes === stored.entry.bytes)) {
        // The whole file is placed, because the lines before the job's may be missing here.
        const { appended, ...whole } = stored.entry
        if (local !== undefined && local.type !== whole.type && local.type !== 'link') await rm(file, { recursive: true })
        await this.#place({ ...stored, entry: whole }, true)
        if (appended !== undefined) this.journal.appended.set(file, appended.at)
        this.journal.rewritten.delete(file)
      }
    }
  }

  /** Whether an attached script keeps a file open to append to it. It flushes such a file after each step. */
  #isAppendedBySteps(file: string): boolean {
    return this.journal.held.get(file) === HELD.appending
  }

  /** Whether an open file is whole between two steps, so that one trainer can continue another's. */
  async #canFollow(file: string): Promise<boolean> {
    const entry = entryOf(file)
    if (entry === undefined || this.journal.held.get(file) === HELD.text || this.#isAppendedBySteps(file)) return true
    return isWholeDatabase(file) || (await isText({ entry, file, offset: 0 }))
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
      log('warn', [
        `the script's last save of ${named(lost, MAX_NAMED_LOSSES)} was lost on its way to ${node}; any earlier version remains`
      ])
  }

  /** An earlier worker on this node may have left files that the script has deleted since. They must not return as changes. */
  async #ignoreLeftovers({ files }: Snapshot): Promise<void> {
    const savedAt = [...files.values()].reduce((latest, { entry }) => Math.max(latest, entry.modified), 0)
    for (const { entry, file } of (await this.#find()).reverse()) {
      if (files.has(entry.path) || entry.modified >= Math.min(savedAt, this.#openedAt)) continue
      // A download keeps the time that it had on its server, but not that of its status.
      const isOfEarlierScript = this.#init.isExclusive && lstatSync(file).ctimeMs < this.#openedAt
      if (isOfEarlierScript && !this.journal.given.has(file)) await remove(file, entry)
      else this.#synced.set(file, entry)
    }
  }

  async #remove(path: string): Promise<void> {
    const { root, own, file } = this.#placeOf(path)
    if (!(await this.#enter(root, dirname(own)))) return
    const local = entryOf(file)
    const isSaved = [this.#snapshot.files.get(path)?.entry, this.#synced.get(file)].some(entry => isSameVersion(local, entry))
    if (local !== undefined && isSaved) await remove(file, local)
    this.#synced.delete(file)
  }

  /** @param discards - whether to replace even a newer file */
  async #place(stored: Stored, discards = false): Promise<void> {
    const { entry } = stored
    const { root, own, file } = this.#placeOf(entry.path)
    if (!(await this.#enter(root, entry.type === 'folder' ? own : dirname(own)))) return
    // The job has come to use a name that was only an alias here.
    if (this.journal.aliases.has(file) && entryOf(file)?.type === 'link') await rm(file)
    const local = entryOf(file)
    this.#outdated.delete(entry.path)
    if (this.journal.held.get(file) && local?.type === 'file' && entry.type === 'file' && !this.#holds(file, local, entry)) {
      const isDatabase = databaseOf(file) !== undefined
      const isWhole = local.bytes === 0 || (await this.#canFollow(file))
      if (isDatabase && !(discards && isWhole)) this.#outdated.add(entry.path)
      if (!isWhole || this.#outdated.has(entry.path)) return
    }
    // Another worker on this node may have written it.
    if (local === undefined || !this.#holds(file, local, entry)) {
      const isExtended =
        !entry.appended &&
        !discards &&
        lstatSync(file, { throwIfNoEntry: false })?.nlink === 1 &&
        local?.type === 'file' &&
        (await extendFile(file, local.bytes, stored))
      if (!isExtended && !discards && !this.#mayReplace(file, local, entry)) return
      if (!isExtended) await this.#replace(stored, local)
    }
    if (entry.isResumed && entry.type === 'folder') this.journal.add('given', file)
    if (entry.appended && !this.journal.appended.has(file)) this.journal.add('appended', file, entry.appended.at)
    this.#noteSaved(file, entryOf(file) ?? entry)
  }

  async #replace(stored: Stored, local: Entry | undefined): Promise<void> {
    const { appended, path } = stored.entry
    const { root, own, file } = this.#placeOf(path)
    const kept = this.journal.appended.get(file)
    if (appended !== undefined && kept === 0 && local === undefined) await writeFile(file, '')
    if (
      appended !== undefined &&
      kept !== undefined &&
      (local?.type === 'file' ? local.bytes >= kept : local === undefined && kept === 0)
    ) {
      return await replaceEnd(file, kept, stored)
    }
    const isOpen = this.journal.held.get(file) && local?.type === 'file' && stored.entry.type === 'file'
    const copy = linkFromSibling(this.#init.folder, dirname(this.journal.path), file, stored)
    await (isOpen ? overwriteFile(file, stored) : placeFile(root, own, stored, { copy }))
    if (appended !== undefined && kept !== undefined && kept !== appended.at) this.journal.add('rewritten', file)
  }

  /** Whether a local file has a version. What precedes the appended bytes may differ between nodes. */
  #holds(file: string, local: Entry, version: Version): boolean {
    const { at } = version.appended ?? {}
    const shift = at === undefined ? 0 : at - (this.journal.appended.get(file) ?? at)
    return isSameVersion({ ...local, bytes: local.bytes + shift }, version)
  }

  #mayReplace(file: string, local: Entry | undefined, entry: Entry): boolean {
    if (local === undefined || local.type === 'folder') return local === undefined
    const isOnlyOpened = local.bytes === this.journal.appended.get(file)
    return (
      local.modified < entry.modified || isOnlyOpened || isSameVersion(local, this.#synced.get(file)) || this.#written.isGiven(file, local)
    )
  }

  /** Makes a folder ready for changes. Returns false if a link on the way leads to the user's own files, which only a delivery may change. */
  async #enter(root: string, folder: string, warns = true): Promise<boolean> {
    const link = await ownFolders(root, folder, this.journal)
    if (link !== undefined && warns) this.#leftOut.reportLink(link)
    return link === undefined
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
