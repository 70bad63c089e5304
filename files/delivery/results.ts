/** Returns a script's files to its user. */
import { existsSync } from 'node:fs'
import { mkdir, mkdtemp, readdir, rename, rm } from 'node:fs/promises'
import { basename, join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import { NotFoundError } from '../../common/index.ts'
import { count } from '../../common/text/index.ts'
import { createAtomically, linkOrCopy, writeWithHoles } from '../../system/disk/index.ts'
import type { JobFile } from '../job-files.ts'
import { withFolderTimes } from '../merge/folder-times.ts'
import { HardLinks, keptModeOf, makeFoldersLike } from '../projects/attributes.ts'
import { type Entry, entryOf, isSameVersion, named, OUTSIDE_FILES, outline, PROJECT_FILES } from '../projects/index.ts'
import { ifReachable } from '../projects/listing.ts'
import { startsWith } from '../snapshots/compare.ts'
import { isObject, snapshotChain } from '../snapshots/names.ts'
import { setObjectAttributes } from '../snapshots/objects.ts'
import { LARGE_FILE_BYTES, makeFolders, placeFile } from '../snapshots/place.ts'
import { SharedObjects } from '../snapshots/shared-objects.ts'
import { Snapshot } from '../snapshots/snapshot.ts'
import { type Stored, withDefaultMode } from '../snapshots/stored.ts'
import { describeOutside } from '../working/outside.ts'
import { placesNamedBy } from '../working/side-effects.ts'
import { TEMPORARY_FOLDER } from '../working/temporary.ts'
import { CLAIM_TIMEOUT_MS, type Claim, claimDelivery } from './claim.ts'
import { type DeliveredFile, hasVersion, writeDeliveredFiles } from './delivered-files.ts'
import { type DeliveryInit, type Destination, deliver, type Outcome } from './delivery.ts'
import { copyFromNode, type FileSource } from './local-copy.ts'

/** The folders of a run, by the first part of the paths in a snapshot. */
export const RUN_FOLDERS = { project: PROJECT_FILES, output: 'output', outside: OUTSIDE_FILES } as const
/** How often a command that follows a job looks for new files. */
const POLL_INTERVAL_MS = 1000
/** A delivery reports its progress after each so many files. */
const FILES_PER_REPORT = 500

type OnProgress = NonNullable<DeliveryInit['onProgress']>

interface Status {
  finished?: number | undefined
  spec?: {
    project?: string | undefined
    scriptArgs?: string[] | undefined
    ownResults?: boolean | undefined
    privateFolder?: true | undefined
  }
}

interface Service extends FileSource {
  job(job: string, options: { signal?: AbortSignal | undefined }): Promise<Status>
  files(job: string, options: { signal?: AbortSignal | undefined }): Promise<JobFile[]>
}

/**
 * Returns the destination of a job's files. A project that the user has not named comes from a job or a run that may be somebody else's,
 * so it counts only if it is the current folder.
 */
export function destinationOf(
  { project }: { project?: string | undefined },
  { cwd, isNamed = false, since = Date.now() }: { cwd: string; isNamed?: boolean; since?: number }
): Destination | undefined {
  return project !== undefined && (isNamed || project === cwd) ? { project, since } : undefined
}

export interface ResultsOptions {
  destination?: Destination | undefined
  warn?: ((message: string) => void) | undefined
  /** Is told which of the user's files the results have replaced. @default warn */
  note?: ((message: string) => void) | undefined
  /** Is given a line that says how far the last delivery of many files is, and then undefined. */
  onDelivery?: ((line: string | undefined) => void) | undefined
  /** Whether the run's folder is deleted afterwards, so that the user is not sent there for the files from outside the project. */
  isDiscarded?: boolean
  signal?: AbortSignal | undefined
}

export interface FetchOptions {
  /** Whether to remove the run's earlier copy of the project's files, of which the script may have deleted some since. */
  replaces?: boolean
  /** The files in the run's folder that have a later version than the snapshot. */
  isNewer?(name: string): boolean
}

/** The files that a script has written in its project, by their paths in it. */
export interface ProjectFiles {
  written: string[]
  /** Those that the user's project now has. */
  delivered: string[]
}

interface LastDelivery extends Outcome {
  snapshot: Snapshot
  status: Status
}

/** Brings the files of one job's script to its run folder and its project. */
export class ScriptResults {
  readonly #source: { service: Service }
  readonly #job: string
  readonly #out: string
  readonly #options: ResultsOptions
  readonly #unfollowed = new AbortController()
  #following: Promise<void> | undefined
  #claim: Claim | undefined
  /** The folder of the downloads, if no claim provides one. */
  #scratch: string | undefined
  #last: Promise<LastDelivery | undefined> | undefined
  /** The files that were listed last, and their branch. */
  #listed: JobFile[] = []
  #branch: string | undefined
  /** Whether {@link follow} has found a snapshot. */
  #hasSeenFiles = false
  /** The downloaded objects, as they were then. */
  #objects: { cid: string; file: string; entry: Entry | undefined }[] = []
  /** Whether the user may get hard links to those. They may be the files of a node that would not notice an edit. */
  #mayLink = true
  readonly #reported = new Set<string>()

  /** @param source - its service may be replaced if a node goes away */
  constructor(source: { service: Service }, job: string, out: string, options: ResultsOptions = {}) {
    this.#source = source
    this.#job = job
    this.#out = out
    this.#options = options
  }

  /** Delivers the script's files to the project as they appear, until {@link fetch} or {@link close} is called. */
  follow(): void {
    const { destination } = this.#options
    if (destination !== undefined) this.#following = this.#follow(destination)
  }

  /** Delivers the job's newest snapshot to the project. It does so only once. Call {@link fetch} or {@link close} afterwards. */
  async deliver(): Promise<void> {
    this.#last ??= this.#deliverLast()
    await this.#last
  }

  async #deliverLast(): Promise<LastDelivery | undefined> {
    const { destination, signal } = this.#options
    await this.#unfollow()
    const names = await this.#names(signal)
    if (snapshotChain(names).length === 0) {
      // This undoes the deliveries of a discarded branch. On the same branch, the empty snapshot is outdated and changes nothing.
      if (this.#hasSeenFiles && names.length > 0) await this.#deliverWhenFree(Snapshot.EMPTY, destination!, await this.#status())
      return undefined
    }
    await mkdir(this.#out, { recursive: true })
    if (this.#claim === undefined) this.#scratch = await mkdtemp(join(this.#out, '.snapshot-'))
    const snapshot = await this.#downloadAvailable(names, this.#scratch ?? this.#claim!.folder)
    const status = await this.#status()
    const outcome = destination === undefined ? { delivered: [], problems: [] } : await this.#deliverWhenFree(snapshot, destination, status)
    return { snapshot, status, ...outcome }
  }

  /** Like {@link deliver}, but it then also writes the snapshot into the run's folder. */
  async fetch(options: FetchOptions = {}): Promise<ProjectFiles> {
    const { warn, note = warn } = this.#options
    try {
      await this.deliver()
      const last = await this.#last
      if (last === undefined) return { written: [], delivered: [] }
      const { snapshot, status, delivered, problems } = last
      await this.#copyToRun(snapshot, status, options)
      const elsewhere = Object.groupBy(snapshot.below('outside').keys(), path =>
        path.startsWith(`${TEMPORARY_FOLDER}/`) ? 'temporary' : 'outside'
      )
      const { outside = [], temporary } = this.#options.isDiscarded ? {} : elsewhere
      if (temporary !== undefined)
        note?.(`what the script has left in its temporary folder is in ${join(this.#out, OUTSIDE_FILES, TEMPORARY_FOLDER)}`)
      const isTrial = status.spec?.privateFolder
      const absent = isTrial ? outside : await notInPlace(outside, snapshot)
      if (absent.length > 0) warn?.(describeOutside(absent, namedPlaces(status), join(this.#out, OUTSIDE_FILES), isTrial))
      for (const problem of problems) warn?.(`${problem}; see ${join(this.#out, PROJECT_FILES)}`)
      for (const line of this.#describeLost(snapshot)) warn?.(line)
      const written = [...snapshot.below('project')].flatMap(([path, { entry }]) => (entry.type === 'folder' ? [] : path))
      return { written, delivered }
    } finally {
      await this.close()
    }
  }

  /** Whether a version's only copy on the nodes has been edited through a link. */
  #isLost({ file }: Stored): boolean {
    return this.#listed.some(({ name, isEdited }) => isEdited && basename(name) === basename(file))
  }

  #lostBelow(snapshot: Snapshot, top: keyof typeof RUN_FOLDERS): Map<string, Stored> {
    return new Map([...snapshot.below(top)].filter(([, stored]) => this.#isLost(stored)))
  }

  #describeLost(snapshot: Snapshot): string[] {
    const project = this.#options.destination?.project
    const inProject = this.#lostBelow(snapshot, 'project')
    const others = (['output', 'outside'] as const).flatMap(top =>
      Array.from(this.#lostBelow(snapshot, top).keys(), path => join(RUN_FOLDERS[top], path))
    )
    const lost = [...inProject.keys(), ...others]
    if (lost.length === 0) return []
    const kept = project === undefined ? [] : largeFilesIn(project, inProject).map(({ path }) => path)
    const where = kept.length === 0 ? '' : `the project still has the job's ${named(kept)}, and `
    return [
      `the nodes have lost the job's ${named(lost)}, which has been edited in place through a hard link; ${where}the script's other files are complete`
    ]
  }

  /** A large file is shared with the node in one place only: in the project with `ownResults`, and otherwise in the run's folder. */
  async #copyToRun(snapshot: Snapshot, { spec, finished }: Status, { replaces, isNewer }: FetchOptions): Promise<void> {
    const project = this.#options.destination?.project
    const filesOf = (top: keyof typeof RUN_FOLDERS) =>
      new Map([...snapshot.below(top)].filter(([, stored]) => !isNewer?.(stored.entry.path) && !this.#isLost(stored)))
    const lost = Array.from(this.#lostBelow(snapshot, 'project'), ([path, { entry }]) => ({ ...entry, path }))
    const files = filesOf('project')
    const inProject = spec?.ownResults && project !== undefined ? largeFilesIn(project, files) : []
    for (const { path } of inProject) files.delete(path)
    // `--resume` takes a lost file from the project, or names it.
    await writeDeliveredFiles(this.#out, [...inProject, ...lost])
    const copies = join(this.#out, PROJECT_FILES)
    // The user's edit may be in that folder.
    if (replaces && lost.length === 0) await rm(copies, { recursive: true, force: true })
    const objects = this.#mayLink && !spec?.ownResults ? new SharedObjects(finished !== undefined) : undefined
    await this.#withProgress("the run's folder", onProgress => placeInRun(copies, files, { project, objects, onProgress }))
    for (const top of ['output', 'outside'] as const) await placeInRun(join(this.#out, RUN_FOLDERS[top]), filesOf(top))
  }

  /** Leaves further deliveries to the submitting node. */
  async close(): Promise<void> {
    await this.#unfollow()
    if (this.#scratch !== undefined) await rm(this.#scratch, { recursive: true, force: true })
    this.#scratch = this.#last = undefined
    this.#claim?.release()
    this.#claim = undefined
  }

  #status(signal = this.#options.signal): Promise<Status> {
    return this.#source.service.job(this.#job, { signal })
  }

  async #unfollow(): Promise<void> {
    this.#unfollowed.abort()
    await this.#following
  }

  async #follow(destination: Destination): Promise<void> {
    const signal = AbortSignal.any([this.#unfollowed.signal, this.#options.signal ?? []].flat())
    let delivered = ''
    let status: Status | undefined
    const poll = async (): Promise<void> => {
      this.#claim ??= await claimDelivery(destination.project, this.#job)
      const branch = this.#branch
      const chain = snapshotChain(await this.#names(signal))
      if (branch !== this.#branch) delivered = ''
      // Such a job has ended, so its last delivery follows.
      if (this.#listed.some(({ isEdited }) => isEdited)) return
      if (this.#claim === undefined || (chain.at(-1) ?? '') <= delivered) return
      status ??= await this.#status(signal)
      // A snapshot is tried once, because a failure may have taken long.
      delivered = chain.at(-1)!
      this.#hasSeenFiles = true
      const snapshot = await this.#download(chain, this.#claim.folder, signal)
      await deliver(snapshot, this.#deliveryTo(destination, status), false)
    }
    while (!signal.aborted) {
      // A node may be gone, or a snapshot replaced. The last delivery reports what still fails then.
      await poll().catch(() => {})
      await sleep(POLL_INTERVAL_MS, undefined, { signal, ref: false }).catch(() => {})
    }
  }

  async #deliverWhenFree(snapshot: Snapshot, destination: Destination, status: Status): Promise<Outcome> {
    const { signal } = this.#options
    const init = this.#deliveryTo(destination, status)
    const end = performance.now() + 2 * CLAIM_TIMEOUT_MS
    while (this.#claim === undefined) {
      // If the project cannot be written, the delivery names the files that it therefore lacks.
      const claim = await claimDelivery(init.project, this.#job).catch(() => null)
      if (claim === null) break
      this.#claim = claim
      if (claim !== undefined) break
      if (performance.now() > end) return { delivered: [], problems: [`another process is putting this job's files into ${init.project}`] }
      await sleep(POLL_INTERVAL_MS / 5, undefined, { signal })
    }
    const lost = new Set(this.#lostBelow(snapshot, 'project').keys())
    return await this.#withProgress('the project', onProgress =>
      deliver(snapshot, { ...init, lost, onProgress }, status.finished !== undefined)
    )
  }

  async #withProgress<T>(place: string, work: (onProgress: OnProgress) => Promise<T>): Promise<T> {
    const { onDelivery } = this.#options
    const report: OnProgress = (done, total) => {
      if (total >= FILES_PER_REPORT && (done - 1) % FILES_PER_REPORT === 0)
        onDelivery?.(`putting the script's files into ${place}: ${count(done - 1)} of ${count(total)}`)
    }
    return await work(report).finally(() => onDelivery?.(undefined))
  }

  #deliveryTo(destination: Destination, { spec }: Status): DeliveryInit {
    const { warn, note = warn } = this.#options
    const linksObjects = spec?.ownResults && this.#mayLink
    return { ...destination, receipt: this.#job, branch: this.#branch, out: this.#out, linksObjects, note, warn, reported: this.#reported }
  }

  async #names(signal: AbortSignal | undefined): Promise<string[]> {
    const files = await this.#source.service.files(this.#job, { signal })
    this.#listed = files
    this.#branch = files[0]?.branch
    return files.map(file => file.name)
  }

  async #downloadAvailable(names: string[], folder: string): Promise<Snapshot> {
    const { warn, signal } = this.#options
    const chain = snapshotChain(names).filter(name => !this.#listed.some(file => file.name === name && file.isEdited))
    try {
      return await this.#download(chain, folder, signal)
    } catch (error) {
      const missing = chain.find(name => !existsSync(join(folder, basename(name))))
      const others = names.filter(name => name !== missing)
      if (!(error instanceof NotFoundError) || missing === undefined || snapshotChain(others).length === 0) throw error
      warn?.("no live node holds the script's latest files, so these are earlier ones; fetch the job again when its nodes are back")
      return await this.#downloadAvailable(others, folder)
    }
  }

  /** The folder keeps the archives that the next snapshot may build on. */
  async #download(chain: string[], folder: string, signal: AbortSignal | undefined): Promise<Snapshot> {
    const files = chain.map(name => join(folder, basename(name)))
    await mkdir(folder, { recursive: true })
    const objects = this.#listed.filter(({ name, cid }) => isObject(name) && chain.includes(name) && cid !== '')
    // The user may have edited an object through a link.
    for (const { file, entry } of this.#objects) if (!isSameVersion(entryOf(file), entry)) await rm(file, { force: true })
    for (const { name, cid } of objects) {
      // An object gets another name when its archive merges with others. If it has not arrived under the earlier one, it is downloaded.
      const file = join(folder, basename(name))
      const earlier = this.#objects.find(other => other.cid === cid && !files.includes(other.file) && existsSync(other.file))
      if (earlier !== undefined && !existsSync(file)) await rename(earlier.file, file).catch(() => {})
    }
    for (const name of await readdir(folder)) if (!files.includes(join(folder, name))) await rm(join(folder, name))
    try {
      for (const [i, file] of files.entries()) if (!existsSync(file)) await this.#downloadFile(chain[i]!, file, signal)
      const snapshot = await Snapshot.read(files)
      for (const { file, entry } of snapshot.files.values())
        if (isObject(file) && files.includes(file)) await setObjectAttributes(file, entry)
      return snapshot
    } finally {
      this.#objects = objects.map(({ name, cid }) => {
        const file = join(folder, basename(name))
        return { cid, file, entry: entryOf(file) }
      })
    }
  }

  async #downloadFile(name: string, file: string, signal: AbortSignal | undefined): Promise<void> {
    const { service } = this.#source
    // Nobody changes a file in this folder, which is temporary.
    const copy = (source: string, temporary: string, mayLink: boolean) => {
      if (isObject(name) && !mayLink) this.#mayLink = false
      return linkOrCopy(source, temporary, 0)
    }
    const listed = this.#listed.find(other => other.name === name)!
    if (await copyFromNode(service, this.#job, listed, file, { copy, signal })) return
    await createAtomically(file, temporary => writeWithHoles(temporary, service.file(this.#job, name, { signal })))
  }
}

/** Returns the places outside the project that a script's arguments name. */
function namedPlaces({ spec }: Status): string[] {
  const args = spec?.scriptArgs?.filter(argument => /(^|=)(\.\.)?\/[^=]*$/.test(argument))
  return spec?.project === undefined ? [] : placesNamedBy({ cwd: spec.project, args: args ?? [] })
}

/** Returns the large files that a project has just as the script has written them. A script's hard links stay with their other names. */
function largeFilesIn(project: string, files: ReadonlyMap<string, Stored>): DeliveredFile[] {
  return [...files].flatMap(([path, { entry }]) => {
    const isLarge = entry.type === 'file' && entry.bytes >= LARGE_FILE_BYTES && entry.inode === undefined
    return isLarge && hasVersion(join(project, path), entry) ? { ...entry, path } : []
  })
}

/** @param options.project - the copies are no more readable than the same paths in it */
function placeInRun(
  root: string,
  files: ReadonlyMap<string, Stored>,
  { project, objects, onProgress }: { project?: string | undefined; objects?: SharedObjects | undefined; onProgress?: OnProgress } = {}
): Promise<void> {
  const links = new HardLinks()
  return withFolderTimes(root, files, async () => {
    let done = 0
    for (const [path, stored] of files) {
      onProgress?.(++done, files.size)
      if (project !== undefined) await makeFoldersLike(project, root, path)
      const file = join(await makeFolders(root, path.split('/').slice(0, -1)), basename(path))
      // An earlier fetch may have left a folder where the script has a file now, or the other way round.
      if ((entryOf(file)?.type ?? stored.entry.type) !== stored.entry.type) await rm(file, { recursive: true })
      const original = project !== undefined && existsSync(join(project, path)) ? entryOf(join(project, path)) : undefined
      await placeFile(root, path, withDefaultMode(stored, keptModeOf(original, stored.entry)), { links, objects })
    }
  })
}

/** Returns the line that tells the user where a script's files are, if it has written any. */
export function describeProjectFiles({ written, delivered }: ProjectFiles, out: string): string[] {
  const copy = `${out.replace(/\/$/, '')}/${PROJECT_FILES}`
  if (delivered.length > 0) return [`the script wrote ${outline(delivered)} in the project`]
  return written.length > 0 ? [`the script wrote ${outline(written)}; see ${copy}`] : []
}

/** Returns those results outside the project that this machine lacks. A shared disk has each, or what a later rank has added to it. */
async function notInPlace(paths: readonly string[], snapshot: Snapshot): Promise<string[]> {
  const absent: string[] = []
  for (const path of paths) {
    const stored = snapshot.files.get(`outside/${path}`)!
    const [file, { type, bytes, modified }] = [`/${path}`, stored.entry]
    const local = ifReachable(() => entryOf(file))
    const mayHaveGrown = type === 'file' && local?.type === 'file' && local.bytes > bytes && local.modified >= modified
    // The content of a large file may be lost.
    if (!isSameVersion(local, stored.entry) && !(mayHaveGrown && (await startsWith(file, stored).catch(() => false)))) absent.push(path)
  }
  return absent
}
