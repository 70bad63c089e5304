/** Makes snapshots of what a script has changed, and hands them to the node. */
import { join, relative } from 'node:path'
import pLimit from 'p-limit'
import { MalformedError } from '../../common/index.ts'
import { bytes } from '../../common/text/index.ts'
import { freeBytesOf } from '../../system/disk/index.ts'
import { entryOf, isSameTime, named, totalBytes } from '../projects/index.ts'
import { databaseOf, isHdf5 } from '../snapshots/databases.ts'
import { isLog } from '../snapshots/logs.ts'
import { MIN_OBJECT_BYTES, missingAmong } from '../snapshots/objects.ts'
import { filesInUse, type Use } from '../snapshots/open-files.ts'
import { LARGE_FILE_BYTES } from '../snapshots/place.ts'
import { isWorking, MAX_SNAPSHOT_BYTES } from '../snapshots/snapshot.ts'
import type { Version } from '../snapshots/stored.ts'
import type { AwaitedFiles } from './awaited-files.ts'
import { ChangedOriginals } from './changed-originals.ts'
import { asVersion, touchedFolders } from './changes.ts'
import type { Checkout, CheckoutInit } from './checkout.ts'
import { beingWritten, canRead, isIntact } from './complete-files.ts'
import { distrustMapped } from './mapped-files.ts'
import { Purges } from './purges.ts'
import { asEarlier, type Read } from './reads.ts'
import type { SideEffects } from './side-effects.ts'
import { type UndoOptions, undoRecordsFor } from './undo-log.ts'
import type { Change, Changes } from './written-files.ts'

/** How often a snapshot is tried while files change during the copy. */
const SAVE_ATTEMPTS = 3

/** The node's side of a job's snapshots. */
export interface SnapshotStore {
  /** Returns the local paths of a snapshot's chain, which the node fetches if necessary. Without an id, that is the newest snapshot. */
  locateSnapshot(
    id?: string,
    options?: { priority?: 'background' | 'awaited'; onlyArchives?: boolean; mayBeLost?: boolean }
  ): Promise<string[]>
  /** Announces a file of the job. Unless `waits` is false, it also waits until another node has a copy. */
  offer(name: string, options?: { waits: boolean; givesWay?: boolean }): Promise<void>
  /** Says that somebody now waits for the offers that give way to the script. */
  hurry?(): Promise<void>
}

export interface SnapshotWriterInit extends CheckoutInit {
  store: SnapshotStore
  /** @default MAX_SNAPSHOT_BYTES */
  maxBytes?: number
  /** Whether the job's command is another program than Python, so that the audit hook may not see what it does. */
  isUnwatched?: boolean | undefined
}

export interface SaveOptions {
  generation?: number
  /** Whether the count in a snapshot's id goes on from that of earlier generations. */
  keepsCount?: boolean
  /** The snapshot to build on. @default the newest one that the node knows of */
  after?: string | undefined
  /** Whether the script has ended, so that files which are still open count as complete. */
  isSettled?: boolean
  /** Whether the job ends with this snapshot, so that its objects may stay hard links to the script's files. */
  isLast?: boolean
  /** Whether to wait until the node can no longer drop the snapshot, because other nodes will build on it. */
  awaitsCopies?: boolean
  /** For a script that waits between two steps: how many bytes of its memory maps to save, and whether it has flushed its HDF5 files. */
  mappedBytes?: number
  isFlushed?: boolean
  /** Is told of the changed files that are left out because they are open. */
  onOpen?(files: string[]): void
  /** The steps that an attached script has taken. */
  step?: number | undefined
  /** With it, the snapshot notes how to undo its changes. */
  undo?: UndoOptions | undefined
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

export class SnapshotWriter {
  readonly #init: SnapshotWriterInit
  readonly #checkout: Checkout
  readonly #sideEffects: SideEffects
  readonly #awaited: AwaitedFiles
  readonly #originals: ChangedOriginals
  readonly #purges: Purges
  #mayLink = true
  /** The last archive that the node could not offer, and why. */
  #refused: { name: string; error: Error } | undefined
  readonly #offers = pLimit(1)
  /** The number of calls that wait for those offers. */
  #waiting = 0
  /** The large data that the script has made before its first step, each with its time. */
  readonly #prepared = new Map<string, number>()
  /** The files of such a start-up that have yet to be saved. A return to a checkpoint leaves them. */
  #ofStartUp = new Set<string>()

  constructor(init: SnapshotWriterInit, checkout: Checkout, sideEffects: SideEffects, awaited: AwaitedFiles) {
    this.#init = init
    this.#checkout = checkout
    this.#sideEffects = sideEffects
    this.#awaited = awaited
    this.#originals = new ChangedOriginals(checkout.journal)
    this.#purges = new Purges(checkout.journal)
  }

  notePrepared(changes: readonly Change[]): void {
    this.#ofStartUp = new Set(changes.map(({ file }) => file))
    for (const own of Map.groupBy(changes, ({ entry }) => entry.path.split('/')[1]).values()) {
      if (totalBytes(own.map(({ entry }) => entry)) < LARGE_FILE_BYTES) continue
      for (const { file, entry } of own) this.#prepared.set(file, entry.modified)
    }
  }

  /**
   * Waits until another node has a copy of the latest snapshot, or without `waits` until this one offers it. With `givesWay`, the wait does
   * not hurry the copy.
   */
  async replicate({ waits = true, givesWay = false } = {}): Promise<void> {
    const last = this.#checkout.snapshot.archives.at(-1)
    await (givesWay ? this.#offers(() => {}) : this.#awaitOffers())
    if (last === undefined) return
    await this.#init.store.offer(last.name, { waits, givesWay }).catch(error => {
      throw this.#refused?.name === last.name ? this.#refused.error : error
    })
  }

  /** Takes a snapshot that only adds results of earlier jobs, so the script may be in the middle of a step. */
  async takeEarlier(reads: readonly Read[], options: SaveOptions): Promise<void> {
    const changed = reads.map(asEarlier).filter(({ entry }) => !this.#checkout.snapshot.files.has(entry.path))
    await this.takeRecords(changed, options)
  }

  /** Takes a snapshot that only adds entries which are not in the script's folders. */
  async takeRecords(changed: Change[], options: SaveOptions): Promise<Difference | undefined> {
    return changed.length === 0 ? undefined : await this.#write({ changed, removed: [] }, new Set(), options)
  }

  async #awaitOffers(): Promise<void> {
    this.#waiting++
    // The offers themselves fail if the node does not answer.
    if (this.#offers.activeCount > 0) this.#init.store.hurry?.().catch(() => {})
    await this.#offers(() => this.#waiting--)
  }

  /** @param find - is called again if a file changes during the copy */
  async take(find: () => Promise<Changes>, options: SaveOptions): Promise<Difference | undefined> {
    const { isSettled = false, isFlushed = false, step } = options
    const { mappedBytes = isSettled ? Number.POSITIVE_INFINITY : 0 } = options
    const { journal, leftOut } = this.#checkout
    const busy = new Set(options.omit)
    if (isSettled) journal.add('saved', journal.path, Date.now())
    // The node may still give up an earlier snapshot, and no later one would make up for that.
    if (isSettled) await this.#awaitOffers()
    let inUse = mappedBytes > 0 ? await this.#findInUse() : undefined
    const maps = inUse && distrustMapped(this.#checkout, inUse, mappedBytes)
    const isWhole = (file: string): boolean => (inUse?.get(file) === 'mapped' ? maps?.has(file) === true : isFlushed && isHdf5(file))
    for (let attempt = 1; ; attempt++) {
      const damaged = await this.#findDamaged()
      const { changed, removed } = await this.#describe(await find())
      if (options.isLast) for (const change of await this.#sideEffects.temporary()) changed.push(change)
      if (changed.some(({ entry, file }) => entry.type === 'file' && !this.#grows(file))) inUse ??= await this.#findInUse()
      const uses = (!isSettled && inUse) || new Map<string, Use>()
      const open = isSettled ? [] : (await beingWritten(changed, uses)).filter(file => !isWhole(file))
      if (open.length > 0 && attempt === 1) options.onOpen?.(open)
      const complete = changed.filter(({ entry, file }) => !busy.has(entry.path) && !open.includes(file))
      const taken = this.#withinLimit(
        complete.map(change => this.#marked(change, step, uses)),
        removed
      )
      const originals = (await this.#originals.find(isSettled)).filter(file => !this.#awaited.isPlaceholder(file))
      leftOut.report(journal, originals, isSettled)
      if (taken.changed.length + taken.removed.length + (options.isLast ? touchedFolders(this.#checkout, taken).length : 0) === 0)
        return undefined
      try {
        return await this.#write(taken, damaged, options)
      } catch (error) {
        const moving = taken.changed.filter(change => !isIntact(change))
        if (moving.length === 0 || attempt === SAVE_ATTEMPTS) throw error
        // The next snapshot has them.
        if (!isSettled) for (const { entry } of moving) busy.add(entry.path)
      }
    }
  }

  /** It also notes the maps of native code, which the audit hook cannot see. */
  async #findInUse(): Promise<Map<string, Use>> {
    const { root, cwd, output = cwd } = this.#init
    const inUse = await filesInUse(root)
    await this.#checkout.journal.read()
    for (const [file, use] of inUse) {
      const isSaved = [cwd, output].some(folder => file.startsWith(`${folder}/`)) && entryOf(file) !== undefined
      if (use === 'mapped' && isSaved && databaseOf(file) === undefined) this.#checkout.noteMapped(file)
    }
    return inUse
  }

  /** Returns the objects that are lost, and has their files saved again. */
  async #findDamaged(): Promise<Set<string>> {
    const { snapshot, unsaved, fileOf } = this.#checkout
    const damaged = await missingAmong(snapshot.objects)
    if (damaged.size > 0) this.#mayLink = false
    for (const [path, { file }] of snapshot.working) if (damaged.has(file)) unsaved.add(fileOf(path))
    return damaged
  }

  /** Returns what a snapshot records of the changes in the folders. */
  async #describe(found: Changes): Promise<Changes> {
    const { snapshot, fileOf } = this.#checkout
    const changed: Change[] = []
    for (const change of found.changed) changed.push(await asVersion(this.#checkout, change))
    for (const path of found.removed) this.#sideEffects.deletions.watch(relative(this.#init.cwd, fileOf(path)))
    const missing = this.#sideEffects.deletions.find().filter(path => !snapshot.files.has(`deleted/${path}`))
    const purged = await this.#setAsidePurged(found.removed, missing)
    const own = { changed, removed: found.removed.filter(path => !purged.has(fileOf(path))) }
    const deleted = missing.filter(path => !purged.has(join(this.#init.cwd, path)))
    return await this.#sideEffects.complete(own, deleted, snapshot)
  }

  /** Names and returns the files that somebody else has deleted, which then count as no change. */
  async #setAsidePurged(removed: readonly string[], missing: readonly string[]): Promise<Set<string>> {
    const { cwd, node, log, isUnwatched } = this.#init
    const { bases, fileOf, snapshot } = this.#checkout
    const inputs = missing.map(path => `project/${path}`).filter(path => !snapshot.files.has(path))
    // A folder stays anyway if one of its files does.
    const wasHere = (path: string): boolean => bases.get(path)?.local.stamp !== undefined && bases.get(path)!.local.type !== 'folder'
    const paths = [...removed.filter(wasHere), ...inputs]
    const purged = await this.#purges.among(isUnwatched ? [] : paths.map(fileOf).filter(file => entryOf(file) === undefined))
    for (const path of paths) if (purged.has(fileOf(path))) bases.delete(path)
    const names = Array.from(purged, file => (file.startsWith(`${cwd}/`) ? relative(cwd, file) : file))
    for (const name of names) this.#sideEffects.deletions.ignore(name)
    if (names.length > 0)
      log('warn', [`${named(names)} has disappeared on ${node}, but the script was not seen to delete it, so your project keeps it`])
    return purged
  }

  #grows(file: string): boolean {
    const { appended, held, mapped } = this.#checkout.journal
    return !mapped.has(file) && (appended.has(file) || Boolean(held.get(file)))
  }

  #marked(change: Change, step: number | undefined, inUse: ReadonlyMap<string, Use>): Change {
    const { file, entry } = change
    const { journal } = this.#checkout
    const mappedAt = inUse.get(file) === 'mapped' ? step : undefined
    const grows = step !== undefined && mappedAt === undefined && (journal.appended.has(file) || journal.held.has(file))
    const isPrepared = isSameTime(entry.modified, this.#prepared.get(file))
    const isInUse = entry.type === 'file' && inUse.has(file) && !this.#grows(file)
    return {
      ...change,
      entry: { ...entry, ...(grows && { step }), ...(isPrepared && { isPrepared }), ...(isInUse && { isInUse, mappedAt }) }
    }
  }

  /** Leaves out the largest files until the rest fits. Their earlier versions are removed, because they would pass for the present ones. */
  #withinLimit(changes: Change[], removed: string[]): Changes {
    const { maxBytes = MAX_SNAPSHOT_BYTES } = this.#init
    const { files } = this.#checkout.snapshot
    const replaced = [...removed, ...changes.map(({ entry }) => entry.path)]
    let total = replaced.reduce((sum, path) => sum - (files.get(path)?.entry.bytes ?? 0), this.#checkout.snapshot.bytes)
    const taken = { changed: [] as Change[], removed: [...removed] }
    for (const change of changes.toSorted((a, b) => a.entry.bytes - b.entry.bytes)) {
      const { path, bytes: size } = change.entry
      const isReadable = canRead(change)
      if (isReadable && total + size <= maxBytes) {
        total += size
        taken.changed.push(change)
        this.#checkout.leftOut.reasons.delete(change.file)
        continue
      }
      this.#checkout.leftOut.reasons.set(change.file, isReadable ? `a job keeps at most ${bytes(maxBytes)} of files` : 'it cannot be read')
      if (files.has(path)) taken.removed.push(path)
    }
    return taken
  }

  #storageOf({ entry, file, isText, hasGrown }: Change, isLast: boolean): Change['storage'] {
    const { cwd, isUnwatched } = this.#init
    const { journal } = this.#checkout
    const isLarge = entry.bytes >= MIN_OBJECT_BYTES && entry.digest !== undefined && (!this.#grows(file) || (isLast && entry.isSparse))
    // An archive has no holes. A log on a file system that compresses only seems to have some.
    if (hasGrown && (isText || !isLarge || !entry.isSparse)) return 'tail'
    if (!isLarge || (isText && (!entry.isSparse || isLog(entry.path)))) return undefined
    // Until the node has copied a link, only the audit hook can keep a write from changing the object.
    const isSeen = journal.rewritten.has(file)
    const isProtected = !isUnwatched && isSeen && !entry.isInUse && file.startsWith(`${cwd}/`) && databaseOf(file) === undefined
    if (isProtected && isLast) return 'lasting-link'
    return isProtected && this.#mayLink ? 'link' : 'copy'
  }

  async #write(
    taken: Changes,
    damaged: Set<string>,
    { generation = 0, keepsCount = false, isSettled = false, isLast = false, awaitsCopies = false, undo }: SaveOptions
  ): Promise<Difference> {
    const { folder, store, node, log } = this.#init
    const checkout = this.#checkout
    const before = checkout.snapshot
    // A script that has ended may be restarted, so copies are safer. But if they do not fit, no later snapshot may come.
    const freeBytes = isSettled ? await freeBytesOf(folder) : undefined
    const lacksRoom = freeBytes !== undefined && freeBytes <= totalBytes(taken.changed.map(({ entry }) => entry))
    const files = taken.changed.map(change => ({ ...change, storage: this.#storageOf(change, isLast || lacksRoom) }))
    const ofSteps = { ...taken, changed: taken.changed.filter(({ file }) => !this.#ofStartUp.has(file)) }
    const records = await undoRecordsFor(checkout, ofSteps, undo ?? { checkpoints: [] })
    const versions = {
      changed: [...files, ...touchedFolders(checkout, taken), ...records.changed],
      removed: [...taken.removed, ...records.removed]
    }
    const { snapshot, name } = await before.write({ folder, generation, keepsCount, damaged }, versions, async () => {
      const moving = taken.changed.find(change => !isIntact(change))
      if (moving !== undefined) throw new MalformedError(`${moving.file} changed while it was copied`)
    })
    // The node first copies, flushes and hashes the files, for which the script need not wait.
    const offered = this.#offers(() => store.offer(name, { waits: false, givesWay: !awaitsCopies && this.#waiting === 0 }))
    if (awaitsCopies && files.some(({ storage }) => storage === 'link')) {
      await offered.catch(error => {
        this.#mayLink = false
        throw error
      })
    }
    offered.catch(error => {
      this.#refused = { name, error }
      log('warn', [`the script's latest files cannot leave ${node}: ${error.message}`])
    })
    checkout.snapshot = snapshot
    for (const { file } of taken.changed) this.#ofStartUp.delete(file)
    const changed = taken.changed.filter(({ entry }) => isWorking(entry.path))
    const removed = taken.removed.filter(isWorking)
    for (const path of removed) checkout.bases.delete(path)
    for (const { entry, status = entry, file } of changed) {
      checkout.record(entry.path, entry, status)
      if (entry.type === 'file') this.#purges.noteWritten(file)
    }
    return { id: snapshot.id, after: before.id, changed: changed.map(({ entry }) => entry), removed }
  }
}
