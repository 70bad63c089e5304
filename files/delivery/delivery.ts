/** Puts a job's results into the user's project. It never destroys what the job has not written itself. */
import { createWriteStream, lstatSync, readdirSync } from 'node:fs'
import { link, lstat, mkdir, realpath, truncate, writeFile } from 'node:fs/promises'
import { dirname, join, relative } from 'node:path'
import { pipeline } from 'node:stream/promises'
import { InvalidParametersError, invariant, MalformedError } from '../../common/index.ts'
import { linkIfAlike } from '../../system/disk/index.ts'
import { withFolderTimes } from '../merge/folder-times.ts'
import { type JobFiles, merge, type Observed, removeEntry, type Target } from '../merge/merge.ts'
import { type Action, isSameRevision, type Local } from '../merge/plan-core.ts'
import { copyEntry, creationModeOf, HardLinks, keptModeOf, makeFoldersLike, setMode, usualModeOf } from '../projects/attributes.ts'
import { isSameContent, parentsOf } from '../projects/entry.ts'
import {
  type Delivered,
  deliveredEntries,
  type Entry,
  entryAt,
  entryOf,
  isPrivateName,
  isSameTime,
  isSameVersion,
  named,
  namedOrOutlined,
  PROJECT_FILES,
  REPLACED_FILES,
  type Receipt,
  readReceipt,
  readReceipts,
  writeReceipt
} from '../projects/index.ts'
import { quickDigestOf, statusOf } from '../projects/status.ts'
import { commonBytes, startsWith } from '../snapshots/compare.ts'
import { databaseOf } from '../snapshots/databases.ts'
import { LARGE_FILE_BYTES, makeFolders, placeFile } from '../snapshots/place.ts'
import { SharedObjects } from '../snapshots/shared-objects.ts'
import { digestOf, type Snapshot } from '../snapshots/snapshot.ts'
import { readForCopy, readStored, type Stored, withDefaultMode } from '../snapshots/stored.ts'
import { withUsersPaths } from '../working/saved-paths.ts'
import { hasVersion, keptVersionsOf } from './delivered-files.ts'
import { endOfAppended, endOfLastLine, repeatedHeaderBytes } from './lines.ts'
import { withFreeNumbers } from './numbered-folders.ts'

/** After a job's id, it names the receipt of the files that have stayed on this machine. */
export const LOCAL_SUFFIX = '-local'

const CHANGED = 'what is there has changed meanwhile'
const UNSEEN = 'the script has made it anew on a machine that lacks yours, which --share would send'
const DIFFERS = "the copy differs from the job's file"
const MAX_NAMED_UNSEEN = 20
/** A larger copy is checked only by its size and the hash of some samples. */
const MAX_COMPARED_BYTES = 2 ** 24

/** The user's project, into which a script's files are copied. */
export interface Destination {
  project: string
  /** When the job was submitted, in milliseconds since 1970. A file that the user has changed since then is never replaced. */
  since: number
}

export interface DeliveryInit extends Destination {
  /** The name of the receipt, which is usually the job's id. */
  receipt: string
  /** The job's branch, unless it is on its trunk. The snapshots of two branches have no order. */
  branch?: string | undefined
  /** The run's folder, which keeps the files that results replace. */
  out: string
  /** Is told where those files are. */
  note?: ((message: string) => void) | undefined
  /** The paths that `note` has been told of. A delivery adds to them, and names none of them again. */
  reported?: Set<string>
  /** Is told of earlier files that the script could not see. @default note */
  warn?: ((message: string) => void) | undefined
  /** Is told how many of the job's paths have been handled. */
  onProgress?: ((done: number, total: number) => void) | undefined
  /** Whether large files become hard links to their objects, so that they take no further room. */
  linksObjects?: boolean | undefined
  /** The paths whose content is lost. What the project has there stays as it is. */
  lost?: ReadonlySet<string> | undefined
  /** Whether the files were written on this machine, so that they may have names such as `.env`. */
  takesPrivateNames?: boolean
  /** Makes a file at a temporary path, in place of reading it from its snapshot. */
  copy?(stored: Stored, temporary: string): Promise<void>
}

export interface Outcome {
  /** The files that the project now has. */
  delivered: string[]
  /** A sentence for each reason why it lacks others. */
  problems: string[]
}

/**
 * Brings a project up to a job's files. It may be repeated, but not by two processes at once (see claim.ts).
 *
 * @param source - a snapshot, or files by their paths in the project
 * @param isFinal - whether the job has ended
 */
export async function deliver(source: Snapshot | Map<string, Stored>, init: DeliveryInit, isFinal: boolean): Promise<Outcome> {
  const receipt = await readReceipt(init.project, init.receipt)
  const [files, snapshot] = source instanceof Map ? [source, ''] : [source.below('project'), source.id]
  // The nodes that have the job's latest files may be down.
  const isOutdated = snapshot < receipt.snapshot && init.branch === receipt.branch
  for (const path of init.lost ?? []) files.delete(path)
  const deleted = new Set(source instanceof Map ? [] : source.below('deleted').keys())
  if (isOutdated || files.size + deleted.size + receipt.files.size + receipt.replaced.length === 0) return { delivered: [], problems: [] }
  // Such files can be linked only once the script cannot run again, and its job is about to end.
  if (init.linksObjects && !isFinal && [...files.values()].some(stored => stored.isScriptsFile)) return { delivered: [], problems: [] }
  const numbered = source instanceof Map ? files : await withFreeNumbers(files, receipt, init)
  const out = relative(init.project, init.out)
  const delivery = new Delivery(init, { ...receipt, snapshot, branch: init.branch, submitted: init.since, out }, isFinal)
  const run = () => delivery.run(numbered, deleted, init.branch !== receipt.branch)
  return await withFolderTimes(init.project, numbered, run, path => receipt.files.has(path))
}

class Delivery {
  readonly #init: DeliveryInit
  readonly #receipt: Receipt
  readonly #isFinal: boolean
  readonly #links = new HardLinks()
  readonly #objects: SharedObjects | undefined
  /** What an earlier delivery was appending when it ended. */
  #interrupted: Receipt['appending']
  #earlier: Map<string, Entry[]> | undefined
  #ofAllJobs: Map<string, Entry[]> | undefined
  #receipts: Receipt[] | undefined
  #otherReceipt: Receipt | undefined

  constructor(init: DeliveryInit, receipt: Receipt, isFinal: boolean) {
    this.#init = init
    this.#receipt = receipt
    this.#isFinal = isFinal
    this.#interrupted = receipt.appending
    if (!init.linksObjects) return
    const paths = [...receipt.files.keys(), ...(receipt.placing ?? []).map(({ path }) => path)]
    const inodes = paths.flatMap(path => entryAt(init.project, path)?.inode ?? [])
    this.#objects = new SharedObjects(isFinal, inodes)
  }

  async run(files: ReadonlyMap<string, Stored>, deleted: ReadonlySet<string>, changesBranch: boolean): Promise<Outcome> {
    const { project } = this.#init
    const { replaced } = this.#receipt
    const known = replaced.length
    await this.#recordInterrupted()
    const obsolete = [...this.#receipt.files].filter(
      ([path, { version }]) => files.get(path)?.entry.type !== version.type && !this.#init.lost?.has(path)
    )
    // What cannot be removed stays, such as a folder to which the user has added files.
    await this.#merge(new Map(obsolete.map(([path]) => [path, undefined])), {
      observe: path => this.#observeDelivered(path),
      perform: (action, _, { local }) => this.#withdraw(action, local, changesBranch)
    })
    for (const { path } of replaced.filter(({ path, isDeleted, restored }) => isDeleted && !restored && !deleted.has(path))) {
      // The file also stays in the run's folder.
      if (changesBranch && !files.has(path) && entryAt(project, path) === undefined) await this.#putBack(path).catch(() => {})
    }
    await this.#announce(files)
    let done = 0
    const reasons = await this.#merge(new Map([...Array.from(deleted, path => [path, undefined] as const), ...files]), {
      observe: (path, stored) => (stored === undefined ? this.#observeDeleted(path) : this.#observe(path, stored)),
      perform: (action, stored, observed) => {
        if (stored !== undefined) this.#init.onProgress?.(Math.min(++done, files.size), files.size)
        return this.#perform(action, stored, observed)
      }
    })
    const isFolder = (path: string): boolean => files.get(path)?.entry.type === 'folder'
    const delivered = [...files.keys()].sort().filter(path => !isFolder(path) && !reasons.has(path))
    const refused = [...reasons].flatMap(([path, reason]) =>
      isFolder(path) ? [] : { path: files.has(path) ? path : `the deletion of ${path}`, reason }
    )
    // The end of a job repeats what earlier deliveries have said, which a user of `--detach` has not seen.
    this.#report(replaced.slice(this.#isFinal ? 0 : known), new Map([...files].filter(([path]) => reasons.get(path) !== UNSEEN)))
    const problems = Array.from(
      Map.groupBy(refused, ({ reason }) => reason),
      ([reason, own]) => `${named(own.map(({ path }) => path))} did not go into ${project}, because ${reason}`
    )
    this.#receipt.isFinal = this.#isFinal
    this.#receipt.placing = undefined
    await this.#writeReceipt().catch(
      error => delivered.length > 0 && problems.push(`${project} has no record of this job's files, because ${reasonOf(error)}`)
    )
    return { delivered, problems }
  }

  /** Returns the reason for each path that has not been brought up to date. One such path does not keep the others from it. */
  async #merge(files: JobFiles, { observe, perform }: Pick<Target, 'observe' | 'perform'>): Promise<Map<string, string>> {
    const { project } = this.#init
    const reasons = new Map<string, string>()
    const refuse = (path: string) => (error: Error) => void reasons.set(path, reasonOf(error))
    const target: Target = {
      fileOf: path => join(project, path),
      entryOf: path => entryAt(project, path),
      observe: (path, stored) => observe(path, stored).catch(refuse(path)),
      async perform(action, stored, observed) {
        const { path } = action
        // SQLite would apply the job's log to the user's database.
        const database = reasons.size > 0 && action.type !== 'record' ? databaseOf(join(project, path)) : undefined
        const reason = reasons.get(database === undefined ? path : relative(project, database))
        if (reason === undefined) await perform(action, stored, observed).catch(refuse(path))
        else reasons.set(path, reason)
      }
    }
    await merge(target, files, 'user')
    return reasons
  }

  /** Notes the versions that are about to be placed. After a power cut, the job may continue from a snapshot that has never had them. */
  async #announce(files: ReadonlyMap<string, Stored>): Promise<void> {
    this.#receipt.placing = [...files].flatMap(([path, { entry }]) => {
      const local = entryAt(this.#init.project, path)
      return entry.appended !== undefined || isSameVersion(entry, local) ? [] : { ...entry, earlier: undefined, path }
    })
    // If the project cannot be written, each file names that problem.
    if (this.#receipt.placing.length > 0) await this.#writeReceipt().catch(() => {})
  }

  /** Records the files that an interrupted delivery has placed. */
  async #recordInterrupted(): Promise<void> {
    for (const version of this.#receipt.placing ?? []) {
      const local = entryAt(this.#init.project, version.path)
      // A file with the user's paths has another size.
      if (local !== undefined && isSameVersion(local, { ...version, bytes: local.bytes }) && !(await this.#isOld(local)))
        await this.#record(version.path, version)
    }
  }

  #report(moved: Receipt['replaced'], files: ReadonlyMap<string, Stored>): void {
    const { note, warn = note, reported } = this.#init
    const news = moved.filter(({ restored }) => restored === undefined)
    const unreported = news.filter(({ path }) => !reported?.has(path))
    for (const { path } of unreported) reported?.add(path)
    for (const [folder, own] of Map.groupBy(unreported, ({ keptIn }) => keptIn)) {
      const byVerb = Map.groupBy(own, ({ path, isDeleted }) => (isDeleted && !files.has(path) ? 'deleted' : 'replaced'))
      for (const [verb, some] of byVerb)
        note?.(`the job has ${verb} ${namedOrOutlined(some.map(({ path }) => path))}; what was there is in ${folder}`)
    }
    const edited = [...files].flatMap(([path, { entry }]) => (this.#isFinal && entry.paths !== undefined ? path : []))
    if (edited.length > 0) note?.(`the project's ${named(edited)} has this machine's paths in place of the trainer's`)
    const unseen = this.#isFinal ? [...news.flatMap(({ path, isUnseen }) => (isUnseen ? path : [])), ...this.#unseenThatStay(files)] : []
    if (unseen.length === 0) return
    warn?.(
      `the script ran on another machine, where it could not see the earlier ${named(unseen, MAX_NAMED_UNSEEN)}; ` +
        'if it should read, extend or delete them, send them with --share'
    )
  }

  /** A script that has started anew may have written just what was there. */
  #unseenThatStay(files: ReadonlyMap<string, Stored>): string[] {
    const { project, since } = this.#init
    return [...files].flatMap(([path, { entry }]) => {
      if (entry.isPartial && this.#receipt.files.get(path)?.added?.at) return path
      const local = entry.isUnseen && !this.#receipt.files.has(path) ? entryAt(project, path) : undefined
      if (local?.type === 'folder') return this.#hasEarlierFiles(path, files) ? `files in ${path}` : []
      return local !== undefined && local.modified < since && !isSameVersion(local, entry) ? path : []
    })
  }

  #hasEarlierFiles(folder: string, files: ReadonlyMap<string, Stored>): boolean {
    const { project, since } = this.#init
    const seen = new Set(['__pycache__', ...(files.get(folder)!.entry.seen ?? [])])
    const isUnseen = (path: string) => path.startsWith(`${folder}/`) && !seen.has(relative(folder, path).split('/')[0]!)
    const paths = readdirSync(join(project, folder)).map(name => join(folder, name))
    const entries = paths.filter(isUnseen).flatMap(path => entryAt(project, path) ?? [])
    // The folder's other results may depend on a file that the job has replaced.
    const wereMoved = this.#receipt.replaced.some(({ path }) => isUnseen(path))
    // A script that has not seen a numbered folder takes its number again.
    const isReused = ({ path, type }: Entry) => type === 'folder' && files.get(path)?.entry.isUnseen && !this.#receipt.files.has(path)
    return wereMoved || entries.some(isReused) || entries.some(({ path, modified }) => modified < since && !files.has(path))
  }

  #statusAt(path: string): Local | undefined {
    const { project } = this.#init
    const entry = entryAt(project, path)
    return entry && statusOf(join(project, path), entry, this.#receipt.files.get(path)?.local)
  }

  async #observeDelivered(path: string): Promise<Observed | undefined> {
    const local = this.#statusAt(path)
    return local !== undefined && (await this.#isInside(path)) ? { base: this.#receipt.files.get(path), local } : undefined
  }

  async #observeDeleted(path: string): Promise<Observed | undefined> {
    const { project, out } = this.#init
    // A script that clears `runs` does not mean the folder of its own run.
    if (path.split('/').some(isPrivateName) || join(project, path, '/').startsWith(join(out, '/'))) return undefined
    // The job may have put a link in the place of the folder.
    if (parentsOf(path).some(folder => this.#receipt.files.get(folder)?.version.type === 'link')) return undefined
    const { base, local } = (await this.#observeDelivered(path)) ?? {}
    if (local === undefined) return undefined
    const mayGo = local.type === 'folder' || isSameContent(local, base?.local) || (await this.#isOld(local))
    return { base: mayGo ? { local } : undefined, local }
  }

  async #observe(path: string, stored: Stored): Promise<Observed> {
    if (!this.#init.takesPrivateNames && path.split('/').some(isPrivateName))
      throw new InvalidParametersError('a job may not write to such a name')
    const { entry } = stored
    const [file, local, base] = [join(this.#init.project, path), this.#statusAt(path), this.#receipt.files.get(path)]
    // The user may have moved the file away. It returns when the job ends, or is fetched again.
    if (local === undefined) return { base: this.#isFinal ? undefined : base, local }
    const isOwn = isSameContent(local, base?.local)
    if (entry.isResumed || (isOwn && isSameRevision(entry, base!.version))) return { base, local }
    // A file keeps its mode when a script rewrites it, also if the script's machine has never had it.
    local.defaultMode = base?.version.mode === undefined ? keptModeOf(local, entry) : usualModeOf(entry)
    const isEdited = !isOwn && isSameVersion(local, base?.local)
    local.isUnrecorded = base?.added === undefined && !isEdited && (await this.#isVersionOfJob(file, local, entry))
    if (local.type === 'file' && entry.type === 'file') {
      if ([entry.bytes, entry.appended?.at].includes(local.bytes)) local.commonBytes = await commonBytes(file, stored, { end: local.bytes })
      if (entry.isPartial && entry.appended) local.lacksNewline = (await endOfLastLine({ entry: local, file, offset: 0 })) < local.bytes
    }
    return { base: !isOwn && (local.type === 'folder' || (await this.#isOld(local))) ? { local } : base, local }
  }

  /** Whether the way to a path that exists stays in the project, or leaves it through a link of the user's. */
  #isInside(path: string): Promise<boolean> {
    return makeFolders(this.#init.project, path.split('/').slice(0, -1), this.#isUsersLink).then(
      () => true,
      () => false
    )
  }

  /** A job must not be able to make the link through which it or a later job writes elsewhere. */
  readonly #isUsersLink = async (link: string): Promise<boolean> => {
    const { project, since } = this.#init
    const path = relative(await realpath(project), link)
    if (path.startsWith('../') || (await lstat(link)).ctimeMs >= since) return false
    this.#ofAllJobs ??= await deliveredEntries(project)
    const target = entryAt(project, path)?.target
    return ![...this.#ofAllJobs.values()].flat().some(entry => entry.type === 'link' && entry.target === target)
  }

  /** Whether a file is as it was before the job. One that was moved here keeps its time of modification, but not that of its status. */
  async #isOld(local: Entry): Promise<boolean> {
    const { project, since } = this.#init
    return (
      lstatSync(join(project, local.path)).ctimeMs < since ||
      this.#receipt.replaced.some(({ restored }) => restored?.path === local.path && isSameVersion(restored, local)) ||
      (await this.#isEarlierResult(local)) ||
      (await this.#isFromOtherDelivery(local))
    )
  }

  /**
   * Removes what the job has delivered and its script has deleted since, such as an old checkpoint.
   *
   * @param isDiscarded - whether another branch has delivered it. What the user had there then returns.
   */
  async #withdraw(action: Action, local: Entry | undefined, isDiscarded: boolean): Promise<void> {
    const { project } = this.#init
    const { path } = action
    if (action.type === 'keep' || local === undefined) return
    if (action.type === 'truncate') await this.#writeInPlace(path, () => truncate(join(project, path), action.bytes))
    else await removeEntry(join(project, path), local)
    this.#receipt.files.delete(path)
    // The file is the user's again, and the script may still replace or delete it.
    if (action.type === 'truncate') this.#receipt.replaced.push({ path, keptIn: '', restored: entryAt(project, path) })
    else if (isDiscarded) await this.#putBack(path)
  }

  async #putBack(path: string): Promise<void> {
    const { project } = this.#init
    const { replaced } = this.#receipt
    const index = replaced.findLastIndex(entry => entry.path === path && entry.restored === undefined)
    if (index < 0) return
    const first = join(replaced[index]!.keptIn, path)
    const kept = keptVersionsOf(first).at(-1) ?? first
    await mkdir(dirname(join(project, path)), { recursive: true })
    await copyEntry(kept, join(project, path))
    // The kept branch may still write this file, and may then replace it again.
    replaced[index]!.restored = entryAt(project, path)
  }

  async #perform(action: Action, stored: Stored | undefined, { base, local }: Observed): Promise<void> {
    const { path } = action
    const isInPlace = action.type === 'overwrite' || action.type === 'insert' || action.type === 'truncate'
    invariant(!isInPlace, "a delivery changes the user's bytes only by replacing the file")
    switch (action.type) {
      case 'keep':
        if (action.conflict !== undefined) throw new InvalidParametersError(action.conflict === 'unseen' ? UNSEEN : CHANGED)
        return
      case 'record':
        if (!isSameRevision(stored!.entry, base?.version) || base?.local.isRacy) await this.#record(path, stored!.entry, undefined, local)
        return
      case 'remove':
        if (action.backsUp) await this.#keep(path, stored?.entry.isUnseen ? { isUnseen: true } : { isDeleted: true })
        await removeEntry(join(this.#init.project, path), local!)
        return void this.#receipt.files.delete(path)
      case 'append': {
        const { entry } = withDefaultMode(stored!, local!.defaultMode)
        await this.#append(path, stored!, local!, this.#receipt.files.get(path)?.added)
        // A mode that the user has set meanwhile stays.
        const isOfUser = local!.mode !== base?.local.mode || stored!.entry.mode === base?.version?.mode
        if (isOfUser || (entry.mode ?? local!.mode) === local!.mode) return
        await setMode(join(this.#init.project, path), entry)
        return await this.#record(path, stored!.entry, this.#receipt.files.get(path)?.added)
      }
      case 'replace':
        return await this.#replace(path, stored!, local, action.backsUp)
    }
  }

  async #replace(path: string, stored: Stored, local: Local | undefined, backsUp: boolean): Promise<void> {
    const { project, copy } = this.#init
    const { entry } = stored
    const makeRoom = async (temporary: string): Promise<void> => {
      await checkCopy(temporary, stored)
      // Copying a large file takes a while.
      const now = entryAt(project, path)
      if (now !== undefined && !isSameVersion(now, local)) throw new InvalidParametersError(CHANGED)
      if (now !== undefined && backsUp) await this.#keep(path, entry.isUnseen && { isUnseen: true })
    }
    const write = entry.paths === undefined ? copy : writeWithUsersPaths
    await placeFile(project, path, withDefaultMode(stored, local?.defaultMode), {
      copy: write && (temporary => write(stored, temporary)),
      makeRoom,
      links: this.#links,
      objects: this.#objects,
      mayFollow: this.#isUsersLink
    })
    // A folder of the user's does not become the job's by a new mode.
    if (local?.type === 'folder' && !this.#receipt.files.has(path)) return
    const { at } = entry.appended ?? {}
    await this.#record(
      path,
      entry,
      at === undefined ? undefined : { at, bytes: entry.bytes - at, digest: await digestOf(readForCopy(stored, at)) }
    )
  }

  /** Whether a job that has ended has left a file. Jobs that run one after another replace each other's results, as scripts do. */
  async #isEarlierResult(local: Entry): Promise<boolean> {
    this.#earlier ??= await deliveredEntries(this.#init.project, ({ isFinal, submitted }) => isFinal && submitted < this.#init.since)
    return this.#earlier.get(local.path)?.some(entry => isSameVersion(entry, local)) === true
  }

  /** A job's snapshots and the files that have stayed on this machine arrive in any order, and may have versions of one file. */
  async #isFromOtherDelivery(local: Entry): Promise<boolean> {
    const { project, receipt } = this.#init
    const other = receipt.endsWith(LOCAL_SUFFIX) ? receipt.slice(0, -LOCAL_SUFFIX.length) : receipt + LOCAL_SUFFIX
    this.#otherReceipt ??= await readReceipt(project, other)
    return isSameVersion(local, this.#otherReceipt.files.get(local.path)?.local)
  }

  /** Recognizes a file without a receipt, which an interrupted delivery leaves. It is still kept if it is replaced. */
  async #isVersionOfJob(file: string, local: Entry, entry: Stored['entry']): Promise<boolean> {
    const isKnown = isSameVersion(local, entry) || entry.earlier?.some(time => isSameTime(time, local.modified)) === true
    return isKnown && lstatSync(file).ctimeMs >= this.#init.since
  }

  /** Adds the job's new lines to the user's file, whatever the user and other jobs have added meanwhile. */
  async #append(path: string, stored: Stored, local: Entry, added: Delivered['added']): Promise<undefined> {
    const { project } = this.#init
    const file = join(project, path)
    const { at, isNew } = stored.entry.appended!
    await makeFolders(project, path.split('/').slice(0, -1), this.#isUsersLink)
    const before = this.#receipt.files.get(path)
    const isUntouched = isSameContent(local, before?.local)
    if (added?.bytes === stored.entry.bytes - at && isSameRevision(stored.entry, before?.version)) return
    let done = added?.bytes ?? 0
    let interrupted = this.#interrupted?.path === path ? this.#interrupted : undefined
    const start = added === undefined && !interrupted ? local.bytes : isUntouched ? added?.at : undefined
    if (added !== undefined && added.digest !== (await digestOf(readForCopy(stored, at, Math.min(at + done, stored.entry.bytes))))) {
      // The job has returned to an earlier version, or another rank's version has won.
      if (start === undefined) throw new InvalidParametersError(CHANGED)
      await this.#writeInPlace(path, () => truncate(file, start))
      done = 0
      interrupted = undefined
    }
    const end = Math.max(at + done, this.#isFinal ? stored.entry.bytes : await endOfLastLine(stored))
    if (added !== undefined && done === added.bytes && end === at + done) return
    const skipped = done === 0 && isNew ? await repeatedHeaderBytes(file, stored, at) : 0
    const from = interrupted === undefined ? at + done + skipped : await endOfAppended(file, stored, interrupted)
    const position = (await lstat(file)).size
    this.#receipt.appending = { path, at: position, from }
    await this.#writeReceipt()
    await this.#writeInPlace(path, () => pipeline(readStored(stored, from, end), createWriteStream(file, { flags: 'a' })))
    // If somebody else has appended at the same time, the job's lines are elsewhere.
    const isAlone = (await lstat(file)).size <= position + end - from
    if (isAlone && (await commonBytes(file, stored, { position, start: from, end })) < end - from) throw new MalformedError(DIFFERS)
    this.#receipt.appending = interrupted === undefined ? this.#interrupted : undefined
    this.#interrupted = this.#receipt.appending
    await this.#record(path, stored.entry, { at: start, bytes: end - at, digest: await digestOf(readForCopy(stored, at, end)) })
  }

  /** An earlier delivery may have made the file read-only. If the user has, the write fails. */
  async #writeInPlace(path: string, write: () => Promise<void>): Promise<void> {
    const file = join(this.#init.project, path)
    const mode = this.#receipt.files.get(path)?.version.mode
    if (mode === undefined || (mode & 0o200) !== 0 || mode !== entryOf(file)?.mode) return await write()
    await setMode(file, { type: 'file', mode: mode | 0o200 })
    await write().finally(() => setMode(file, { type: 'file', mode }))
  }

  async #keep(path: string, cause?: { isDeleted?: true; isUnseen?: true }): Promise<void> {
    const { project, out } = this.#init
    const first = join(out, REPLACED_FILES, path)
    const earlier = keptVersionsOf(first).length
    const kept = earlier === 0 ? first : `${first}.${earlier + 1}`
    await makeFoldersLike(project, join(out, REPLACED_FILES), path)
    const twin = await this.#copyInEarlierRun(path)
    if (twin === undefined || !(await linkIfAlike(twin, kept, entryAt(project, path)?.mode ?? 0))) {
      // A hard link fails across file systems.
      await link(join(project, path), kept).catch(() => copyEntry(join(project, path), kept))
    }
    this.#receipt.replaced.push({ path, keptIn: join(out, REPLACED_FILES), ...cause })
  }

  /** Returns the copy that a run folder has of a large file, if its job has delivered the file, and neither has been touched since. */
  async #copyInEarlierRun(path: string): Promise<string | undefined> {
    const { project } = this.#init
    const entry = entryAt(project, path)
    if (entry?.type !== 'file' || entry.bytes < LARGE_FILE_BYTES) return undefined
    const present = statusOf(join(project, path), entry)
    this.#receipts ??= await readReceipts(project)
    for (const { files, out } of this.#receipts) {
      const { local, version } = files.get(path) ?? {}
      // The stamp of a file with several names does not show an edit that has kept its time.
      if (out === undefined || entry.inode !== undefined || local?.stamp !== present.stamp || !isSameVersion(version, entry)) continue
      const copy = join(project, out, PROJECT_FILES, path)
      if (hasVersion(copy, present)) return copy
    }
    return undefined
  }

  async #record(
    path: string,
    { earlier: _, ...version }: Stored['entry'],
    added?: Delivered['added'],
    local = this.#statusAt(path)
  ): Promise<void> {
    const { commonBytes: _common, isUnrecorded: _unrecorded, defaultMode: _mode, ...status }: Local = local ?? version
    this.#receipt.files.set(path, { version, local: status, added })
    // An interrupted delivery must not add the same lines again.
    if (added !== undefined) await this.#writeReceipt()
  }

  #writeReceipt(): Promise<void> {
    return writeReceipt(this.#init.project, this.#init.receipt, this.#receipt)
  }
}

async function writeWithUsersPaths(stored: Stored, file: string): Promise<void> {
  await writeFile(file, await withUsersPaths(stored), { mode: creationModeOf(stored.entry) })
}

function reasonOf(error: NodeJS.ErrnoException): string {
  return error.syscall === undefined ? error.message : `writing failed with ${error.code}`
}

/** Checks a copy before the user gets it. A large one is compared with the digest from its trainer, which spares two reads of it. */
async function checkCopy(file: string, stored: Stored): Promise<void> {
  const { type, bytes, digest, paths } = stored.entry
  if (type !== 'file' || paths !== undefined) return
  const [copy, source] = [lstatSync(file), lstatSync(stored.file)]
  // A node hands over a script's downloads as hard links.
  if (copy.ino === source.ino && copy.dev === source.dev) return
  const hasDigest = bytes > MAX_COMPARED_BYTES && digest !== undefined && digest === quickDigestOf(file, bytes)
  if (entryOf(file)?.bytes !== bytes || !(hasDigest || (await startsWith(file, stored)))) throw new MalformedError(DIFFERS)
}
