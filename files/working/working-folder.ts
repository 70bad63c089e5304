import { existsSync } from 'node:fs'
import { mkdir, realpath } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import pLimit from 'p-limit'
import { merge, removeEntry, type Target } from '../merge/merge.ts'
import { isSameRevision } from '../merge/plan-core.ts'
import { parentsOf } from '../projects/entry.ts'
import { type Entry, entryOf, HELD, isSameTime, isSameVersion, Journal, named } from '../projects/index.ts'
import { startsWith } from '../snapshots/compare.ts'
import { isHdf5 } from '../snapshots/databases.ts'
import { isLog } from '../snapshots/logs.ts'
import { filesInUse } from '../snapshots/open-files.ts'
import { makeFolders } from '../snapshots/place.ts'
import { Snapshot } from '../snapshots/snapshot.ts'
import type { Stored, Version } from '../snapshots/stored.ts'
import { linkAlias } from './aliases.ts'
import { AwaitedFiles } from './awaited-files.ts'
import { findChanges } from './changes.ts'
import { Checkout } from './checkout.ts'
import { discardChanges } from './discard.ts'
import { Locator } from './locator.ts'
import { lostRecordOf, stillLost } from './lost-saves.ts'
import { type OutsidePlace, outsidePlaces } from './outside.ts'
import { cutLogs, logRecordsFor } from './outside-logs.ts'
import type { Read } from './reads.ts'
import { linksAmong, type PathPair } from './saved-paths.ts'
import { placesNamedBy, SideEffects } from './side-effects.ts'
import { SmallFiles } from './small-files.ts'
import { type Difference, type SaveOptions, SnapshotWriter, type SnapshotWriterInit } from './snapshot-writer.ts'
import { undoAfter } from './undo-log.ts'
import { type Change, type Changes, isText, PRIVATE_COPY, WrittenFiles } from './written-files.ts'

const MAX_NAMED_LOSSES = 40

export interface WorkingFolderInit extends SnapshotWriterInit {
  /** Whether no other worker's script uses the folders. */
  isExclusive?: boolean
}

export interface UpdateOptions {
  /**
   * With it, the folders stay usable while the snapshot is fetched. The script's wait for its files then ends even if the fetch fails, and
   * those files return to their earlier versions.
   */
  priority?: 'background' | 'awaited'
  /**
   * Returns whether the script has run the step of a snapshot. The node may get a later snapshot than it has asked for, and a script that
   * has yet to run that step would trip over its own results. It then gets only the files that it awaits.
   */
  isReached?: ((id: string) => boolean) | undefined
  /**
   * What becomes of the script's own changes. By default, a file stays if it is newer than the snapshot's.
   *
   * - `overwrite` gives the snapshot's version to `paths`, and to the open databases that have missed a version.
   * - `ignore` gives it to every file. Whatever else the script has written or deleted stays so, but is no result. If other scripts use the
   *   folders, `paths` are those that this one has written, and the others are only put back if they are missing.
   * - `discard` also undoes what no snapshot has, because the script has been stopped and that may be incomplete.
   */
  changes?: 'overwrite' | 'ignore' | 'discard' | undefined
  /** These are paths of a snapshot, such as `project/out/model.pt`. */
  paths?: readonly string[] | undefined
}

/**
 * Keeps the folders in which a script works on one node equal to the job's latest snapshot, and adds what the script writes to that.
 * Its methods choose the paths and the winner of a merge, and merge/plan-core.ts decides what happens to each file.
 */
export class WorkingFolder {
  readonly journal: Journal
  readonly sideEffects: SideEffects
  readonly locator: Locator
  /** With it, the folders stay as they are when another worker takes a snapshot, and the next one undoes that. */
  isAuthoritative = false
  readonly #init: WorkingFolderInit
  readonly #checkout: Checkout
  readonly #writer: SnapshotWriter
  readonly #written: WrittenFiles
  readonly #awaited: AwaitedFiles
  readonly #small: SmallFiles
  readonly #inTurn = pLimit(1)
  /** What an earlier worker on this node had from the job's snapshots, as this one has found it. */
  #leftovers: Stored[] = []
  /** The last snapshot that a trainer on this node has announced for each file. The script may have changed or removed the file since. */
  readonly #ahead = new Map<string, string>()
  /** The earlier results that are here ahead of their snapshot, or have come with it. */
  readonly #placedEarlier = new Set<string>()
  #isClosed = false

  private constructor(init: WorkingFolderInit, checkout: Checkout, written: WrittenFiles) {
    const { journal } = checkout
    this.#init = init
    this.journal = journal
    this.locator = new Locator(init.store)
    this.#checkout = checkout
    this.#written = written
    this.#awaited = new AwaitedFiles(dirname(journal.path))
    this.#small = new SmallFiles(checkout)
    this.sideEffects = new SideEffects(journal, init, init.location, placesNamedBy(init))
    this.#writer = new SnapshotWriter(init, checkout, this.sideEffects, this.#awaited)
    checkout.leftOut.report(journal)
  }

  static async open(given: WorkingFolderInit): Promise<WorkingFolder> {
    if (given.output !== undefined) await mkdir(given.output, { recursive: true })
    const init = { ...given, output: given.output && (await realpath(given.output)) }
    const checkout = new Checkout(init, new Journal(init.journal))
    const written = await WrittenFiles.open(checkout.journal, async (file, entry) => {
      // A script may put back what it was given after a snapshot has got another version.
      const saved = entry.type === 'link' ? undefined : checkout.bases.get(entry.path)?.version
      const isResult =
        saved !== undefined && (entry.type === 'file' || saved.type !== 'folder' || (saved.mode ?? entry.mode) !== entry.mode)
      const isMadeAgain = entry.type === 'folder' && checkout.snapshot.files.has(entry.path.replace(/^\w+/, 'deleted'))
      const isUndone = checkout.unsaved.has(file) && checkout.snapshot.files.has(entry.path)
      return !isResult && !isMadeAgain && !isUndone && (await checkout.inputs.isUnchanged(file, entry))
    })
    const folder = new WorkingFolder(init, checkout, written)
    const { tracked, given: submitted, modes, dangling } = checkout.journal
    // Of the given paths, only links have a time and no mode.
    for (const [link, modified] of init.location === 'away' ? submitted : [])
      if (modified > 0 && !modes.has(link) && !dangling.has(link) && !existsSync(link)) checkout.journal.add('dangling', link)
    if (tracked.size > 0) folder.#leftovers = (await folder.#find()).filter(({ file }) => tracked.has(file))
    return folder
  }

  /** The snapshot that the folders hold. */
  get snapshot(): Snapshot {
    return this.#checkout.snapshot
  }

  /** The entries of that snapshot. */
  get entries(): Version[] {
    return Array.from(this.snapshot.working.values(), ({ entry }) => entry)
  }

  /** The newest snapshot of which the script awaits a file, or an empty string. */
  get awaitedId(): string {
    return (
      this.#awaited
        .list()
        .map(({ snapshot }) => snapshot)
        .sort()
        .at(-1) ?? ''
    )
  }

  /** Brings the folders up to a snapshot, unless they hold that or a later one. @param id - @default the newest */
  async update(id?: string, { priority, isReached, changes, paths }: UpdateOptions = {}): Promise<void> {
    try {
      const chain = priority && (await this.#locate(id, priority))
      await this.#inTurn(async () => {
        const next = await Snapshot.read(chain ?? (await this.#locate(id)), this.snapshot)
        const isEarly = next.id > this.snapshot.id && isReached?.(next.id) === false && next.continues(id ?? next.id)
        await (isEarly ? this.#placeAwaited(next) : this.#advance(next))
        if (changes === 'overwrite') await this.#overwrite([...(paths ?? []), ...this.#checkout.outdated])
        if (changes === 'ignore') await this.#ignoreChanges(paths && new Set(paths))
        if (changes === 'discard') await discardChanges(this.#checkout, await this.#changes(), this.sideEffects.deletions.reset())
      })
    } finally {
      if (priority !== undefined) await this.#inTurn(() => this.#release(id ?? this.snapshot.id))
    }
  }

  /** Gives the script those awaited files of a snapshot that need none of its large ones. */
  async placeSmall(id: string): Promise<void> {
    const archives = await this.locator.locate(id, { priority: 'background', onlyArchives: true })
    await this.#inTurn(async () => {
      if (!this.isAuthoritative && !this.#isClosed) await this.#small.place(await Snapshot.read(archives, this.snapshot), this.#awaited)
    })
  }

  /**
   * Continues the files of a main trainer whose last saves may be lost. The next snapshot has the small ones that have arrived.
   *
   * @param announced - the versions in its snapshots that have not arrived
   * @param unsaved - the paths that it has written since those
   * @returns the paths that lack their last save. The end of a log does not count.
   */
  salvage(announced: readonly Version[], unsaved: readonly string[]): Promise<string[]> {
    return this.#inTurn(async () => {
      await this.#small.salvage()
      const { entryOf: local } = this.#checkout
      const own = new Set((await this.#changes()).changed.map(({ entry }) => entry.path))
      const isLost = ({ path, modified }: Version) =>
        !isSameTime(local(path)?.modified ?? 0, modified) && (local(path)?.modified ?? 0) < modified
      const saves = announced.filter(entry => entry.type === 'file' && !entry.step && !entry.isPrepared && isLost(entry))
      const isSave = (path: string) => local(path)?.type !== 'folder' && !this.snapshot.files.get(path)?.entry.step && !own.has(path)
      return [...new Set([...saves.map(({ path }) => path), ...unsaved.filter(isSave)])].filter(path => !isLog(path))
    })
  }

  /** Takes a snapshot that only says which saves are lost. See lost-saves.ts. */
  noteLost(paths: readonly string[], options: SaveOptions): Promise<Difference | undefined> {
    return this.#inTurn(() =>
      this.#writer.takeRecords(
        paths.map(path => lostRecordOf(this.snapshot, path)),
        options
      )
    )
  }

  /** @see stillLost */
  stillLost(): string[] {
    return stillLost(this.#checkout)
  }

  /** Undoes what a stopped script has done since the last snapshot, except to some files. */
  discardAllBut(files: readonly string[]): Promise<void> {
    const stays = ({ file }: Stored): boolean => files.some(kept => `${kept}/`.startsWith(`${file}/`))
    return this.#inTurn(async () => discardChanges(this.#checkout, await this.#changes(), this.sideEffects.deletions.reset(), stays))
  }

  /** Makes the script's own names in the project stand for the job's. See aliases.ts. */
  link(pairs: readonly [string, string][], isShared: boolean): Promise<void> {
    const { cwd } = this.#init
    return this.#inTurn(async () => {
      await this.journal.read()
      for (const [own, path] of pairs) {
        const [alias, target] = [join(cwd, own), join(cwd, path)]
        if (this.journal.given.has(alias) || this.snapshot.working.has(`project/${own}`)) continue
        if (!(await this.#checkout.enter(cwd, dirname(own), false)) || !(await this.#checkout.enter(cwd, path, false))) continue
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

  /** Returns the script's own paths that stand for the job's, each with its target. */
  aliases(): PathPair[] {
    return linksAmong(this.journal.aliases.keys())
  }

  /** Puts only what the job's first script has found into the folders: earlier results, and the files of a resumed run. */
  placeInputs(id?: string): Promise<void> {
    return this.#inTurn(async () => {
      const snapshot = await Snapshot.read(await this.#init.store.locateSnapshot(id))
      this.#placedEarlier.clear()
      await this.#placeEarlier(snapshot, Snapshot.EMPTY)
      await this.#checkout.merge(new Map([...snapshot.working].filter(([, { entry }]) => entry.isResumed)), 'newer', snapshot)
    })
  }

  /** Adds results of earlier jobs to the job's files at once, and returns the id of a snapshot that has them. */
  async sendEarlier(reads: readonly Read[], options: SaveOptions): Promise<string> {
    await this.#inTurn(() => this.#writer.takeEarlier(reads, options))
    await this.replicate()
    return this.snapshot.id
  }

  /** Puts only the earlier results of a snapshot into the folders, because the script may not have reached its step. */
  async placeEarlier(id: string): Promise<void> {
    const chain = await this.#locate(id, 'awaited')
    await this.#inTurn(async () => this.#placeEarlier(await Snapshot.read(chain, this.snapshot), this.snapshot))
  }

  /** Returns those of some paths in the project that are absent here, although the job has neither deleted nor written them. */
  async missingInputs(paths: readonly string[]): Promise<string[]> {
    await this.journal.read()
    const { removed, moved } = this.journal
    const fileOf = (path: string): string => join(this.#init.cwd, path)
    const isGone = (path: string) => removed.has(fileOf(path)) || moved.has(fileOf(path)) || this.snapshot.files.has(`deleted/${path}`)
    const isAbsent = (path: string) => entryOf(fileOf(path)) === undefined && !this.snapshot.working.has(`project/${path}`)
    return paths.filter(path => isAbsent(path) && ![...parentsOf(path), path].some(isGone))
  }

  /** Makes folders in the project that count as given to the script. */
  addInputFolders(paths: readonly string[]): Promise<void> {
    const { cwd } = this.#init
    return this.#inTurn(async () => {
      for (const path of new Set(paths.flatMap(path => [...parentsOf(path), path]))) {
        if (entryOf(join(cwd, path)) !== undefined || !(await this.#checkout.enter(cwd, dirname(path), false))) continue
        await mkdir(join(cwd, path), { recursive: true })
        this.journal.add('given', join(cwd, path))
      }
    })
  }

  /** Returns the paths of a resumed run's logs that the script has begun anew, as with `open(path, "w")` above its loop. */
  async restartedLogs(): Promise<string[]> {
    await this.journal.read()
    const paths: string[] = []
    for (const [path, stored] of this.snapshot.working) {
      const file = this.#checkout.fileOf(path)
      const local = stored.entry.isResumed && this.journal.rewritten.has(file) ? entryOf(file) : undefined
      if (local?.type !== 'file' || stored.entry.type !== 'file') continue
      const isOpen = this.journal.held.get(file) === HELD.text || this.journal.held.get(file) === HELD.appending
      // A script may also write a table's header, close the file, and append to it later.
      const hasOnlyStart = async () =>
        (local.bytes === 0 || (await isText({ entry: local, file, offset: 0 }))) && (await startsWith(file, stored, local.bytes))
      if (isOpen || isLog(path) || (await hasOnlyStart())) paths.push(path)
    }
    return paths
  }

  notePrepared(changes: readonly Change[]): void {
    this.#writer.notePrepared(changes)
  }

  /** Returns the files that the script keeps open, and that have no meaning until it closes them. */
  async unfinished(): Promise<string[]> {
    const { held, mapped } = this.journal
    const inUse = mapped.size === 0 ? undefined : await filesInUse(this.#init.root)
    const files = new Set([...mapped.keys()].filter(file => inUse!.get(file) === 'mapped'))
    for (const [file, isOpen] of held) if (isOpen && !file.endsWith('-shm') && !(await this.#checkout.canFollow(file))) files.add(file)
    return [...files]
  }

  /** Gives a script that waits the content that another's memory maps had after the same step. Returns those files. */
  continueMaps(step: number): Promise<string[]> {
    return this.#inTurn(async () => {
      const paths = this.entries.flatMap(({ path, mappedAt }) => (mappedAt === step ? path : []))
      this.#checkout.mayWriteMaps = true
      await this.#overwrite(paths).finally(() => (this.#checkout.mayWriteMaps = false))
      return paths.map(this.#checkout.fileOf)
    })
  }

  /** Notes that the script's start-up is over. */
  noteSteps(): void {
    this.journal.add('stepping', this.#init.root, Date.now())
  }

  /** Removes what an earlier script here has made in its steps, if the job lacks that. The next one may have to make it again. */
  dropUnsavedOfSteps(): Promise<void> {
    return this.#inTurn(async () => {
      const { stepping, held, mapped } = this.journal
      const since = stepping.get(this.#init.root)
      if (since === undefined) return
      for (const { entry, file } of (await this.#changes()).changed.toReversed()) {
        // No snapshot could take a file that was open.
        const mayHaveBeenOpen = held.has(file) || mapped.has(file) || (entry.type === 'file' && isHdf5(file))
        const isKept = this.snapshot.files.has(entry.path) || this.journal.given.has(file) || mayHaveBeenOpen
        if (!isKept && entry.modified >= since) await removeEntry(file, entry)
      }
    })
  }

  /** @see undoAfter */
  undoAfter(step: number): Promise<string[]> {
    return this.#inTurn(() => undoAfter(this.#checkout, step))
  }

  /** Takes a snapshot that only has the lengths of the logs outside the project, unless those are known. @see logRecordsFor */
  noteLogs(checkpoint: number | undefined, options: SaveOptions): Promise<Difference | undefined> {
    // The script is about to go on.
    const atCheckpoint = checkpoint === undefined ? undefined : logRecordsFor(this.#checkout, checkpoint)
    return this.#inTurn(() => this.#writer.takeRecords(atCheckpoint ?? logRecordsFor(this.#checkout), options))
  }

  /** @see cutLogs */
  cutLogs(step: number, folder: string): Promise<{ cut: string[]; kept: string[] }> {
    return this.#inTurn(() => cutLogs(this.#checkout, step, folder))
  }

  /** Whether the script has one of these files open already, so that nothing can make it wait for the new version. */
  async isReading(changed: readonly Version[]): Promise<boolean> {
    const files = changed.flatMap(entry =>
      entry.isInUse && !this.journal.mapped.has(this.#checkout.fileOf(entry.path)) && !this.#isPrepared(entry)
        ? this.#checkout.fileOf(entry.path)
        : []
    )
    const inUse = files.length === 0 ? undefined : await filesInUse(this.#init.root)
    return files.some(file => inUse!.has(file))
  }

  /** Whether a file must stay on this node, given its entry with a path in the script's folder. */
  async isSecret(file: string, entry: Entry): Promise<boolean> {
    return (await this.#written.isSecret(file, entry)) || (await this.sideEffects.copies.has(file, entry))
  }

  /** @see outsidePlaces */
  outsidePlaces(): OutsidePlace[] {
    return outsidePlaces(this.journal, this.#init, this.snapshot)
  }

  /** Waits for the changes in progress, and applies no further snapshot. */
  async close(): Promise<void> {
    this.#isClosed = true
    await this.#inTurn(() => {})
  }

  /** Makes the script wait if it opens a file of a snapshot that is still on its way. An {@link update} with a priority ends that. */
  expect({ id, changed, removed }: Difference): Promise<void> {
    return this.#inTurn(async () => {
      if (id <= this.snapshot.id || this.isAuthoritative || this.#isClosed) return
      await this.journal.read()
      const checkout = this.#checkout
      const { fileOf, entryOf } = checkout
      const files = new Map<string, Stored | undefined>(removed.map(path => [path, undefined]))
      for (const path of removed) this.#awaited.release(fileOf(path))
      for (const entry of changed) {
        const file = fileOf(entry.path)
        if (
          entry.type !== 'file' ||
          !(this.journal.held.get(file) || (this.journal.mapped.has(file) && entry.isInUse) || this.#isPrepared(entry))
        )
          files.set(entry.path, { entry, file, offset: 0 })
      }
      const perform: Target['perform'] = async (action, stored, observed) => {
        const isFile = stored?.entry.type === 'file'
        if (isFile && (action.type === 'replace' || action.type === 'overwrite')) return await this.#await(stored.entry, id)
        if (!isFile || action.type === 'remove') await checkout.perform(action, stored, observed)
        // An announcement lacks the deletions of given files, which may empty a folder that is in the way.
        const isPending =
          stored !== undefined && (action.type === 'remove' || (action.type === 'keep' && observed.local?.type === 'folder'))
        if (!isPending) this.#ahead.set(action.path, id)
      }
      await merge({ fileOf, entryOf, observe: (path, stored) => checkout.observe(path, stored, false), perform }, files, 'newer')
    })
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

  /** @see SnapshotWriter.replicate */
  replicate(options?: { waits?: boolean; givesWay?: boolean }): Promise<void> {
    return this.#writer.replicate(options)
  }

  /**
   * Takes a snapshot, and announces it to the other nodes.
   *
   * @returns undefined if nothing has changed
   * @throws MalformedError if files keep changing while they are copied
   */
  take(options: SaveOptions = {}): Promise<Difference | undefined> {
    return this.#inTurn(async () => {
      await this.#advance(await Snapshot.read(await this.#locate(options.after), this.snapshot))
      const difference = await this.#writer.take(() => this.#changes(), options)
      if (difference !== undefined) await this.#release(difference.id)
      return difference
    })
  }

  async #find(): Promise<Stored[]> {
    const { cwd, output } = this.#init
    const leaveOut = (file: string, reason?: string) => void this.#checkout.leftOut.reasons.set(file, reason)
    const inProject = await this.#written.find(cwd, 'project', leaveOut)
    const written = output === undefined ? inProject : [...inProject, ...(await this.#written.find(output, 'output', leaveOut))]
    // The script may have read a file and copied it during the search.
    await this.journal.read()
    const found: Stored[] = []
    for (const stored of written) {
      const { file, entry } = stored
      const isSaved = isSameVersion(entry, this.snapshot.files.get(entry.path)?.entry)
      if (!isSaved && (await this.sideEffects.copies.has(file, entry))) leaveOut(file, PRIVATE_COPY)
      else found.push(stored)
    }
    return found
  }

  async #changes(): Promise<Changes> {
    return await findChanges(this.#checkout, await this.#find())
  }

  async #locate(id: string | undefined, priority?: 'background' | 'awaited'): Promise<string[]> {
    return id === undefined || id > this.snapshot.id ? await this.locator.locate(id, priority && { priority }) : []
  }

  async #advance(next: Snapshot): Promise<void> {
    const before = this.snapshot
    if (next.id <= before.id || this.#isClosed) return
    if (this.isAuthoritative) return this.#disown(next)
    await this.journal.read()
    await this.#placeEarlier(next, before)
    const deleted = [...next.below('deleted')].flatMap(([path, { entry }]) => (before.files.has(entry.path) ? [] : `project/${path}`))
    const files = new Map<string, Stored | undefined>()
    // What the job has deleted since an earlier worker had it must not return as a change. Another script may have saved it again.
    for (const { entry, file } of this.#leftovers.splice(0).filter(({ entry }) => !next.files.has(entry.path))) {
      this.#checkout.bases.set(entry.path, { local: entry })
      if (this.#init.isExclusive && !this.journal.given.has(file)) files.set(entry.path, undefined)
    }
    const early = this.#small.overtake(next.id)
    for (const path of new Set([...before.working.keys(), ...deleted, ...next.working.keys(), ...early])) {
      const stored = next.working.get(path)
      if (this.#small.isAhead(path, next.id)) continue
      if (isSameRevision(stored?.entry, before.working.get(path)?.entry) && !early.has(path)) continue
      if ((this.#awaited.get(this.#checkout.fileOf(path))?.snapshot ?? '') > next.id) continue
      const ahead = this.#ahead.get(path) ?? ''
      if (stored === undefined ? ahead <= next.id : ahead < next.id) files.set(path, stored)
      else if (stored !== undefined) this.#assume(stored.entry)
    }
    await this.#checkout.merge(files, 'newer', next)
    for (const [path, id] of this.#ahead) if (id <= next.id) this.#ahead.delete(path)
    this.#checkout.snapshot = next
    await this.#release(next.id)
  }

  async #placeAwaited(next: Snapshot): Promise<void> {
    for (const { entry, file } of this.#awaited.list().filter(({ snapshot }) => snapshot <= next.id)) {
      const stored = next.working.get(entry.path)
      if (stored !== undefined) await this.#follow([stored])
      this.#awaited.release(file)
    }
  }

  async #ignoreChanges(touched: ReadonlySet<string> | undefined): Promise<void> {
    const { bases, fileOf } = this.#checkout
    await this.journal.read()
    const isAffected = (path: string): boolean => touched === undefined || touched.has(path) || entryOf(fileOf(path)) === undefined
    await this.#overwrite([...this.snapshot.working.keys()].filter(isAffected))
    this.sideEffects.deletions.ignoreAll()
    if (touched !== undefined) return
    this.journal.rewritten.clear()
    for (const { entry, file } of await this.#find()) {
      const isSettled = !this.journal.held.get(file) || this.snapshot.working.has(entry.path)
      if (isSettled && !isSameVersion(entry, bases.get(entry.path)?.local)) bases.set(entry.path, { local: entry })
    }
  }

  #follow(files: readonly Stored[]): Promise<void> {
    return merge(this.#checkout, new Map(files.map(stored => [stored.entry.path, stored])), 'newer')
  }

  /** Makes a version the base without placing it, so that whatever differs from it counts as a change. */
  #assume(version: Version): void {
    this.#checkout.bases.set(version.path, { version, local: version })
  }

  /** Whether this node's script has made the same data itself. */
  #isPrepared({ path, bytes, isPrepared }: Version): boolean {
    return isPrepared === true && this.#checkout.entryOf(path)?.bytes === bytes
  }

  async #await(entry: Version, snapshot: string): Promise<void> {
    const { root, own, file } = this.#checkout.placeOf(entry.path)
    await makeFolders(root, own.split('/').slice(0, -1))
    const local = entryOf(file)
    const mayBeOpen =
      local?.type === 'file' && (local.bytes === 0 || this.journal.appended.has(file) || (await isText({ entry: local, file, offset: 0 })))
    this.#awaited.add({ entry, file, snapshot }, mayBeOpen ? 'stays' : this.snapshot.files.has(entry.path) ? 'dropped' : 'aside')
  }

  /** Builds on a snapshot from the other side of a cut, of which every difference from the folders then counts as their change. */
  #disown(next: Snapshot): void {
    const foreign = [...next.working].filter(([path, { entry }]) => !isSameRevision(entry, this.snapshot.working.get(path)?.entry))
    const paths = foreign.flatMap(([path, { entry }]) => (entry.type === 'folder' ? [] : this.#checkout.placeOf(path).own))
    this.#checkout.bases.clear()
    for (const { entry } of next.working.values()) this.#assume(entry)
    this.#checkout.snapshot = next
    if (paths.length > 0)
      this.#init.log('warn', [`the job keeps the files of ${this.#init.node}, and discards another side's ${named(paths)}`])
  }

  /** The user's machine has the earlier results already. */
  async #placeEarlier(next: Snapshot, before: Snapshot): Promise<void> {
    if (this.#init.location === 'home') return
    const added = [...next.below('earlier')].filter(
      ([path, { entry }]) => !before.files.has(entry.path) && !before.files.has(`deleted/${path}`) && !this.#placedEarlier.has(path)
    )
    await this.#checkout.mergeInputs(new Map(added.map(([path, stored]) => [`project/${path}`, stored])), 'local')
    for (const [path] of added) this.#placedEarlier.add(path)
  }

  async #overwrite(paths: readonly string[]): Promise<void> {
    const { bases, fileOf } = this.#checkout
    const files = new Map<string, Stored>()
    for (const path of paths) {
      const stored = this.snapshot.working.get(path)
      // A later version, or its removal, is on its way.
      if (this.#small.isAhead(path, this.snapshot.id)) continue
      if (this.#awaited.get(fileOf(path)) !== undefined || (this.#ahead.get(path) ?? '') > this.snapshot.id) bases.delete(path)
      // The whole file is placed, because the lines before the job's may be missing here.
      else if (stored !== undefined && !this.#isPrepared(stored.entry))
        files.set(path, { ...stored, entry: { ...stored.entry, appended: undefined } })
    }
    if (files.size > 0) await this.#checkout.merge(files, 'job')
    for (const path of files.keys()) {
      const { appended } = this.snapshot.working.get(path)!.entry
      if (appended !== undefined) this.#checkout.noteAppended(fileOf(path), appended.at)
      this.journal.rewritten.delete(fileOf(path))
    }
  }

  /** Ends the wait for the files of all snapshots up to `id`, and names those that have not arrived. */
  async #release(id: string): Promise<void> {
    const { cwd, output, node, log } = this.#init
    const lost: string[] = []
    if (id > this.snapshot.id) this.#small.giveUp(id)
    for (const { entry, file, snapshot } of this.#awaited.list()) {
      if (snapshot > id || ![cwd, output].some(root => file.startsWith(`${root}/`))) continue
      const stored = this.snapshot.files.get(entry.path)
      const hasArrived =
        stored !== undefined && (isSameTime(stored.entry.modified, entry.modified) || stored.entry.modified > entry.modified)
      // Within one generation, a later snapshot lacks a file only if the script has removed it.
      if (!hasArrived && !this.snapshot.continues(snapshot)) lost.push(this.#checkout.placeOf(entry.path).own)
      // The script must not wait forever, so a file that cannot be written is missing, and named.
      if (stored !== undefined && this.#awaited.isPlaceholder(file)) await this.#follow([stored]).catch(() => lost.push(file))
      this.#awaited.release(file)
    }
    if (lost.length > 0)
      log('warn', [
        `the script's last save of ${named(lost, MAX_NAMED_LOSSES)} was lost on its way to ${node}; any earlier version remains`
      ])
  }
}
