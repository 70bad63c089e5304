/** The folders of one node's script as the target of a merge. It has the base of each file. */
import { lstatSync } from 'node:fs'
import { realpath, rm } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { invariant, MalformedError } from '../../common/index.ts'
import { withFolderTimes } from '../merge/folder-times.ts'
import { type JobFiles, merge, type Observed, removeEntry, type Target } from '../merge/merge.ts'
import { type Action, type Base, holds, type Local, type Winner } from '../merge/plan-core.ts'
import { HardLinks, usualModeOf } from '../projects/attributes.ts'
import { isSameContent, type Status } from '../projects/entry.ts'
import { entryAt, entryOf, HELD, isBorrowed, type Journal, ownFolders } from '../projects/index.ts'
import { noteGiven } from '../projects/journal.ts'
import { statusOf } from '../projects/status.ts'
import { commonBytes } from '../snapshots/compare.ts'
import { databaseOf, isWholeDatabase, withFreshCache } from '../snapshots/databases.ts'
import { filesInUse, type Use } from '../snapshots/open-files.ts'
import { insertIntoFile, LARGE_FILE_BYTES, overwriteFile, placeFile } from '../snapshots/place.ts'
import { keepingShared, linkFromSibling } from '../snapshots/siblings.ts'
import { Snapshot } from '../snapshots/snapshot.ts'
import { type Stored, type Version, withDefaultMode } from '../snapshots/stored.ts'
import { gapOf } from './appended.ts'
import { Inputs } from './inputs.ts'
import { LeftOut, type LeftOutInit } from './left-out.ts'
import { ShellAppends, type ShellCommand } from './shell-appends.ts'
import { isText } from './written-files.ts'

export interface CheckoutInit extends LeftOutInit {
  /** The trainer's `job.output_dir`. */
  output?: string | undefined
  /** Whether the files of all ranks count, so that what several nodes have appended to one file is joined. */
  joinsAppended?: boolean
  /** The job's command. With it, what its shells append counts as appended. */
  command?: ShellCommand
}

export class Checkout implements Target {
  readonly journal: Journal
  readonly inputs: Inputs
  readonly leftOut: LeftOut
  /** The snapshot that the folders hold. */
  snapshot = Snapshot.EMPTY
  /** Its keys are the paths in a snapshot. A base has no stamp if the file may never have been here. */
  readonly bases = new Map<string, Base>()
  /** The open databases that have missed a version, because the script may have been using them. */
  readonly outdated = new Set<string>()
  /** The files that count as changed whatever their times say, because their saved content is gone or was taken from a memory map. */
  readonly unsaved = new Set<string>()
  /** The paths of the files that a merge must replace, whatever their times say. */
  readonly discarded = new Set<string>()
  /** Whether a merge may change what the script has mapped for writing. Otherwise that could undo the script's later writes. */
  mayWriteMaps = false
  readonly #links = new HardLinks()
  readonly #init: CheckoutInit
  readonly #shellAppends: ShellAppends | undefined
  /** A merge observes all of its paths before its first action, so one search serves them all. */
  #inUse: Promise<Map<string, Use>> | undefined

  constructor(init: CheckoutInit, journal: Journal) {
    this.#init = init
    this.journal = journal
    this.inputs = new Inputs(journal, init, () => this.snapshot)
    this.leftOut = new LeftOut(init)
    this.#shellAppends = init.command && new ShellAppends(journal, init.command)
  }

  /** Returns where a snapshot's path is on this node. */
  placeOf(path: string): { root: string; own: string; file: string } {
    const [, top, own = ''] = /^(project|output)\/(.+)$/s.exec(path) ?? []
    const root = top === 'project' ? this.#init.cwd : top && this.#init.output
    if (!root || own.split('/').includes('..')) throw new MalformedError(`a snapshot cannot have the path ${JSON.stringify(path)}`)
    return { root, own, file: join(root, own) }
  }

  readonly fileOf = (path: string): string => this.placeOf(path).file

  readonly entryOf = (path: string): Status | undefined => {
    const { root, own } = this.placeOf(path)
    return entryAt(root, own)
  }

  /** @param compares - whether the content of `stored` is on this node */
  async observe(path: string, stored: Stored | undefined, compares = true): Promise<Observed | undefined> {
    const { root, own, file } = this.placeOf(path)
    const [job, known] = [stored?.entry, this.bases.get(path)]
    if (!(await this.enter(root, job?.type === 'folder' && known?.version?.type !== 'link' ? own : dirname(own)))) return undefined
    // The job has come to use a name that was only an alias here.
    if (job !== undefined && this.journal.aliases.has(file) && entryOf(file)?.type === 'link') await rm(file)
    const entry = this.entryOf(path)
    if (entry === undefined) return { base: known, local: undefined }
    if (entry.type === 'file' && this.discarded.has(path)) return { base: known, local: { ...entry, isDiscarded: true } }
    if (entry.type === 'file') this.noteShellAppend(path, file)
    const local: Local = { ...statusOf(file, entry, known?.local), appendedAt: this.journal.appended.get(file) }
    const base = isSameContent(local, known?.local) ? known : ((await this.#impliedBase(path, local)) ?? known)
    if (job?.type === local.type) local.defaultMode = this.defaultModeOf(file, job)
    if (job?.isInUse && isBorrowed(local.target) && (await this.#useOf(file))) {
      this.journal.add('stale', file)
      this.leftOut.report(this.journal)
    }
    if (this.#init.joinsAppended && compares && stored !== undefined) local.gap = await gapOf(file, local, base, stored, this.journal)
    if (local.type !== 'file' || job?.type !== 'file' || holds(base, job, local)) return { base, local }
    const use = job.appended ? undefined : await this.#useOf(file)
    if (use === 'mapped' && databaseOf(file) === undefined) {
      this.noteMapped(file)
      this.unsaved.add(file)
      return { base, local: { ...local, open: this.mayWriteMaps ? 'log' : 'unfinished' } }
    }
    if (this.journal.held.get(file)) {
      const isWhole = local.bytes === 0 || (await this.canFollow(file))
      local.open = !isWhole ? 'unfinished' : databaseOf(file) === undefined ? 'log' : 'database'
    } else if ((job.isInUse || job.isPrepared) && use !== undefined) local.open = 'log'
    const mayGrow =
      !job.appended && job.inode === undefined && local.bytes < job.bytes && lstatSync(file, { throwIfNoEntry: false })?.nlink === 1
    if (compares && mayGrow) local.commonBytes = await commonBytes(file, stored!, { end: local.bytes })
    return { base, local }
  }

  async perform(action: Action, stored: Stored | undefined, { local }: Observed): Promise<void> {
    const { path } = action
    const { root, own, file } = this.placeOf(path)
    invariant(action.type !== 'append' && action.type !== 'truncate', 'only a delivery joins the lines of two sides')
    this.outdated.delete(path)
    this.#inUse = undefined
    if (action.type === 'remove') await removeEntry(file, local!, action)
    const wasGiven = this.journal.given.has(file) || this.journal.borrowed.has(file)
    if (stored === undefined && wasGiven && action.type !== 'keep') this.journal.add('removed', file)
    if (stored === undefined || action.type === 'remove') return void this.bases.delete(path)
    if (action.type === 'keep') {
      if (action.conflict === 'open' && databaseOf(file) !== undefined) this.outdated.add(path)
      return
    }
    const { entry } = stored
    const source = withDefaultMode(stored, this.defaultModeOf(file, entry))
    if (action.type === 'overwrite') {
      const write = () => keepingShared(this.#init.folder, file, () => overwriteFile(file, source, action))
      await (local?.open === undefined ? write() : withFreshCache(file, write))
    } else if (action.type === 'insert') await insertIntoFile(file, stored, action)
    else if (action.type === 'replace') {
      await placeFile(root, own, source, {
        links: this.#links,
        copy: linkFromSibling(this.#init.folder, dirname(this.journal.path), file, source)
      })
    }
    this.#links.add(entry, file)
    const isWhole = action.type === 'replace' || (action.type === 'overwrite' && action.position === action.start)
    if (entry.appended && (isWhole || !this.journal.appended.has(file))) this.noteAppended(file, entry.appended.at)
    if (entry.isResumed && entry.type === 'folder') this.journal.add('given', file)
    const placed = this.entryOf(path)
    const bytes = action.type === 'overwrite' || action.type === 'insert' ? entry.bytes + action.position - action.start : entry.bytes
    // What the script has added just now is not part of the base.
    this.record(path, entry, action.type === 'record' ? local! : placed?.bytes === bytes ? statusOf(file, placed) : entry)
  }

  /** Merges some files of a snapshot, and gives all folders the times that they have in that. */
  merge(files: JobFiles, winner: Winner, snapshot = this.snapshot): Promise<void> {
    const { cwd, output } = this.#init
    const inProject = () => withFolderTimes(cwd, snapshot.below('project'), () => merge(this, files, winner))
    return output === undefined ? inProject() : withFolderTimes(output, snapshot.below('output'), inProject)
  }

  /** Like a merge of the job's files, for files that count as given to the script. */
  mergeInputs(files: JobFiles, winner: Winner): Promise<void> {
    const observe: Target['observe'] = async (path, stored) => {
      const found = await this.observe(path, stored, false)
      const isGiven = found?.local !== undefined && (await this.inputs.isUnchanged(this.fileOf(path), found.local))
      return found && { local: found.local, base: isGiven ? { local: found.local! } : undefined }
    }
    const perform: Target['perform'] = async (action, stored, observed) => {
      if (action.type === 'keep') return
      const { root, own, file } = this.placeOf(action.path)
      this.bases.delete(action.path)
      if (stored === undefined || action.type === 'remove') return await this.perform(action, stored, observed)
      for (let folder = dirname(file); entryOf(folder) === undefined; folder = dirname(folder)) this.journal.add('given', folder)
      await (action.type === 'overwrite' ? overwriteFile(file, stored, action) : placeFile(root, own, stored))
      noteGiven(this.journal.add, file)
    }
    return merge({ fileOf: this.fileOf, entryOf: this.entryOf, observe, perform }, files, winner)
  }

  /** Notes that a local file equals a version. */
  record(path: string, version: Version, local: Status): void {
    const file = this.fileOf(path)
    this.bases.set(path, { version, local })
    if (!this.journal.tracked.has(file)) this.journal.add('tracked', file)
    if (version.mappedAt === undefined) this.unsaved.delete(file)
    else this.unsaved.add(file)
    if (local.bytes >= LARGE_FILE_BYTES && this.journal.saved.get(file) !== local.modified) this.journal.add('saved', file, local.modified)
  }

  noteMapped(file: string): void {
    if (!this.journal.mapped.has(file)) this.journal.add('mapped', file)
  }

  /** Notes for a file to which a shell may have appended what the audit hook would have noted. */
  noteShellAppend(path: string, file: string): void {
    if (this.journal.appended.has(file) || !this.#shellAppends?.has(file)) return
    const at = this.bases.get(path)?.local.bytes ?? this.inputs.bytesOf(file)
    if (at !== undefined) this.journal.add('appended', file, at)
  }

  /** Notes where the job's own bytes begin in a file. */
  noteAppended(file: string, at: number): void {
    if (this.journal.appended.get(file) !== at) this.journal.add('rebased', file, at)
  }

  /** Whether an open file is whole between two steps, so that one trainer can continue another's. */
  async canFollow(file: string): Promise<boolean> {
    const [entry, use] = [entryOf(file), this.journal.held.get(file)]
    if (entry === undefined || use === HELD.text || use === HELD.appending) return true
    return isWholeDatabase(file) || (await isText({ entry, file, offset: 0 }))
  }

  /** Makes a folder ready for changes. Returns false if a link on the way leads to the user's own files, which only a delivery may change. */
  async enter(root: string, folder: string, warns = true): Promise<boolean> {
    const link = await ownFolders(root, folder, this.journal)
    if (link !== undefined && warns) this.leftOut.reportLink(link)
    return link === undefined
  }

  /** Returns the mode for a version without one. A script on a machine that lacks the user's file cannot know that it is private. */
  defaultModeOf(file: string, version: Version): number {
    const { modes, bases } = this.journal
    const isUsers = version.isUnseen && bases.has(file) === (version.type === 'file')
    return (isUsers && modes.get(file)) || usualModeOf(version)
  }

  async #useOf(file: string): Promise<Use | undefined> {
    this.#inUse ??= filesInUse(this.#init.root)
    return (await this.#inUse).get(await realpath(file).catch(() => file))
  }

  /** Returns the base of what the script was given, or of what another worker on this node has placed. */
  async #impliedBase(path: string, local: Local): Promise<Base | undefined> {
    if (await this.inputs.isUnchanged(this.fileOf(path), local)) return { local }
    const version = this.snapshot.working.get(path)?.entry
    return version !== undefined && holds(undefined, version, local) ? { version, local } : undefined
  }
}
