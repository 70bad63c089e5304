/** Puts a job's results into the user's project. It never destroys what the job has not written itself. */
import { isUtf8 } from 'node:buffer'
import { createReadStream, createWriteStream, readdirSync } from 'node:fs'
import { cp, link, lstat, mkdir, realpath, rm, rmdir, truncate, writeFile } from 'node:fs/promises'
import { dirname, join, relative } from 'node:path'
import { buffer } from 'node:stream/consumers'
import { pipeline } from 'node:stream/promises'
import { InvalidParametersError } from '../../common/index.ts'
import {
  type Delivered,
  deliveredEntries,
  type Entry,
  entryAt,
  isPrivateName,
  isSameTime,
  isSameVersion,
  named,
  REPLACED_FILES,
  type Receipt,
  readReceipt,
  writeReceipt
} from '../projects/index.ts'
import { makeFolders, placeFile } from '../snapshots/place.ts'
import { digestOf, readStored, type Snapshot, type Stored } from '../snapshots/snapshot.ts'
import { withUsersPaths } from '../working/saved-paths.ts'
import { entryOf } from '../working/written-files.ts'
import { withFreeNumbers } from './numbered-folders.ts'

const CHANGED = 'what is there has changed meanwhile'
/** A line is looked for in this many bytes. */
const MAX_LINE_BYTES = 2 ** 16
const MAX_NAMED_UNSEEN = 20
/** A table may have this many lines above its header. */
const MAX_TITLE_LINES = 5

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
  const deleted = new Set(source instanceof Map ? [] : source.below('deleted').keys())
  if (isOutdated || files.size + deleted.size + receipt.files.size + receipt.replaced.length === 0) return { delivered: [], problems: [] }
  const numbered = source instanceof Map ? files : await withFreeNumbers(files, receipt, init)
  const delivery = new Delivery(init, { ...receipt, snapshot, branch: init.branch, submitted: init.since }, isFinal)
  return await delivery.run(numbered, deleted, init.branch !== receipt.branch)
}

class Delivery {
  readonly #init: DeliveryInit
  readonly #receipt: Receipt
  readonly #isFinal: boolean
  /** What an earlier delivery was appending when it ended. */
  #interrupted: Receipt['appending']
  #earlier: Map<string, Entry[]> | undefined
  #ofAllJobs: Map<string, Entry[]> | undefined

  constructor(init: DeliveryInit, receipt: Receipt, isFinal: boolean) {
    this.#init = init
    this.#receipt = receipt
    this.#isFinal = isFinal
    this.#interrupted = receipt.appending
  }

  async run(files: ReadonlyMap<string, Stored>, deleted: ReadonlySet<string>, changesBranch: boolean): Promise<Outcome> {
    const { project } = this.#init
    const { replaced } = this.#receipt
    const known = replaced.length
    const delivered: string[] = []
    const refused: { path: string; reason: string }[] = []
    await this.#recordInterrupted()
    for (const path of [...this.#receipt.files.keys()].sort().reverse()) {
      // What cannot be removed stays, such as a folder to which the user has added files.
      if (files.get(path)?.entry.type !== this.#receipt.files.get(path)!.version.type)
        await this.#withdraw(path, changesBranch).catch(() => {})
    }
    for (const { path } of replaced.filter(({ path, isDeleted, restored }) => isDeleted && !restored && !deleted.has(path))) {
      // The file also stays in the run's folder.
      if (changesBranch && !files.has(path) && entryAt(project, path) === undefined) await this.#putBack(path).catch(() => {})
    }
    for (const path of [...deleted].sort().reverse()) {
      await this.#delete(path).catch(error => refused.push({ path: `the deletion of ${path}`, reason: reasonOf(error) }))
    }
    await this.#announce(files)
    for (const path of [...files.keys()].sort()) {
      const stored = files.get(path)!
      const reason = await this.#deliver(path, stored).catch(reasonOf)
      if (stored.entry.type === 'folder') continue
      if (reason === undefined) delivered.push(path)
      else refused.push({ path, reason })
    }
    // The end of a job repeats what earlier deliveries have said, which a user of `--detach` has not seen.
    this.#report(replaced.slice(this.#isFinal ? 0 : known), files)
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
        note?.(`the job has ${verb} ${named(some.map(({ path }) => path))}; what was there is in ${folder}`)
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

  /** Moves an earlier file that the script has deleted to the run's folder. */
  async #delete(path: string): Promise<void> {
    const { project, out } = this.#init
    const [file, local] = [join(project, path), entryAt(project, path)]
    if (local === undefined || path.split('/').some(isPrivateName) || !(await this.#isInside(path))) return
    // A folder stays if it has other files, and a script that clears `runs` does not mean the folder of its own run.
    if (`${file}/`.startsWith(join(out, '/'))) return
    if (local.type === 'folder') return await rmdir(file).catch(() => {})
    const isOwn = isSameVersion(local, this.#receipt.files.get(path)?.local)
    if (!isOwn && !(await this.#isOld(local))) throw new InvalidParametersError(CHANGED)
    await this.#keep(path, { isDeleted: true })
    await rm(file)
    this.#receipt.files.delete(path)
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
      (await lstat(join(project, local.path))).ctimeMs < since ||
      this.#receipt.replaced.some(({ restored }) => restored?.path === local.path && isSameVersion(restored, local)) ||
      (await this.#isEarlierResult(local))
    )
  }

  /**
   * Removes what the job has delivered and its script has deleted since, such as an old checkpoint.
   *
   * @param isDiscarded - whether another branch has delivered it. What the user had there then returns.
   */
  async #withdraw(path: string, isDiscarded: boolean): Promise<void> {
    const { project } = this.#init
    const { local, added } = this.#receipt.files.get(path)!
    if (!isSameVersion(entryAt(project, path), local) || !(await this.#isInside(path))) return
    if (added !== undefined && added.at === undefined) return
    if (added?.at) await truncate(join(project, path), added.at)
    else await (local.type === 'folder' ? rmdir : rm)(join(project, path))
    this.#receipt.files.delete(path)
    // The file is the user's again, and the script may still replace or delete it.
    if (added?.at) this.#receipt.replaced.push({ path, keptIn: '', restored: entryAt(project, path) })
    else if (isDiscarded) await this.#putBack(path)
  }

  async #putBack(path: string): Promise<void> {
    const { project } = this.#init
    const { replaced } = this.#receipt
    const index = replaced.findLastIndex(entry => entry.path === path && entry.restored === undefined)
    if (index < 0) return
    const first = join(replaced[index]!.keptIn, path)
    let kept = first
    for (let n = 2; entryOf(`${first}.${n}`) !== undefined; n++) kept = `${first}.${n}`
    await cp(kept, join(project, path), { preserveTimestamps: true, verbatimSymlinks: true })
    // The kept branch may still write this file, and may then replace it again.
    replaced[index]!.restored = entryAt(project, path)
  }

  async #deliver(path: string, stored: Stored): Promise<undefined> {
    const { project, copy } = this.#init
    const { entry } = stored
    if (path.split('/').some(isPrivateName)) throw new InvalidParametersError('a job may not write to such a name')
    const [file, local, before] = [join(project, path), entryAt(project, path), this.#receipt.files.get(path)]
    if (local !== undefined && entry.isResumed) return
    const isUnrecorded = local !== undefined && before?.added === undefined && (await this.#isVersionOfJob(file, local, entry))
    if (entry.appended !== undefined && local?.type === 'file' && !isUnrecorded)
      return await this.#append(path, stored, local, before?.added)
    // The user may have moved the file away. It returns when the job ends, or is fetched again.
    if (isSameVersion(entry, before?.version) && (local === undefined ? !this.#isFinal : isSameVersion(local, before?.local))) return
    if (local !== undefined && (await hasContent(file, local, stored))) return

    const isOwn = isSameVersion(local, before?.local)
    const isOld = local !== undefined && local.type !== 'folder' && entry.type !== 'folder' && (await this.#isOld(local))
    if (local !== undefined && !isOwn && !isOld && !isUnrecorded) throw new InvalidParametersError(CHANGED)
    const makeRoom = async (): Promise<void> => {
      // Copying a large file takes a while.
      const now = entryAt(project, path)
      if (now !== undefined && !isSameVersion(now, local)) throw new InvalidParametersError(CHANGED)
      if (now !== undefined && (!isOwn || (before?.added !== undefined && before.added.at !== 0)))
        await this.#keep(path, entry.isUnseen && { isUnseen: true })
    }
    const write = entry.paths === undefined ? copy : writeWithUsersPaths
    await placeFile(project, path, stored, {
      copy: write && (temporary => write(stored, temporary)),
      makeRoom,
      mayFollow: this.#isUsersLink
    })
    const { at } = entry.appended ?? {}
    await this.#record(
      path,
      entry,
      at === undefined ? undefined : { at, bytes: entry.bytes - at, digest: await digestOf(readStored(stored, at)) }
    )
  }

  /** Whether a job that has ended has left a file. Jobs that run one after another replace each other's results, as scripts do. */
  async #isEarlierResult(local: Entry): Promise<boolean> {
    this.#earlier ??= await deliveredEntries(this.#init.project, ({ isFinal, submitted }) => isFinal && submitted < this.#init.since)
    return this.#earlier.get(local.path)?.some(entry => isSameVersion(entry, local)) === true
  }

  /** Recognizes a file without a receipt, which an interrupted delivery or a node of release 0.4.0 leaves. It is still kept if it is replaced. */
  async #isVersionOfJob(file: string, local: Entry, entry: Stored['entry']): Promise<boolean> {
    const isKnown = isSameVersion(local, entry) || entry.earlier?.some(time => isSameTime(time, local.modified)) === true
    return isKnown && (await lstat(file)).ctimeMs >= this.#init.since
  }

  /** Adds the job's new lines to the user's file, whatever the user and other jobs have added meanwhile. */
  async #append(path: string, stored: Stored, local: Entry, added: Delivered['added']): Promise<undefined> {
    const { project } = this.#init
    const file = join(project, path)
    const { at, isNew } = stored.entry.appended!
    await makeFolders(project, path.split('/').slice(0, -1), this.#isUsersLink)
    const isUntouched = isSameVersion(local, this.#receipt.files.get(path)?.local)
    let done = added?.bytes ?? 0
    let interrupted = this.#interrupted?.path === path ? this.#interrupted : undefined
    const start = added === undefined && !interrupted ? local.bytes : isUntouched ? added?.at : undefined
    if (added !== undefined && added.digest !== (await digestOf(readStored(stored, at, Math.min(at + done, stored.entry.bytes))))) {
      // The job has returned to an earlier version, or another rank's version has won.
      if (start === undefined) throw new InvalidParametersError(CHANGED)
      await truncate(file, start)
      done = 0
      interrupted = undefined
    }
    const end = Math.max(at + done, this.#isFinal ? stored.entry.bytes : await endOfLastLine(stored))
    if (added !== undefined && done === added.bytes && end === at + done) return
    const skipped = done === 0 && isNew ? await repeatedHeaderBytes(file, stored, at) : 0
    const from = interrupted === undefined ? at + done + skipped : await endOfAppended(file, stored, interrupted)
    this.#receipt.appending = { path, at: (await lstat(file)).size, from }
    await this.#writeReceipt()
    await pipeline(readStored(stored, from, end), createWriteStream(file, { flags: 'a' }))
    this.#receipt.appending = interrupted === undefined ? this.#interrupted : undefined
    this.#interrupted = this.#receipt.appending
    await this.#record(path, stored.entry, { at: start, bytes: end - at, digest: await digestOf(readStored(stored, at, end)) })
  }

  async #keep(path: string, cause?: { isDeleted?: true; isUnseen?: true }): Promise<void> {
    const { project, out } = this.#init
    const first = join(out, REPLACED_FILES, path)
    let kept = first
    // A run that is resumed may replace the same path again.
    for (let n = 2; entryOf(kept) !== undefined; n++) kept = `${first}.${n}`
    await mkdir(dirname(kept), { recursive: true })
    // A hard link fails across file systems.
    await link(join(project, path), kept).catch(() => cp(join(project, path), kept, { preserveTimestamps: true, verbatimSymlinks: true }))
    this.#receipt.replaced.push({ path, keptIn: join(out, REPLACED_FILES), ...cause })
  }

  async #record(path: string, { earlier: _, ...version }: Stored['entry'], added?: Delivered['added']): Promise<void> {
    this.#receipt.files.set(path, { version, local: entryAt(this.#init.project, path) ?? version, added })
    // An interrupted delivery must not add the same lines again.
    if (added !== undefined) await this.#writeReceipt()
  }

  #writeReceipt(): Promise<void> {
    return writeReceipt(this.#init.project, this.#init.receipt, this.#receipt)
  }
}

async function writeWithUsersPaths(stored: Stored, file: string): Promise<void> {
  await writeFile(file, await withUsersPaths(stored), { mode: stored.entry.executable ? 0o777 : 0o666 })
}

function reasonOf(error: NodeJS.ErrnoException): string {
  return error.syscall === undefined ? error.message : `writing failed with ${error.code}`
}

/** Returns how far in the job's version an interrupted delivery has got. */
async function endOfAppended(file: string, stored: Stored, { at, from }: NonNullable<Receipt['appending']>): Promise<number> {
  const [found, wanted] = await Promise.all([buffer(createReadStream(file, { start: at })), buffer(readStored(stored, from))])
  const differs = found.findIndex((byte, i) => byte !== wanted[i])
  // Somebody else's line may begin like the job's next one.
  return from + (differs < 0 ? found.length : found.subarray(0, differs).lastIndexOf('\n') + 1)
}

/** A line that the script is still writing must not be mixed with another job's. A binary file has no lines. */
async function endOfLastLine(stored: Stored): Promise<number> {
  const start = Math.max(0, stored.entry.bytes - MAX_LINE_BYTES)
  const end = await buffer(readStored(stored, start))
  const last = end.lastIndexOf('\n')
  const lines = end.subarray(start === 0 ? 0 : end.indexOf('\n') + 1, last + 1)
  if (end.includes(0) || !isUtf8(lines)) return stored.entry.bytes
  return last < 0 ? 0 : start + last + 1
}

/** A script that has not found its table begins with the header, which the user's table has already. A line with a number is no header. */
async function repeatedHeaderBytes(file: string, stored: Stored, at: number): Promise<number> {
  if (!/\.[ct]sv$/i.test(file)) return 0
  const own = await buffer(readStored(stored, at, Math.min(stored.entry.bytes, at + MAX_LINE_BYTES)))
  const bytes = own.indexOf('\n') + 1
  const header = fieldsOf(String(own.subarray(0, bytes)))
  if (header.length === 0 || header.some(field => !Number.isNaN(Number(field)))) return 0
  const lines = String(await buffer(createReadStream(file, { end: MAX_LINE_BYTES }))).split(/\r\n?|\n/, MAX_TITLE_LINES + 1)
  return lines.some(line => fieldsOf(line).join() === header.join()) ? bytes : 0
}

/** A spreadsheet may have saved the user's table with a byte order mark, quotes or another separator. */
function fieldsOf(line: string): string[] {
  return line.split(/[,;\t]/).flatMap(field => field.replaceAll('"', '').trim().toLowerCase() || [])
}

async function hasContent(file: string, local: Entry, stored: Stored): Promise<boolean> {
  const { entry } = stored
  if (isSameVersion(local, entry)) return true
  if (local.type !== 'file' || entry.type !== 'file' || local.bytes !== entry.bytes) return false
  // The weights of two models differ from their beginning.
  for (const end of new Set([Math.min(entry.bytes, 2 ** 20), entry.bytes])) {
    if ((await digestOf(readStored({ entry, file, offset: 0 }, 0, end))) !== (await digestOf(readStored(stored, 0, end)))) return false
  }
  return true
}
