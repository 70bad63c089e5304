/**
 * Keeps the files of an attached script on all of its trainers. python/gradmesh_engine/script/trainers/files.py asks for the snapshots, and
 * makes these calls:
 *
 * | Call | When | What the trainer does |
 * | --- | --- | --- |
 * | `start`, `nextStage` | The script starts, or a follower moves on to a further loop over epochs. | It stops taking snapshots. |
 * | `check`, `checkFailure` | The script reaches `job.epochs()`, or fails before that. | It decides whether the script must start again. |
 * | `publish` | The job's first main trainer reaches `job.steps()`. | It takes a snapshot, and publishes its start-up (start-up.ts). |
 * | `follow` | Any other trainer reaches `job.steps()`. | It applies that snapshot. |
 * | `lead` | The trainer becomes the main one. | It keeps or names what the previous one had not saved, and begins to take snapshots. |
 * | `yield` | The trainer stops being the main one in an asynchronous job. | It takes a last snapshot. |
 * | `outside` | The script has written outside its project. | The main trainer claims the place (outside-owner.ts). |
 *
 * If the network splits during an asynchronous job, each side has a main trainer. When the sides meet again, the original ignores the other
 * side's snapshots, and its own next snapshot undoes their changes.
 *
 * If the job is preempted or its last node shuts down, the script's open memory maps and h5py files are saved. Its cleanup runs only if other
 * binary files are open. Plain Python would not run it in mid-run, so all else that it does to files is undone. The cleanup does not run in
 * two cases. If another trainer becomes the main one, up to 64 MB of memory maps are saved, provided that the trainers take every step
 * together. If a job with a split model stops, its memory maps are. A stop does not raise `KeyboardInterrupt`, because a
 * script that catches one often goes on to write its final results, which would spoil a resume.
 */

import { existsSync } from 'node:fs'
import { mkdir, rm } from 'node:fs/promises'
import { dirname, isAbsolute, join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import pLimit from 'p-limit'
import { CrashedError, InvalidParametersError, NotFoundError, orTimeout } from '../../../common/index.ts'
import { type Difference, isLog, REMEMBERED_CHECKPOINTS, type SaveOptions, type Version, type WorkingFolder } from '../../../files/index.ts'
import { hasUsualMode, listFolder, named, withLocalPaths } from '../../../files/projects/index.ts'
import { MIN_OBJECT_BYTES } from '../../../files/snapshots/objects.ts'
import { originalNodeOf, RULES_FEATURE, SHARED_DISK_FINDING } from '../../../jobs/records.ts'
import { isDiskFull, linkOrCopy, untilThereIsRoom } from '../../../system/disk/index.ts'
import type { ScriptFolders } from '../../engines/engine.ts'
import type { FilesCall, SaveFiles } from '../../engines/pytorch/schema.ts'
import { OUTPUT_FILE } from '../../engines/script/description.ts'
import { fullDiskMessage } from '../../spec/failure-message.ts'
import { type ExchangeStrategy, strategyNamed } from '../../strategies/index.ts'
import type { Generation } from '../loops/generations-core.ts'
import type { FilesStatus, SnapshotMessage } from '../network/messages.ts'
import type { Peers } from '../network/peers.ts'
import { describeAliases, isExact, MAX_NAMED, warningsAt } from './handover.ts'
import { describeLack, describeRefusal, nodeOf, OutsideOwner } from './outside-owner.ts'
import { type OutsideRole, ScriptFolder, type ScriptFolderInit } from './script-folder.ts'
import { inodesOf, seesFilesOf } from './shared-disk.ts'

/** The files of `job.output_dir` are also files of the job, which a client can download one by one. A node can offer only so many. */
const MAX_LISTED_FILES = 48
/** A larger snapshot travels while the trainers go on. */
const MAX_AWAITED_BYTES = 2 ** 20
/** A joining trainer is told of this many snapshots. If it has missed more since it became ready, it waits for its files. */
const REPEATED_ANNOUNCEMENTS = 32
/** A trainer waits this long for its own script to end the step of a snapshot. That script may be waiting for the files itself. */
const SAME_STEP_TIMEOUT_MS = 10_000
const SAME_STEP_POLL_MS = 2
const OWNER_POLL_MS = 250
/** A stop waits this long for the script's `finally` blocks, threads and exit handlers. */
const SETTLE_TIMEOUT_MS = 60_000
/** The same limit for a job that continues later. A preemption waits only a minute for the checkpoint and the files. */
const PAUSE_TIMEOUT_MS = 20_000
/** Every vote waits for a copy of the script's memory maps, so larger ones are only named if the main trainer changes. */
const MAX_HANDED_OVER_BYTES = 64e6

/** The folder in `job.output_dir` for the rows that a return to a checkpoint removes from logs outside the project. */
const REPEATED_ROWS = 'repeated-rows'
/** python/gradmesh_engine/script/trainers/files.py reports this among the unsaved paths. */
const OF_PROGRAMS = 'the files of the programs that the script starts'

/** The answer to `start`. */
interface Start {
  role: OutsideRole
  submittedMs: number
  /** Whether another machine has the user's files and packages. */
  isAway: boolean
  /** Whether the job resumes a run, whose files outside the project the script's start-up must not destroy. */
  resumes: boolean
}

export interface ScriptFilesInit extends ScriptFolderInit {
  peers: Peers
  /** Returns the current generation of a synchronous job. */
  generation(): Generation | undefined
  /** Returns the number of steps whose code the script has finished, if that is known. */
  step(): number | undefined
  /** Returns whether a trainer on another node could run the script's code after its last step. */
  hasSuccessor?(): boolean
}

export class ScriptFiles implements ScriptFolders {
  readonly cwd: string
  readonly journal: string
  readonly outputDir: string
  readonly args: string[]
  awaitsOwner = false
  readonly #init: ScriptFilesInit
  readonly #folder: ScriptFolder
  readonly #strategy: ExchangeStrategy
  readonly #owner: OutsideOwner
  /** Whether what the script writes may become the job's. That is not so from its start until it is the main one. */
  #counts = false
  /** What the main trainer has last said of its files. */
  #status: FilesStatus | undefined
  /** The trainers that have not answered the latest announcement. */
  #unconfirmed = { id: '', trainers: new Set<string>() }
  readonly #saves = pLimit(1)
  readonly #messages = pLimit(1)
  /** The copies that nobody waits for, and the newest snapshot that they are to bring. */
  readonly #background = pLimit(1)
  #expected = ''
  /** The copies of small files, which do not wait for those. */
  readonly #smallCopies = pLimit(1)
  /** The latest announcements of any trainer. */
  #announced: SnapshotMessage[] = []
  /** The newest snapshot that another trainer has announced, with or without its contents. */
  #heardOf = ''
  /** The latest steps to which the job may return. */
  #checkpoints: number[] = []
  /** The calls of `update` that wait for announcements to be handled. The script may be making one, so those must not wait for it. */
  #waitingCalls = 0
  /** Whether the script waits for a sum over the trainers. */
  #isSumming = false
  /** Whether this script has been the original's since the start of an asynchronous job. */
  #isFirstOriginal = false
  #mayBeUncopied = false
  /** Whether this trainer has found what a main trainer on another machine has written outside the project. */
  #sharesDisk = false
  #wake = () => {}
  #problem = ''
  /** When the script was last let out of its loops. Another trainer would write the later files again. */
  #releasedAt = 0

  private constructor(init: ScriptFilesInit, folder: ScriptFolder) {
    this.#init = init
    this.#folder = folder
    this.#strategy = strategyNamed(init.record.spec.strategy)
    this.#owner = new OutsideOwner({ node: init.node, folder })
    this.cwd = folder.project.cwd
    this.journal = folder.project.journal
    this.outputDir = folder.outputDir
    this.args = withLocalPaths(init.record.spec.scriptArgs!, folder.project)
    folder.earlier.send = async reads =>
      this.#counts ? await this.#working.sendEarlier(reads, { generation: init.generation()?.record.generation ?? 0 }) : undefined
    init.peers.on('change', () => this.#wake())
  }

  /** Unpacks the script's project, and adds the files that the job has written so far. */
  static async open(init: ScriptFilesInit): Promise<ScriptFiles> {
    const files = new ScriptFiles(init, await ScriptFolder.open(init))
    await files.update()
    // An earlier trainer on this node may have died while it awaited files.
    const { awaitedId, locator } = files.#working
    await locator.afterLoss(awaitedId, () => files.#working.update(awaitedId, { priority: 'background' })).catch(files.#warnOfMissing)
    if (files.#strategy.synchronous && !files.#folder.isShared) await files.#working.dropUnsavedOfSteps()
    return files
  }

  async update({ waits = false } = {}): Promise<void> {
    this.#waitingCalls++
    await this.#messages(() => this.#waitingCalls--)
    if (waits || !this.#isCopying) await this.#catchUp()
    if (waits) this.#releasedAt = Date.now()
  }

  async answer(call: FilesCall): Promise<string | Start | boolean | { refusal: string } | undefined> {
    switch (call.action) {
      case 'start':
      case 'nextStage':
        this.#counts = this.#isFirstOriginal = this.#working.isAuthoritative = false
        // A save that is under way must not see what the script does from now on.
        await this.#saves(() => {})
        if (call.action !== 'start') return undefined
        this.#folder.scriptStarts()
        return {
          role: await this.#folder.roleOutside(),
          submittedMs: this.#init.record.submitted,
          isAway: this.#folder.isAway,
          resumes: this.#init.record.resume !== undefined
        }
      case 'check':
      case 'checkFailure':
        await this.#owner.defer()
        return await this.#folder.check(call, call.action === 'checkFailure')
      case 'publish':
        this.#working.noteSteps()
        return await this.#publish(call)
      case 'follow':
        this.#working.noteSteps()
        await this.update()
        return void (await this.#folder.follow(call))
      case 'yield':
        this.#isFirstOriginal = false
        return void (await this.save())
      case 'outside':
        return void (await this.#reportOutside())
      case 'lead':
        return await this.#lead(call)
    }
  }

  repeatAnnouncements(trainer: string): void {
    const { peers } = this.#init
    const { id } = this.#working.snapshot
    if (this.#status !== undefined) peers.send(trainer, { type: 'files', status: this.#status })
    if (this.#announced.some(({ contents }) => contents?.isLarge)) {
      // Fetching a small snapshot would also fetch the large ones after it.
      for (const message of this.#announced)
        peers.send(trainer, { ...message, contents: { ...message.contents!, isLarge: true, step: undefined, beforeSumOf: undefined } })
    } else if (id !== '') peers.send(trainer, { type: 'snapshot', id: this.#announced.at(-1)?.id ?? id, isApplied: false })
  }

  /** A failure is only a warning. */
  save({ waits = false, step, beforeSumOf }: SaveFiles = {}): Promise<void> {
    return this.#saves(async () => {
      if (!this.#counts || (!waits && (await this.#folder.isDisturbed()))) return
      // Each side of a cut has a main trainer in an asynchronous job, and no vote chooses between them.
      this.#working.isAuthoritative = this.#isFirstOriginal
      const difference = await this.#take({ step }).catch(error => this.#warnOfUnsaved(error) ?? null)
      const { id, archives } = this.#working.snapshot
      await this.#claimOutside()
      if (difference || (waits && id !== '')) {
        // A small snapshot builds on the large ones before it, and waiting for its copy would put those ahead of the gradients.
        this.#mayBeUncopied = !waits && archives.some(({ bytes }) => bytes > MAX_AWAITED_BYTES)
        if (!this.#mayBeUncopied) await this.#working.replicate().catch(this.#warnOfUnsaved)
        await this.#announce(this.#announcement(waits ? undefined : difference, step, beforeSumOf))
      }
      if (step !== undefined && difference !== null) await this.#tellSaved(step, difference, [])
    })
  }

  saveAtOnce({ onlyIfWritten = false } = {}): Promise<void> {
    return this.#saves(async () => {
      const step = this.#init.step()
      const { unsaved = [], open = [] } = this.#status ?? {}
      if (
        !this.#counts ||
        step === undefined ||
        (onlyIfWritten && unsaved.length + open.length === 0) ||
        (await this.#folder.isDisturbed())
      )
        return
      const difference = await this.#take({
        step,
        after: this.#working.snapshot.id,
        mappedBytes: MAX_HANDED_OVER_BYTES
      })
      if (difference !== undefined) {
        this.#mayBeUncopied = true
        this.#broadcast(this.#announcement(difference, step))
      }
      // The script does not report these paths again until it saves them itself.
      await this.#tellSaved(step, difference, unsaved)
    }).catch(this.#warnOfUnsaved)
  }

  noteSum(sum: Promise<unknown>): void {
    this.#isSumming = true
    const end = () => (this.#isSumming = false)
    sum.then(end, end)
  }

  noteUnsaved(files: string[]): void {
    if (this.#status === undefined) return
    const isKnown = (file: string) =>
      !isAbsolute(file) || existsSync(file) || this.#working.snapshot.files.has(`project/${this.#shown(file)}`)
    this.#tell({ ...this.#status, unsaved: [...this.#status.unsaved, ...files.filter(isKnown).map(this.#shown)].slice(0, MAX_NAMED) })
  }

  noteCheckpoint(step: number): void {
    this.#checkpoints = [...this.#checkpoints.filter(other => other < step), step].slice(-REMEMBERED_CHECKPOINTS)
    if (this.#counts && this.#status !== undefined) this.#tell({ ...this.#status, checkpoints: this.#checkpoints })
    this.#noteLogs(step)
  }

  async copied(): Promise<void> {
    await this.#saves(() => {})
    if (this.#counts) await this.#owner.flush()
    // A snapshot that cannot leave has been reported, or a later one has replaced it.
    if (this.#mayBeUncopied) await this.#working.replicate({ givesWay: true }).catch(() => {})
  }

  isSavedAfter(step: number): boolean {
    return this.#status?.savedStep === step
  }

  warnBeforeReturn(step: number): void {
    const { log } = this.#init
    const status = this.#status && { ...this.#status, open: [] }
    const warnings = warningsAt({ step, status, isSynchronous: true, growing: [], unfollowed: [] })
    if (warnings.length > 0) log('warn', warnings)
  }

  async lostWithMain(isMember: (trainer: string) => boolean): Promise<{ paths: string[]; canReturn: boolean } | undefined> {
    const status = this.#status
    if (status?.trainer === undefined || isMember(status.trainer)) return undefined
    // Without `if job.is_main`, this trainer's script has written the same.
    const own = status.unsaved.length === 0 ? [] : (await this.#working.changes()).changed.map(({ file }) => this.#shown(file))
    const unsaved = status.savedStep < (this.#init.step() ?? 0) ? status.unsaved.filter(path => !own.includes(path)) : []
    await this.#updateAfterLoss()
    const { id } = this.#working.snapshot
    if (id >= this.#heardOf) return unsaved.length === 0 ? undefined : { paths: unsaved, canReturn: true }
    const missing = this.#announced.flatMap(message => (message.id > id ? message.contents! : []))
    const paths = this.#missing.flatMap(({ path, type }) => (type === 'folder' ? [] : shortPath(path)))
    const [newest] = await this.#init.node.checkpoints()
    // A snapshot from within a step has no step of its own.
    const { checkpoint = status.savedStep - 1, step = checkpoint + 1 } = missing[0] ?? {}
    const canReturn = newest === undefined || Number.parseInt(newest, 10) < step
    return { paths: [...new Set([...paths, ...status.saved, ...unsaved])], canReturn }
  }

  async awaitOwner({ members, isMain, signal }: Parameters<Required<ScriptFolders>['awaitOwner']>[0]): Promise<Error | undefined> {
    const lack = await this.#owner.lack()
    if (lack === undefined) return undefined
    const isOwner = ({ slot }: { slot: string }) =>
      slot === lack.slot || (nodeOf(slot) === nodeOf(lack.slot) && nodeOf(slot) !== this.#init.node.peer)
    await this.#owner.defer()
    if (members.some(isOwner) && lack.slot !== this.#init.node.slot)
      return isMain ? new CrashedError(`${describeLack(lack)}, so the trainer there must stay the main one`) : undefined
    if (isMain && (await this.#owner.isComing(lack)))
      this.#init.log('info', [`${describeLack(lack)}, so the job waits for the trainer there`])
    this.awaitsOwner = true
    while (!signal.aborted && (await this.#owner.isComing(lack))) await sleep(OWNER_POLL_MS)
    this.awaitsOwner = false
    return isMain && !signal.aborted ? new InvalidParametersError(describeRefusal(lack)) : undefined
  }

  receivedStatus(status: FilesStatus): void {
    if (!this.#working.isAuthoritative) this.#status = status
    if (this.#sharesDisk || !seesFilesOf(status.inodes)) return
    this.#sharesDisk = true
    // A trainer that cannot reach its node is about to end.
    this.#init.node.agree(SHARED_DISK_FINDING, true).catch(() => {})
  }

  /** Saves what the script has written, and waits until another node has it. It does not tell the other trainers. */
  async saveAlone(): Promise<void> {
    await this.#saveAndReplicate().catch(this.#warnOfUnsaved)
  }

  /**
   * Saves the files that a stopped script has open, and names those that would be incomplete.
   *
   * @param settle - has the script flush them, or with `unwinds` run its cleanup. It returns whether the script has ended, or undefined if it
   * cannot be asked.
   */
  async saveOpen(settle: (unwinds: boolean) => Promise<boolean | undefined>, endsJob: boolean): Promise<void> {
    if (!this.#counts) return
    const warn = (line: string) => void this.#init.log('warn', [line])
    const timeoutMs = endsJob ? SETTLE_TIMEOUT_MS : PAUSE_TIMEOUT_MS
    const tooSlow = () => warn(`the script has not finished its cleanup within ${timeoutMs / 1000} s, and ends with its trainer`)
    // A script that has failed has run its exit handlers, and repeats its error here.
    const ask = (unwinds: boolean) =>
      orTimeout(
        settle(unwinds).catch(() => undefined),
        timeoutMs,
        tooSlow
      )
    const hasEnded = await ask(endsJob)
    let open: string[] = []
    const isLast = hasEnded === true
    const options = { isSettled: isLast, isLast, isFlushed: hasEnded !== undefined, mappedBytes: Number.POSITIVE_INFINITY }
    await this.#saveAndReplicate({ ...options, onOpen: files => (open = files) }).catch(this.#warnOfUnsaved)
    if (open.length > 0 && !endsJob && hasEnded === false) {
      const unclosed = open
      const isClosed = await ask(true)
      if (isClosed) open = unclosed.filter(file => !existsSync(file))
      await this.#working
        .discardAllBut(unclosed)
        .then(() => (isClosed ? this.#saveAndReplicate({ ...options, onOpen: files => open.push(...files) }) : undefined))
        .catch(this.#warnOfUnsaved)
    }
    if (open.length === 0) return
    const names = named(open.map(this.#shown), MAX_NAMED)
    warn(`the latest changes to ${names} are not saved, because the script was still writing there when it stopped`)
  }

  /** Whether only this node has a file that the script has written before a time. The end of a log does not count. */
  async hasUnsaved(before = Number.POSITIVE_INFINITY): Promise<boolean> {
    const { changed } = await this.#working.changes()
    return changed.some(({ entry }) => entry.type === 'file' && entry.modified < before && !isLog(entry.path))
  }

  async finish(): Promise<string[]> {
    const names = await this.#saveEnd()
    const lost = this.#working.stillLost().map(shortPath)
    if (lost.length === 0) return names
    await this.keep(names)
    throw new InvalidParametersError(
      `a main trainer was lost with its last save of ${named(lost, MAX_NAMED)}, which an asynchronous job cannot repeat; ` +
        "the job's model and its other files are saved"
    )
  }

  /** If the disk is full, it leaves the end of the script to another machine, or waits for room if that would lose a file. */
  async #saveEnd(): Promise<string[]> {
    const { folder, node, log, hasSuccessor } = this.#init
    const problem = `the script's files in ${this.cwd} on ${node.peer} cannot be saved`
    const fail = (cause: Error): never => {
      throw new InvalidParametersError(`${problem}: ${cause.message}`, { cause })
    }
    try {
      return await this.#saveLast()
    } catch (error) {
      if (!isDiskFull(error)) fail(error as Error)
    }
    if (hasSuccessor?.() && !(await this.hasUnsaved(this.#releasedAt))) throw new InvalidParametersError(fullDiskMessage(problem))
    log('warn', [`${problem}: the disk is full; no other machine has them, so the job waits up to an hour for room`])
    return await untilThereIsRoom(folder, () => this.#saveLast()).catch(fail)
  }

  async #saveLast(): Promise<string[]> {
    const { folder } = this.#init
    const all = await listFolder(this.outputDir, undefined, Number.POSITIVE_INFINITY)
    const secrets: string[] = []
    for (const entry of all) if (await this.#working.isSecret(join(this.outputDir, entry.path), entry)) secrets.push(`${entry.path}/`)
    const entries = all.filter(({ path }) => !secrets.some(secret => `${path}/`.startsWith(secret)))
    const files = new Map(entries.filter(({ type }) => type === 'file').map(entry => [`output/${entry.path}`, entry]))
    const omit: string[] = []
    const listed = [...files.keys()].filter(name => OUTPUT_FILE.test(name)).slice(0, MAX_LISTED_FILES)
    await rm(join(folder, 'output'), { recursive: true, force: true })
    for (const name of listed) {
      await mkdir(dirname(join(folder, name)), { recursive: true })
      const entry = files.get(name)!
      await linkOrCopy(join(this.outputDir, entry.path), join(folder, name), entry.isSparse ? 0 : undefined)
      // A client learns of a file's mode and holes from the snapshot.
      if (hasUsualMode(entry) && !entry.isSparse && this.#working.snapshot.files.get(name)?.entry.mode === undefined) omit.push(name)
    }
    if ((await this.#take({ isSettled: true, isLast: true, omit })) !== undefined) this.#mayBeUncopied = true
    if (!this.#mayBeUncopied || this.#working.snapshot.id === '') return listed
    // The end of the job waits for one copy of all its files.
    await this.#working.replicate({ waits: false })
    return [...listed, this.#working.snapshot.archives.at(-1)!.name]
  }

  async keep(names: string[]): Promise<void> {
    await this.#init.node.notify({ type: 'files', names, isLast: true })
  }

  async received(from: string, message: SnapshotMessage): Promise<void> {
    const { id, isApplied } = message
    if (!isApplied) {
      if (id > this.#heardOf) this.#heardOf = id
      this.#remember(message)
      await this.#messages(() => this.#accept(message))
      return this.#init.peers.send(from, { type: 'snapshot', id, isApplied: true })
    }
    if (id === this.#unconfirmed.id) this.#unconfirmed.trainers.delete(from)
    this.#wake()
  }

  get #working(): WorkingFolder {
    return this.#folder.working
  }

  get #isInLockstep(): boolean {
    return this.#strategy.synchronous && !this.#strategy.rounds
  }

  async #publish(call: FilesCall): Promise<boolean> {
    const take = () => this.#saves(() => this.#working.take({ step: call.step })).catch(this.#warnOfUnsaved)
    if (!(await this.#folder.publish(call, take))) return false
    this.#counts = this.#mayBeUncopied = true
    this.#checkpoints = [call.step]
    this.#isFirstOriginal = !this.#strategy.synchronous && this.#init.node.peer === originalNodeOf(this.#init.record)
    await this.#tellSaved(call.step, undefined, [])
    return true
  }

  /** Makes this trainer's script the one whose files count, and names what the previous one has taken with it. */
  async #lead(call: FilesCall): Promise<{ refusal: string; staysOut?: boolean } | undefined> {
    const { node, log } = this.#init
    const lack = await this.#owner.lack()
    // The trainers of an asynchronous job do not vote on their main one, so the owner gets that role back only if this one leaves.
    if (lack !== undefined)
      return { refusal: describeRefusal(lack), staysOut: !this.#strategy.synchronous && (await this.#owner.isComing(lack)) }
    const missed = this.#folder.missed?.refusal
    if (missed !== undefined) log('warn', [missed])
    this.#isFirstOriginal = false
    await this.#working.journal.read()
    // A script does not wait for a file that it has open already.
    const hasOpenFiles = [...this.#working.journal.held.values()].some(Boolean) || Boolean(this.#status?.open.length)
    const previous = this.#strategy.synchronous ? undefined : this.#status?.trainer
    if (previous !== undefined && !this.#init.peers.channel(previous)) await this.#updateAfterLoss()
    else await this.update({ waits: hasOpenFiles || !this.#strategy.synchronous })
    const lost = this.#strategy.synchronous ? undefined : await this.#salvage()
    const takeover = { step: call.step, status: this.#status, isSynchronous: this.#strategy.synchronous }
    // After a loss, what this script has written itself is newer than the snapshot.
    await this.#folder.follow(call, { linksOnly: !isExact(takeover) || this.#folder.isShared })
    await this.#working.update(this.#working.snapshot.id, { changes: 'overwrite' })
    const continued = this.#isInLockstep ? (await this.#working.continueMaps(call.step)).map(this.#shown) : []
    const hasReturned = this.#strategy.synchronous && (this.#status === undefined || this.#status.savedStep > call.step)
    const undone = hasReturned ? await this.#working.undoAfter(call.step) : []
    // A script that has got no state from a checkpoint or another trainer trains what its own start-up has built.
    const startsAgain = hasReturned && this.#status === undefined && call.step === 0 && call.stage === 1
    const other = startsAgain ? await this.#folder.readOtherwise(undone) : []
    if (other.length > 0) {
      const cause = `the job has lost its state before its first checkpoint, and cannot start again on ${node.peer}`
      return { refusal: `${cause}, because ${named(other)} is not as the script first found it; restore that, and submit the job again` }
    }
    this.#folder.noteGone()
    const earlier = this.#status?.checkpoints ?? []
    this.#checkpoints = hasReturned ? [...earlier.filter(step => step < call.step), call.step] : earlier
    this.#counts = true
    const growing = this.#working.entries.flatMap(({ path, step, isResumed }) =>
      step && !isResumed && !undone.includes(path) ? { path: shortPath(path), step } : []
    )
    const unfollowed = (await this.#working.unfinished()).map(this.#shown)
    const warnings = call.step > 0 ? warningsAt({ ...takeover, growing, unfollowed, continued }) : []
    if (warnings.length > 0) log('warn', warnings)
    const aliases = this.#working.aliases().map(pair => pair.map(this.#shown))
    if (aliases.length > 0) log('info', [describeAliases(aliases)])
    if (undone.length > 0) await this.#saveUndone(call.step)
    if (hasReturned) await this.#cutLogs(call.step)
    if (lost !== undefined) await this.#saveSalvaged(lost, call.step)
    await this.#tellSaved(call.step, undefined, [])
    return undefined
  }

  /** Waits for those files of a lost main trainer that can still arrive. */
  #updateAfterLoss(): Promise<void> {
    return this.#working.locator.afterLoss(this.#heardOf, () => this.update({ waits: true }))
  }

  /** Keeps what has arrived of an asynchronous job's last saves. Returns the paths of the others, or undefined if all is here. */
  async #salvage(): Promise<string[] | undefined> {
    const status = this.#status
    // A trainer that leaves takes a snapshot which it does not announce.
    const isLost = status?.trainer !== undefined && !this.#init.peers.channel(status.trainer) && this.#working.snapshot.id <= this.#heardOf
    const unsaved = isLost ? status.unsaved.filter(path => path !== OF_PROGRAMS && !isAbsolute(path)) : []
    const paths = unsaved.map(path => (path.startsWith('output/') && !existsSync(join(this.cwd, 'output')) ? path : `project/${path}`))
    if (this.#missing.length + paths.length === 0) return undefined
    await this.#smallCopies(() => {})
    return await this.#working.salvage(this.#missing, paths)
  }

  #saveSalvaged(lost: string[], step: number): Promise<void> {
    return this.#saves(async () => {
      await this.#take({ step }).catch(this.#warnOfUnsaved)
      if (this.#mayKeepRecords) await this.#working.noteLost(lost, {})
      await this.#working.replicate().catch(this.#warnOfUnsaved)
      // The ids of the lost snapshots may be used again.
      this.#announced = []
      this.#expected = this.#heardOf = ''
      if (this.#working.snapshot.id !== '') await this.#announce(this.#announcement(undefined, step))
    })
  }

  /** The nodes of release 0.9.0 cannot read the records below `undo`. */
  get #mayKeepRecords(): boolean {
    return this.#init.record.requires?.includes(RULES_FEATURE) === true
  }

  /** The other trainers' scripts must not find the files of the steps that they are about to repeat. */
  #saveUndone(step: number): Promise<void> {
    return this.#saves(async () => {
      await this.#saveAndReplicate({ step, undo: { checkpoints: this.#checkpoints, hasReturned: true } }).catch(this.#warnOfUnsaved)
      await this.#announce(this.#announcement(undefined, step))
    })
  }

  async #reportOutside(): Promise<void> {
    await this.#working.journal.read()
    if (!this.#counts || this.#status === undefined) return
    this.#tell({ ...this.#status, inodes: inodesOf(this.#working.journal.outside.keys()) })
    this.#noteLogs()
    await this.#claimOutside()
  }

  /** Saves the lengths of the logs outside the project. A checkpoint is held until another node has those. */
  #noteLogs(checkpoint?: number): void {
    if (!this.#counts || !this.#strategy.synchronous || !this.#mayKeepRecords) return
    const noted = this.#working.noteLogs(checkpoint, { generation: this.#init.generation()?.record.generation ?? 0 })
    const announced = noted.then(difference => {
      if (difference === undefined) return
      this.#mayBeUncopied = true
      this.#broadcast(this.#announcement(difference, undefined))
    }, this.#warnOfUnsaved)
    void this.#saves(() => announced)
  }

  async #cutLogs(step: number): Promise<void> {
    const { log } = this.#init
    const { cut, kept } = await this.#working.cutLogs(step, join(this.outputDir, REPEATED_ROWS))
    const [cutNames, keptNames] = [cut, kept].map(files => named(files.map(this.#shown), MAX_NAMED))
    if (cut.length > 0) log('info', [`the rows of ${cutNames} from after step ${step} have moved to output/${REPEATED_ROWS}`])
    if (kept.length > 0) log('warn', [`another program appends to ${keptNames} too, so that keeps the rows from after step ${step}`])
  }

  /** A trial's files are private, and the nodes of release 0.9.0 would not keep the main trainer. */
  async #claimOutside(): Promise<void> {
    const { spec, requires } = this.#init.record
    if (!spec.privateFolder && requires?.includes(RULES_FEATURE)) await this.#owner.claim()
  }

  async #tellSaved(savedStep: number, difference: Difference | undefined, unsaved: string[]): Promise<void> {
    const saved = difference?.changed.flatMap(({ path, type }) => (type === 'folder' ? [] : shortPath(path))) ?? []
    const some = (files: string[]) => files.slice(0, MAX_NAMED).map(this.#shown)
    const open = some(await this.#working.unfinished())
    const { node, peers } = this.#init
    this.#tell({
      node: node.peer,
      trainer: peers.self,
      savedStep,
      saved: some(saved),
      unsaved,
      open,
      outside: [],
      inodes: inodesOf(this.#working.journal.outside.keys()),
      checkpoints: this.#checkpoints
    })
  }

  #tell(status: FilesStatus): void {
    const { peers } = this.#init
    this.#status = status
    for (const trainer of Object.keys(peers.transports())) peers.send(trainer, { type: 'files', status })
  }

  /** Returns a path as the user knows it. */
  readonly #shown = (file: string): string =>
    file.replace(`${this.cwd}/`, '').replace(this.#folder.project.root, '').replace(this.outputDir, 'output')

  #announcement(difference: Difference | null | undefined, step: number | undefined, beforeSumOf?: number): SnapshotMessage {
    const { id, archives } = this.#working.snapshot
    const isLarge = archives.at(-1)!.bytes > MAX_AWAITED_BYTES
    const moment = this.#isInLockstep && { step, beforeSumOf }
    const contents = difference && { ...difference, isLarge, checkpoint: this.#checkpoints.at(-1), ...moment }
    return { type: 'snapshot', id, isApplied: false, ...(contents && { contents }) }
  }

  #broadcast(message: SnapshotMessage): Set<string> {
    const { peers } = this.#init
    const trainers = new Set(Object.keys(peers.transports()))
    this.#remember(message)
    for (const trainer of trainers) peers.send(trainer, message)
    return trainers
  }

  /** Waits until this trainer's script has run the code of a step, in which it may write and delete the same files. Returns whether it is there. */
  async #reach(step: number | undefined, isThere = () => false): Promise<boolean> {
    const generation = this.#init.generation()
    if (step === undefined || generation === undefined || this.#folder.isShared) return false
    const end = performance.now() + SAME_STEP_TIMEOUT_MS
    const mayWait = () => this.#waitingCalls === 0 && !generation.signal.aborted && performance.now() < end
    while (this.#init.step() === step - 1 && !isThere() && mayWait()) await sleep(SAME_STEP_POLL_MS)
    return this.#init.step() === step
  }

  #remember(message: SnapshotMessage): void {
    const isNew = message.contents !== undefined && message.id > (this.#announced.at(-1)?.id ?? '')
    if (isNew) this.#announced = [...this.#announced, message].slice(-REPEATED_ANNOUNCEMENTS)
  }

  get #isCopying(): boolean {
    return this.#background.activeCount + this.#background.pendingCount > 0
  }

  /** Resolves when the script can no longer read a version from before a snapshot. */
  async #accept({ id, contents }: SnapshotMessage): Promise<void> {
    if (this.#folder.isBare) return
    if (contents !== undefined && (id <= this.#working.snapshot.id || id <= this.#expected)) return
    await this.#reach(contents?.beforeSumOf, () => this.#isSumming)
    const isAtStep = await this.#reach(contents?.step)
    const isNext = contents !== undefined && (contents.after <= this.#working.snapshot.id || contents.after === this.#expected)
    if (!isNext || !(contents.isLarge || this.#isCopying) || (await this.#working.isReading(contents.changed))) {
      await (isAtStep
        ? this.#working.update(id, { priority: 'awaited', isReached: other => other === id }).catch(this.#warnOfMissing)
        : this.#catchUp(id))
      if (isAtStep && this.#working.snapshot.id === id && this.#init.step() === contents!.step)
        await this.#working
          .update(id, { changes: 'overwrite', paths: contents!.changed.map(({ path }) => path) })
          .catch(this.#warnOfMissing)
      return
    }
    await this.#working.expect({ ...contents, id }).catch(this.#warnOfMissing)
    this.#expected = id
    this.#passLargeFiles(id, contents.changed)
    const receive = () => this.#working.update(id, { priority: 'background', isReached: other => !isAtStep || other <= this.#expected })
    // A copy is skipped if a later snapshot has come before its turn. The files that do not arrive are named in any case.
    this.#background(() => (id === this.#expected ? receive() : undefined)).catch(error => {
      if (!(error instanceof NotFoundError)) this.#warnOfMissing(error)
    })
  }

  /** Fetches the small files of a snapshot by themselves, if large ones are on their way. The parts of a split model wait for all. */
  #passLargeFiles(id: string, changed: readonly Version[]): void {
    const isLarge = ({ bytes }: Version): boolean => bytes >= MIN_OBJECT_BYTES
    if (this.#folder.isShared || !this.#missing.some(isLarge) || changed.every(entry => entry.type !== 'file' || isLarge(entry))) return
    // The copy of the whole snapshot reports a failure.
    this.#smallCopies(() => (id > this.#working.snapshot.id ? this.#working.placeSmall(id) : undefined)).catch(() => {})
  }

  /** The versions that other trainers have announced, and that have not arrived. */
  get #missing(): Version[] {
    return this.#announced.flatMap(({ id, contents }) => (id > this.#working.snapshot.id ? contents!.changed : []))
  }

  async #catchUp(id?: string): Promise<void> {
    if (this.#folder.isBare) return
    await this.#working.update(id).catch(this.#warnOfMissing)
    if (id === undefined && this.#expected > this.#working.snapshot.id) await this.#background(() => {})
  }

  /** Tells the other trainers of a snapshot, and waits for the answers of those in a synchronous job's generation. */
  async #announce(message: SnapshotMessage): Promise<void> {
    const { peers } = this.#init
    const trainers = this.#broadcast(message)
    this.#unconfirmed = { id: message.id, trainers }
    const generation = this.#init.generation()
    if (generation === undefined) return
    const isMissing = ({ trainer }: { trainer: string }) => trainers.has(trainer) && peers.channel(trainer) !== undefined
    const wake = () => this.#wake()
    generation.signal.addEventListener('abort', wake)
    while (!generation.signal.aborted && generation.whole.members.some(isMissing)) {
      await new Promise<void>(resolve => {
        this.#wake = resolve
      })
    }
    generation.signal.removeEventListener('abort', wake)
  }

  async #take(options: SaveOptions = {}): Promise<Difference | undefined> {
    if (!this.#counts) return undefined
    await this.#folder.sendReads()
    const generation = this.#init.generation()?.record.generation ?? 0
    // Nothing follows the last snapshot.
    const mayReturn = this.#strategy.synchronous && this.#mayKeepRecords && !options.isLast
    const undo = mayReturn ? { checkpoints: this.#checkpoints, ...options.undo } : undefined
    return await this.#working.take({ generation, ...options, undo, step: options.step ?? this.#init.step() })
  }

  async #saveAndReplicate(options?: SaveOptions): Promise<void> {
    if ((await this.#take(options)) !== undefined || this.#mayBeUncopied) await this.#working.replicate()
  }

  readonly #warnOfMissing = (error: Error) => this.#warn(`the script's latest files are missing on ${this.#init.node.peer}`, error)
  readonly #warnOfUnsaved = (error: Error) => this.#warn(`the script's latest files on ${this.#init.node.peer} are not saved`, error)

  #warn(what: string, error: NodeJS.ErrnoException): undefined {
    const problem = `${what} ${error.code ?? error.name}`
    if (problem !== this.#problem) this.#init.log('warn', [`${what}: ${error.message}`])
    this.#problem = problem
  }
}

/** Returns a snapshot's path as the user knows it. */
function shortPath(path: string): string {
  return path.replace(/^project\//, '')
}
