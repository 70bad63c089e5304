/** The private folder of one trainer's script, and its part in the job: whether what the script writes counts, or follows another trainer's. */
import { existsSync, realpathSync } from 'node:fs'
import { rm } from 'node:fs/promises'
import { dirname, join, relative } from 'node:path'
import { hasProject, type MadePaths, pairByDigits, pairPaths, WorkingFolder } from '../../../files/index.ts'
import {
  commitLinkOf,
  describeOtherFiles,
  describeSettings,
  differencesFrom,
  envFilesSought,
  type FileSetting,
  type Log,
  OUTPUT_FOLDER,
  type PrivateFolder,
  settingsIn,
  settingsMissed,
  totalBytes,
  WORK_FOLDER,
  withLocalPaths,
  withoutListed
} from '../../../files/projects/index.ts'
import { locationOf, originalNodeOf, RULES_FEATURE } from '../../../jobs/records.ts'
import type { FilesCall } from '../../engines/pytorch/schema.ts'
import { openProject, readLeftBehind, readLeftSettings } from '../../engines/pytorch/source.ts'
import type { JobRecord } from '../../job/records.ts'
import { codeFileName } from '../../names/pytorch.ts'
import { splitOf } from '../../spec/split.ts'
import type { NodeClient } from '../network/node-client.ts'
import { EarlierResults } from './earlier-results.ts'
import { findMissed, lackOf, type Missed } from './missed-files.ts'
import type { Lack } from './outside-owner.ts'
import { describeOtherRegion, regionOf } from './region.ts'
import {
  describeLateReads,
  describeMissingReads,
  describeStartUp,
  describeUnsent,
  findStartUp,
  fittingSettings,
  readsMissingIn,
  readsToSend,
  type StartUp,
  startUpFinding,
  unsentIn
} from './start-up.ts'

/** The job does not wait for the copy of a larger start-up. That is prepared data, which each trainer's script makes itself. */
const MAX_START_UP_BYTES = 2 ** 23

/**
 * What becomes of a starting script's writes outside its project. The `owner` makes them in place. Those of a `follower` stay private until
 * it is the main trainer, and those of a `trial` for good. See python/gradmesh_engine/files/overlay.py.
 */
export type OutsideRole = 'owner' | 'follower' | 'trial'

export interface ScriptFolderInit {
  record: JobRecord
  /** The job's folder on this node, and the node's folder for private folders. */
  folder: string
  places: string | undefined
  node: NodeClient
  log: Log
}

export class ScriptFolder {
  /** The parts of a split model may write one result together, so the trainers of a node share a folder. */
  readonly isShared: boolean
  readonly outputDir: string
  readonly earlier: EarlierResults
  project!: PrivateFolder
  working!: WorkingFolder
  /** Whether the script is starting again without the job's files, which must stay away until it has. */
  isBare = false
  readonly #init: ScriptFolderInit
  readonly #device: string
  /** Whether the script that is starting has found files of the job, and the earlier results that the original has read. */
  #found = { files: false, reads: false }
  #missed: Missed | undefined
  #hasNamedReads = false
  #hasSoughtSnapshot = false
  #startedAt = 0

  private constructor(init: ScriptFolderInit) {
    const { record, folder, node } = init
    this.#init = init
    this.#device = node.slot.slice(node.peer.length + 1).replace(/\W/g, '-')
    this.isShared = splitOf(record.spec) !== undefined
    this.outputDir = join(folder, OUTPUT_FOLDER + this.#device)
    this.earlier = new EarlierResults({ ...init, folder: this })
  }

  static async open(init: ScriptFolderInit): Promise<ScriptFolder> {
    const folder = new ScriptFolder(init)
    await folder.#open()
    await folder.earlier.learn()
    return folder
  }

  get isAway(): boolean {
    const { record, node } = this.#init
    return ![undefined, node.peer].includes(originalNodeOf(record))
  }

  /** What this script has missed of the files that the original's has read at its start. */
  get missed(): Lack | undefined {
    const { files } = this.working.snapshot
    const isOfJob = (path: string): boolean =>
      ['project', 'earlier', 'deleted'].some(folder => files.has(`${folder}/${path}`)) || existsSync(join(this.project.cwd, path))
    return this.#missed && lackOf(this.#missed, this.#init.record.submitter, isOfJob)
  }

  /** The same, if that keeps this trainer from leading. The nodes of release 0.9.0 would not keep the main trainer. */
  get obstacle(): Lack | undefined {
    const { spec, requires } = this.#init.record
    return spec.acceptDifferences || !requires?.includes(RULES_FEATURE) ? undefined : this.missed
  }

  /** Whether the script of another trainer is starting in this folder, so that the files in it may be wrong. */
  async isDisturbed(): Promise<boolean> {
    const { journal } = this.working
    if (this.isShared) await journal.read()
    return [...journal.starting].some(([device, pid]) => device !== this.#device && pid > 0 && existsSync(`/proc/${pid}`))
  }

  /** Only the original's first start is certain to count. */
  async roleOutside(): Promise<OutsideRole> {
    const { node, record } = this.#init
    if (record.spec.privateFolder) return 'trial'
    if (node.peer !== originalNodeOf(record) || (await node.followsOriginal(record))) return 'follower'
    return (await findStartUp(node, 1)) === undefined ? 'owner' : 'follower'
  }

  /** Notes that the script runs from its top. */
  scriptStarts(): void {
    const { snapshot, journal } = this.working
    this.#startedAt = Date.now()
    this.#found = { files: this.#hasOwnFiles, reads: this.#found.reads || snapshot.below('earlier').size > 0 }
    if (this.isShared) journal.add('starting', this.#device, process.pid)
    else for (const file of journal.held.keys()) journal.add('held', file, 0)
  }

  /**
   * Compares a script that has reached its epochs, or has failed on the way, with the original.
   *
   * @returns why it has to start again, for which the folder is then ready, or why it must stay out
   */
  async check(started: FilesCall, hasFailed: boolean): Promise<string | { refusal: string } | undefined> {
    const { node, record } = this.#init
    const wasBare = this.isBare
    this.isBare = false
    await this.working.journal.read()
    if (this.isShared && this.#found.files) await this.follow(started)
    if (this.isShared) this.working.journal.add('starting', this.#device, 0)
    await node.awaitOriginal(record, startUpFinding(started.stage))
    const first = await findStartUp(node, started.stage)
    const region = first?.region && describeOtherRegion(regionOf(), first.region, Object.keys(record.spec.env ?? {}))
    node.otherCauses = failure => [describeUnsent(failure, first?.unsent ?? [], this.project.cwd) ?? [], region ?? []].flat()
    const reads = first === undefined || node.peer === originalNodeOf(record) ? [] : first.reads
    const sent = reads.filter(({ isSent }) => isSent)
    // The job's files may have arrived only after the script had looked for them.
    const [lacked] = this.#found.reads ? [] : await readsMissingIn(this.project.project, sent)
    if (lacked !== undefined) {
      await this.#startOver(first)
      return `the submitting machine's trainer has read ${lacked.path}, a result of an earlier job`
    }
    const missed = await this.earlier.learn()
    if (missed !== undefined) {
      await this.#startOver(first)
      return `it has looked for ${missed}, a result of an earlier job`
    }
    if (hasFailed && this.#found.files && !wasBare && !this.isShared) {
      await this.#startOver(first)
      return 'it has failed with the files that the job has written, and gets those only after its start'
    }
    const repository = commitLinkOf(this.project)
    if (hasFailed && repository !== undefined && this.working.journal.opened.has(repository)) {
      await this.#startOver(first)
      await rm(repository, { force: true })
      return 'it has failed after it ran Git, which has only the name of the commit on this machine; it now finds no repository'
    }
    const different = hasFailed || node.peer === originalNodeOf(record) ? [] : await this.#differentFiles(reads)
    if (different.length > 0) return { refusal: describeOtherFiles(different, record.submitter) }
    const settings = hasFailed ? [] : await this.#missedSettings()
    if (settings.length > 0) return { refusal: describeSettings(settings, record.submitter) }
    this.#missed = first !== undefined && this.isAway ? await findMissed(this.project.cwd, first) : undefined
    node.missedFiles = () => this.missed?.refusal
    if (first?.lacksProject && node.peer === originalNodeOf(record)) await this.#nameLateReads()
    else await this.#namePrivate(reads.filter(({ isSent }) => !isSent))
    return undefined
  }

  /** Makes this script's start-up the job's, unless the job has one for this stage. Returns whether it has. */
  async publish({ stage, made }: FilesCall, take: () => Promise<unknown>): Promise<boolean> {
    const { node, record } = this.#init
    if ((await node.agree(startUpFinding(stage), null)).value !== null) return false
    if (this.isShared && !(await node.agree(`starter${stage}`, true)).isFirst) return false
    // A script that clears its folder at the top must not delete the results of the run that it resumes, or empty its logs.
    if (record.resume !== undefined && !this.#hasOwnFiles)
      await this.working.update(this.working.snapshot.id, { changes: 'ignore', paths: await this.working.restartedLogs() })
    const { changed } = await this.working.changes()
    const reads = await this.#takeReads()
    const startUp = await describeStartUp(this.#resolved(made), reads.all, reads.sent, node)
    if (!existsSync(this.project.project)) startUp.lacksProject = true
    startUp.unsent = unsentIn(this.project.cwd, this.working.journal)
    if (node.peer === originalNodeOf(record)) {
      const settings = await settingsIn(this.project.project, envFilesSought(this.project, this.working.journal), this.project.shared)
      startUp.slot = node.slot
      startUp.settings = fittingSettings(this.#withoutGiven(settings))
    }
    const isLarge = totalBytes(changed.map(({ entry }) => entry)) > MAX_START_UP_BYTES
    if (isLarge) this.working.notePrepared(changed)
    if (!isLarge || reads.sent.length > 0) {
      await take()
      startUp.snapshot = this.working.snapshot.id
    }
    await this.earlier.publish()
    await node.agree(startUpFinding(stage), startUp)
    return true
  }

  /**
   * Returns the files that this script's start-up has not read as the job's first one did.
   *
   * @param changed - the paths of a snapshot that the job has changed since its first step
   */
  async readOtherwise(changed: readonly string[]): Promise<string[]> {
    const { node, record } = this.#init
    const { cwd, project } = this.project
    const first = node.peer === originalNodeOf(record) ? undefined : await findStartUp(node, 1)
    const unsent = first?.reads.filter(({ isSent }) => !isSent) ?? []
    const missing = await readsMissingIn(cwd, await readsMissingIn(project, unsent))
    const wasRead = (path: string): boolean => (this.working.journal.opened.get(join(cwd, path)) ?? 0) >= this.#startedAt
    const stale = (this.#found.files ? changed : []).flatMap(path => /^project\/(.+)$/s.exec(path)?.[1] ?? []).filter(wasRead)
    return [...new Set([...missing.map(({ path }) => path), ...stale])]
  }

  /** Tells a new main trainer's script which of the user's files it need not miss. */
  noteGone(): void {
    const { journal, snapshot } = this.working
    const files = this.isAway ? Array.from(snapshot.below('deleted').keys(), path => join(this.project.cwd, path)) : []
    for (const file of files) if (!journal.gone.has(file)) journal.add('gone', file)
  }

  /** Sends the earlier results that the original has read since its start with the next snapshot. A later main trainer may need them. */
  async sendReads(): Promise<void> {
    await this.working.journal.read()
    await this.#takeReads()
  }

  /** Lays the job's files over what this script has written. Its own files count only while the job has none. */
  async follow({ stage, made }: FilesCall, { linksOnly = false } = {}): Promise<void> {
    const first = await findStartUp(this.#init.node, stage)
    if (first?.snapshot && !this.#hasSoughtSnapshot) {
      this.#hasSoughtSnapshot = true
      // The first trainer may have died with its files.
      await this.working.update(first.snapshot).catch(() => {})
    }
    const folders = [...this.working.snapshot.below('project')].filter(([, { entry }]) => entry.type === 'folder' && !entry.isResumed)
    const pairs = first === undefined ? pairByDigits(made, [...new Map(folders).keys()]) : pairPaths(made, first.made)
    await this.working.link(pairs, this.isShared)
    const hasStartUp = first?.snapshot !== undefined && first.snapshot <= this.working.snapshot.id
    if (linksOnly || !(hasStartUp || this.#hasOwnFiles)) return
    const paths = this.isShared ? Object.values(this.#resolved(made)).flatMap(own => own.map(path => `project/${path}`)) : undefined
    await this.working.update(this.working.snapshot.id, { changes: 'ignore', paths })
  }

  /** Whether the job has written anything. The files of a run that it resumes are what its script starts from. */
  get #hasOwnFiles(): boolean {
    return [...this.working.snapshot.files].some(([path, { entry }]) => !entry.isResumed && !path.startsWith('earlier/'))
  }

  async #takeReads() {
    const { record, node } = this.#init
    const { sideEffects } = this.working
    const all = node.peer === originalNodeOf(record) ? await sideEffects.reads.take(this.working.snapshot) : []
    const sent = await readsToSend(all, node)
    sideEffects.send(sent)
    return { all, sent }
  }

  /** Returns what the script has missed of the user's files, or has read in a copy of this machine that differs. */
  async #differentFiles(reads: StartUp['reads']): Promise<string[]> {
    const { cwd } = this.project
    const { journal, snapshot } = this.working
    const isOfJob = (path: string): boolean => ['project', 'earlier'].some(folder => snapshot.files.has(`${folder}/${path}`))
    const left = await readLeftBehind(join(this.#init.folder, 'model'))
    const isOwnCopy = (file: string): boolean => journal.opened.has(file) && !journal.rewritten.has(file) && existsSync(file)
    const copies = reads.filter(({ path, isSent }) => !isSent && !isOfJob(path) && isOwnCopy(join(cwd, path)))
    const ofOriginal = left === undefined ? (await readsMissingIn(cwd, copies)).map(({ path }) => path) : []
    return await withoutListed(cwd, [...new Set([...ofOriginal, ...(await differencesFrom(left ?? {}, cwd, journal, isOfJob))])])
  }

  /** Returns the settings of the user's that the script has looked for in vain, if the job has no original. */
  async #missedSettings(): Promise<FileSetting[]> {
    const all = this.#withoutGiven(await readLeftSettings(join(this.#init.folder, 'model')))
    return await settingsMissed(this.project, this.working.journal, all)
  }

  /** Leaves out the variables that the job has on every machine. */
  #withoutGiven(settings: FileSetting[]): FileSetting[] {
    const { env, shell } = this.#init.record.spec
    const given = Object.keys({ ...env, ...shell?.values })
    return settings.filter(({ name }) => !given.includes(name))
  }

  async #namePrivate(reads: StartUp['reads']): Promise<void> {
    const { record, node, log } = this.#init
    if (this.#hasNamedReads) return
    this.#hasNamedReads = true
    const missing = await readsMissingIn(this.project.cwd, await readsMissingIn(this.project.project, reads))
    if (missing.length > 0) log('warn', [describeMissingReads(missing, record.submitter, node.peer)])
  }

  /** The original may join a job that has begun without the checkpoint from which it would have continued. */
  async #nameLateReads(): Promise<void> {
    const { record, log } = this.#init
    const { all } = await this.#takeReads()
    const paths = all.flatMap(({ entry }) => (entry.modified < record.submitted ? entry.path : []))
    if (paths.length > 0) log('warn', [describeLateReads(paths, record.submitter)])
  }

  /** Returns the job's names for paths that this script may know by an alias. */
  #resolved(made: MadePaths): MadePaths {
    const { cwd } = this.project
    const resolve = (path: string): string => {
      const real = existsSync(join(cwd, path)) ? realpathSync(join(cwd, path)) : ''
      return real.startsWith(`${cwd}/`) ? relative(cwd, real) : path
    }
    return Object.fromEntries(Object.entries(made).map(([call, paths]) => [call, paths.map(resolve)]))
  }

  /** Gives the script the folder that the original has found. */
  async #startOver(first: StartUp | undefined): Promise<void> {
    this.isBare = true
    this.#found.reads = true
    this.#hasSoughtSnapshot = false
    if (!this.isShared) {
      const { journal } = this.working
      await journal.read()
      await this.working.close()
      for (const folder of [dirname(this.project.journal), this.outputDir])
        await rm(folder, { recursive: true, force: true, maxRetries: 3 })
      await this.#open()
      for (const [file, time] of journal.outside) this.working.journal.add('outside', file, time)
    }
    await this.working.placeInputs(first?.snapshot || undefined)
    await this.earlier.learn()
  }

  async #open(): Promise<void> {
    const { record, folder, places, node, log } = this.#init
    const code = join(folder, 'model', codeFileName(record.spec.model))
    const name = `${WORK_FOLDER}-${this.isShared ? 'node' : this.#device}`
    // The original comes first. Each device gets the same path in every job, which its spare process expects.
    const firstPlace = this.isShared ? 0 : await node.indexOnNode()
    this.project = await openProject(code, {
      folder,
      places,
      name,
      firstPlace,
      upload: record.upload?.folder,
      isIsolated: record.spec.privateFolder
    })
    this.working = await WorkingFolder.open({
      ...this.project,
      output: this.outputDir,
      args: withLocalPaths(record.spec.scriptArgs!, this.project),
      location: locationOf(record, node.peer),
      isExclusive: !this.isShared,
      folder,
      node: node.peer,
      store: node,
      log,
      keepsLocalFiles: hasProject(record)
    })
  }
}
