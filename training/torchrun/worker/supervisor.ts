/** The leader's part in one run of the script: it polls the ranks, takes their snapshots, and stops them. */
import { setTimeout as sleep } from 'node:timers/promises'
import { FencedError, InvalidParametersError, TooLargeError } from '../../../common/index.ts'
import { changedPaths } from '../../../files/index.ts'
import type { Entry } from '../../../files/projects/index.ts'
import { describeFiles, describeLoss, NOT_KNOWN_TO_RESUME, SEPARATE_MODELS } from '../restarts/messages.ts'
import type { Saves } from '../restarts/saves.ts'
import { mergeSizes } from '../restarts/sizes-core.ts'
import { isWholeSave, REMEMBERED_SAVES, savesOfSoleWriter, type Written } from '../restarts/writers-core.ts'
import { CHECKPOINT_VARIABLE, FILES_NOT_SAVED, NOT_REPLICABLE } from '../types.ts'
import { type Counts, type Exit, mayHaveCutFiles, type Notes, type Start, type Writing } from './calls.ts'
import type { CheckpointFolders } from './checkpoint-folders.ts'
import { CALL_TIMEOUT_MS, type RankCalls, SETTLE_TIMEOUT_MS } from './rank-calls.ts'
import type { Rank } from './ranks-core.ts'
import { STOP_GRACE_MS } from './script-process.ts'
import type { WorkingFolders } from './working-folders.ts'

/** A snapshot is taken once no checkpoint folder has changed for this long. */
const POLL_INTERVAL_MS = 500
/** The user is warned when changes have prevented a snapshot for this long. */
const WARN_AFTER_MS = 60_000
/** The delay before a snapshot for which a disk had no room is tried again. */
const FULL_DISK_RETRY_MS = 10_000
/** How often the snapshot of a script that has succeeded, or that waits at a barrier, is tried while every rank answers. */
const FINAL_SNAPSHOT_ATTEMPTS = 3
/** How often a snapshot is checked for progress that the user should see. */
const PROGRESS_INTERVAL_MS = 2000

export interface SupervisorInit {
  /** The ranks that run a process. */
  ranks: Rank[]
  worldSize: number
  counts: Start['counts']
  calls: RankCalls
  working: WorkingFolders
  saves: Saves
  /** Called when a snapshot has saved new work. */
  onSaved(): void
  log(level: 'info' | 'warn', message: string): void
}

/** What one poll of all ranks has found. */
interface Survey {
  /** The ranks that have answered. */
  present: Rank[]
  /** The ranks that have ended, the earliest first. */
  exits: (Exit & { rank: Rank })[]
  /** Each node's checkpoint folder, unless a rank has not answered. */
  listings: Entry[][] | undefined
  /** Whether no file is open for writing, and none has changed since the previous poll. */
  isQuiet: boolean
  /** What each node has written in the project, and the barriers at which ranks wait for their files. */
  writing: Writing[]
  barriers: string[]
}

/** How an attempt has ended: with success, with its first failure, or with neither because it was stopped or has lost a rank. */
export type Outcome = 'succeeded' | Survey['exits'][number] | undefined

export class Supervisor {
  readonly #init: SupervisorInit
  /** The first rank of each node. */
  readonly #nodes: Rank[]
  readonly #working: WorkingFolders
  #snapshots: CheckpointFolders
  /** What each node was last seen to have written in its two folders since their snapshots, and what it had written for the latest saves. */
  readonly #unsaved: { project: string[]; folder: string[] }[]
  #history: Written[] = []
  readonly #warnings = new Set<string>()
  /** Why the last snapshot of the working folders has failed, if it has. */
  #workingError: Error | undefined
  /** Why the latest snapshot has failed, if it has. */
  #snapshotError: Error | undefined
  /** When a snapshot last failed because the disk was full, unless one has succeeded since. */
  #fullAt: number | undefined
  /** When the script was started, or when a snapshot last saved its work. */
  #savedAt = performance.now()
  /** When all ranks were last seen to run. */
  #ranAt = performance.now()

  constructor(init: SupervisorInit, snapshots: CheckpointFolders) {
    this.#init = init
    this.#nodes = init.ranks.filter(rank => rank.localRank === 0)
    this.#working = init.working
    this.#snapshots = snapshots
    this.#unsaved = this.#nodes.map(() => ({ project: [], folder: [] }))
  }

  /** The attempt's counts, with its size once that has proved to work. */
  get counts(): Counts {
    const { counts, saves, worldSize } = this.#init
    if (!saves.isPastStart) return counts
    const { shrunkTo: before, ...others } = counts
    // Until this attempt has saved, a checkpoint with one shard for each of its ranks is a part of an earlier one.
    const shrunkTo = saves.hasSavedCheckpoint ? this.#shrunkTo : this.#shrunkTo && before
    return { ...others, ...(shrunkTo && { shrunkTo }), sizes: mergeSizes([counts.sizes, { working: [worldSize], failing: [] }]) }
  }

  get #shrunkTo(): number | undefined {
    const { counts, worldSize } = this.#init
    return counts.sizes.working.some(size => size > worldSize) ? worldSize : undefined
  }

  get #isEnding(): boolean {
    return this.#init.calls.ending.aborted
  }

  get #unsavedMs(): number {
    return Math.max(0, this.#ranAt - this.#savedAt)
  }

  async run(): Promise<Outcome> {
    const outcome = await this.#supervise(this.#snapshots)
    // The last snapshot may have lowered the cost that the next leader reports.
    await this.#poll(this.#nodes[0]!)
    await this.#snapshots.copied()
    return outcome
  }

  /** Takes snapshots until the script ends or has to stop, and then stops it. */
  async #supervise(snapshots: CheckpointFolders): Promise<Outcome> {
    const { ranks, log } = this.#init
    let survey: Survey | undefined
    let replicatedAt = performance.now()
    let stopAt = Number.POSITIVE_INFINITY
    for (;;) {
      await sleep(POLL_INTERVAL_MS)
      survey = await this.#survey(survey)
      const { exits, listings, isQuiet } = survey
      const failed = exits.find(exit => exit.code !== 0)
      if (exits.length === ranks.length || mayHaveCutFiles(failed)) break
      if (listings !== undefined && survey.barriers.length > 0 && failed === undefined && !this.#isEnding) {
        await this.#passBarriers(snapshots, survey)
        continue
      }
      // The job may pause for long, and NCCL's watchdog then kills the ranks that are left.
      if (listings === undefined && !this.#isEnding) await this.#saveFirstNode(false)
      const isWriting = listings !== undefined && !(await this.#saveWorkingIfDue(survey, failed !== undefined || this.#isEnding))
      const pending = listings === undefined ? [] : snapshots.pending(listings)
      const mayRetry = performance.now() - (this.#fullAt ?? Number.NEGATIVE_INFINITY) >= FULL_DISK_RETRY_MS
      const isSaved = pending.length === 0 || (isQuiet && mayRetry && (await this.#replicate(snapshots, listings!)))
      if (isSaved) replicatedAt = performance.now()
      else if (performance.now() - replicatedAt > WARN_AFTER_MS) {
        const cause = isQuiet ? `: ${this.#snapshotError?.message}` : ` while files in it stay open or keep changing, such as ${pending[0]}`
        log('warn', `${CHECKPOINT_VARIABLE} is not replicated${cause}`)
        replicatedAt = Number.POSITIVE_INFINITY
      }
      if (failed === undefined && !this.#isEnding) continue
      stopAt = Math.min(stopAt, performance.now() + SETTLE_TIMEOUT_MS)
      if ((isSaved && !isWriting) || this.#fullAt !== undefined || performance.now() > stopAt) break
    }

    const failed = survey.exits.find(exit => exit.code !== 0)
    const isBroken = survey.listings === undefined || mayHaveCutFiles(failed)
    if (isBroken) await this.#saveFirstNode()
    const stopped = await Promise.allSettled(
      survey.present.map(rank => this.#init.calls.call(rank, 'stop', {}, STOP_GRACE_MS + CALL_TIMEOUT_MS))
    )
    const last = this.#isEnding && survey.listings === undefined ? survey : await this.#survey(survey)
    if (last.listings === undefined || stopped.some(result => result.status === 'rejected')) {
      // The script may have saved when it was told to stop.
      await this.#saveFirstNode()
      this.#reportLoss()
      return undefined
    }
    // What the script has saved is complete if it has ended by itself. A rank that was killed must not have been about to write.
    const hasEnded = !last.exits.some(mayHaveCutFiles)
    const isComplete = hasEnded || (!mayHaveCutFiles(failed) && last.isQuiet && survey.isQuiet)
    if (failed === undefined && survey.exits.length === ranks.length) return await this.#saveResult(snapshots, last)
    if (isComplete && snapshots === this.#snapshots && !(await this.#replicate(snapshots, last.listings))) {
      log('warn', `the latest changes to ${CHECKPOINT_VARIABLE} are not replicated: ${this.#snapshotError?.message}`)
    }
    if (hasEnded) await this.#saveWorking(true)
    if (failed === undefined) this.#reportLoss()
    return failed
  }

  /**
   * Saves a checkpoint that rank 0's node has completed by itself, although another node is lost or one of its ranks was killed.
   *
   * @param isLast - whether the script is being stopped. Until then, the other nodes may yet add to the checkpoint folder.
   */
  async #saveFirstNode(isLast = true): Promise<void> {
    const local = this.#init.ranks.filter(rank => rank.nodeRank === 0)
    const until = performance.now() + SETTLE_TIMEOUT_MS
    let survey: Survey | undefined
    do {
      if (this.#soleSaves(0) === undefined || performance.now() > until) return
      if (survey !== undefined) await sleep(POLL_INTERVAL_MS)
      survey = await this.#survey(survey, local, true)
      if (survey.listings === undefined || survey.exits.some(mayHaveCutFiles) || this.#written()[0]!.length === 0) return
    } while (!survey.isQuiet || survey.writing.includes('busy'))
    const [saves, { project, folder }] = [this.#soleSaves(0), this.#unsaved[0]!]
    if (!isWholeSave([...project, ...folder], saves) || (!isLast && folder.length > 0)) return
    try {
      if (project.length > 0) {
        await this.#working.saveFirstNode()
        this.#noteSave('project', performance.now())
      }
      if (folder.length === 0) return
      this.#snapshots = await this.#snapshots.ofFirstNode()
      const { listings } = await this.#survey(undefined, local)
      if (listings !== undefined && !(await this.#replicate(this.#snapshots, listings))) throw this.#snapshotError
    } catch (error) {
      this.#warnOnce(`the latest files of rank 0 are not saved: ${(error as Error).message}`)
    }
  }

  #written(): Written {
    return this.#unsaved.map(({ project, folder }) => [...project, ...folder])
  }

  #soleSaves(node: number): string[][] | undefined {
    return savesOfSoleWriter(node, this.#history, this.#written())
  }

  #noteSave(place: 'project' | 'folder', takenAt: number): void {
    const { saves, onSaved } = this.#init
    const written = this.#unsaved.map(own => own[place].splice(0))
    const hasWritten = written.some(paths => paths.length > 0)
    if (hasWritten) this.#history = [...this.#history, written].slice(-REMEMBERED_SAVES)
    const verdict = saves.judge(hasWritten, this.#shrunkTo)
    if (place === 'folder' || verdict !== 'other') this.#savedAt = takenAt
    if (place === 'folder' || verdict === 'checkpoint') {
      this.#warnings.add(NOT_KNOWN_TO_RESUME)
      onSaved()
    } else if (verdict === 'binary' && this.#shrunkTo !== undefined) this.#warnOnce(NOT_KNOWN_TO_RESUME)
  }

  #warnOnce(message: string): void {
    if (!this.#warnings.has(message)) this.#init.log('warn', message)
    this.#warnings.add(message)
  }

  /** Gives every node what the ranks have written, and then lets those continue that wait for it. */
  async #passBarriers(snapshots: CheckpointFolders, { barriers }: Survey): Promise<void> {
    let isShared = false
    for (let attempt = 1; !isShared && attempt <= FINAL_SNAPSHOT_ATTEMPTS; attempt++) {
      // The other nodes may have been listed just before their ranks reached the barrier.
      const { listings } = await this.#survey(undefined, this.#init.ranks, true)
      if (listings === undefined) return
      isShared = snapshots.pending(listings).length === 0 || (await this.#replicate(snapshots, listings))
    }
    const problem = isShared ? await snapshots.share().catch((error: Error) => error) : this.#snapshotError
    const error = (await this.#saveWorking(false)) ? problem : this.#workingError
    // The script restarts if a node is lost, and must not go on with some of its files.
    if ((await this.#survey(undefined)).listings === undefined || (error !== undefined && this.#isEnding)) return
    if (error !== undefined) this.#init.log('warn', `the script passes a barrier, but not all nodes have its files: ${error.message}`)
    await Promise.allSettled(this.#nodes.map(rank => this.#init.calls.call(rank, 'release', { barriers })))
  }

  /** Returns false while the script is in the middle of writing to its project. @param isLast - whether the script is about to be stopped */
  async #saveWorkingIfDue({ writing }: Survey, isLast: boolean): Promise<boolean> {
    const isBusy = writing.includes('busy')
    const isDue = this.#working.isDue(writing) || (isLast && !isBusy && writing.some(state => state !== 'nothing'))
    if (isDue) await this.#saveWorking(false, { isRegular: !isLast })
    return !isBusy
  }

  /** Takes a snapshot of the working folders, and returns whether that has succeeded. */
  async #saveWorking(isSettled: boolean, options?: { isRegular?: boolean; isLast?: boolean }): Promise<boolean> {
    const [before, id, takenAt] = [this.#workingError, this.#working.id, performance.now()]
    const saved = new AbortController()
    // The wait is aborted at the snapshot's end, and a survey notices a rank that does not answer.
    this.#showProgress(saved.signal).catch(() => {})
    this.#workingError = (await this.#working.save(isSettled, options).catch((error: Error) => error)) ?? undefined
    saved.abort()
    if (this.#working.id !== id) this.#noteSave('project', takenAt)
    if (this.#workingError !== undefined && before === undefined)
      this.#init.log('warn', `the script's latest files in its project are not saved: ${this.#workingError.message}`)
    return this.#workingError === undefined
  }

  /** Names each stage of a long snapshot once rank 0 has ended, because the command would be silent until the job is done. */
  async #showProgress(signal: AbortSignal): Promise<void> {
    let shown = ''
    for (;;) {
      await sleep(PROGRESS_INTERVAL_MS, undefined, { signal })
      if (shown === this.#working.progress) continue
      const { exit } = await this.#init.calls.call(this.#nodes[0]!, 'poll', { folder: false })
      if (exit?.code !== 0 || signal.aborted) continue
      shown = this.#working.progress
      this.#init.log('info', shown)
    }
  }

  #reportLoss(): void {
    this.#init.log('warn', describeLoss(this.#unsavedMs))
  }

  /**
   * Takes the snapshot of a script that has succeeded. The script runs again only if a rank is lost meanwhile.
   *
   * @throws InvalidParametersError if the snapshot keeps failing although every rank answers
   */
  async #saveResult(snapshots: CheckpointFolders, survey: Survey): Promise<Outcome> {
    for (let attempt = 1; survey.listings !== undefined; attempt++) {
      if (attempt > FINAL_SNAPSHOT_ATTEMPTS) {
        const inProject = this.#workingError && `${FILES_NOT_SAVED}: ${this.#workingError.message}`
        throw new InvalidParametersError(inProject ?? `${NOT_REPLICABLE}: ${this.#snapshotError?.message}`)
      }
      if ((await this.#saveWorking(true, { isLast: true })) && (await this.#replicate(snapshots, survey.listings))) return 'succeeded'
      await sleep(this.#fullAt === undefined ? POLL_INTERVAL_MS : FULL_DISK_RETRY_MS)
      survey = await this.#survey(survey)
    }
    return undefined
  }

  #poll(rank: Rank, isUrgent = false) {
    const cost = { unsavedMs: this.#unsavedMs, pausedMs: performance.now() - this.#ranAt }
    const folder = rank.localRank === 0
    const soleSaves = folder && rank.rank > 0 ? this.#soleSaves(rank.nodeRank) : undefined
    const notes: Notes = { counts: this.counts, cost, ...(soleSaves && { soleSaves }) }
    return this.#init.calls.call(rank, 'poll', { folder, isUrgent, notes })
  }

  /** @throws FencedError if another leader has taken over a rank */
  async #survey(previous: Survey | undefined, ranks = this.#init.ranks, isUrgent = false): Promise<Survey> {
    const results = await Promise.allSettled(ranks.map(rank => this.#poll(rank, isUrgent)))
    const errors = results.flatMap(result => (result.status === 'rejected' ? [result.reason] : []))
    for (const error of errors) if (error instanceof FencedError || error instanceof TooLargeError) throw notReplicable(error)
    const answers = results.flatMap((result, i) => (result.status === 'fulfilled' ? [{ ...result.value, rank: ranks[i]! }] : []))
    const exits = answers.flatMap(({ exit, rank }) => (exit === undefined ? [] : [{ ...exit, rank }]))
    // The others may report the loss of a rank before the kernel has released that rank's memory.
    exits.sort((a, b) => Number(b.overLimit !== undefined) - Number(a.overLimit !== undefined) || a.time - b.time)
    if (answers.length === this.#init.ranks.length && exits.length < ranks.length && exits.every(exit => exit.code === 0))
      this.#ranAt = performance.now()
    if (answers.some(answer => answer.lacksGroup)) throw new InvalidParametersError(SEPARATE_MODELS)
    for (const { rank, otherFiles } of answers)
      if (otherFiles !== undefined) throw new InvalidParametersError(`on ${rank.node}, ${otherFiles}`)
    for (const { rank, folder, written = [] } of answers) {
      if (folder !== undefined)
        this.#unsaved[rank.nodeRank] = { project: written, folder: this.#snapshots.writtenBy(rank.nodeRank, folder.entries) }
    }
    const folders = answers.flatMap(({ folder }) => folder ?? [])
    const before = previous?.listings
    const isAtRest = ({ entries, open }: (typeof folders)[number], node: number) =>
      open.length === 0 && before !== undefined && changedPaths(before[node]!, entries).length === 0
    const listings = errors.length === 0 ? folders.map(folder => folder.entries) : undefined
    const isQuiet = listings !== undefined && folders.every(isAtRest)
    const [writing, barriers] = [answers.flatMap(answer => answer.writing ?? []), answers.flatMap(answer => answer.barriers ?? [])]
    return { present: answers.map(({ rank }) => rank), exits, listings, isQuiet, writing, barriers }
  }

  /** Takes a snapshot. It returns false if a file has changed or a node has failed meanwhile, so that a later one must be tried. */
  async #replicate(snapshots: CheckpointFolders, listings: Entry[][]): Promise<boolean> {
    try {
      // The script keeps working while its snapshot is copied.
      const [hasWork, takenAt] = [snapshots.pending(listings).length > 0, performance.now()]
      const entries = await snapshots.take(listings)
      this.#fullAt = undefined
      if (hasWork) this.#noteSave('folder', takenAt)
      if (entries !== undefined) this.#init.log('info', `saved ${describeFiles(entries)} from ${CHECKPOINT_VARIABLE}`)
      return true
    } catch (error) {
      const isFull = ['ENOSPC', 'EDQUOT'].includes((error as NodeJS.ErrnoException).code ?? '')
      if (error instanceof TooLargeError) throw notReplicable(error)
      this.#snapshotError = isFull ? new Error(`the disk of ${this.#nodes[0]!.node} is full`) : (error as Error)
      if (isFull && this.#fullAt === undefined)
        this.#init.log('warn', `a snapshot cannot be written: ${this.#snapshotError.message}; the script continues, and it is tried again`)
      if (isFull) this.#fullAt = performance.now()
      return false
    }
  }
}

/** A job must not continue if a restart would lose what it saves. Other errors than those of size are returned as they are. */
function notReplicable(error: Error): Error {
  if (error instanceof FencedError) return error
  return new InvalidParametersError(`${NOT_REPLICABLE}: ${error.message}; keep fewer or smaller checkpoints in it`)
}
