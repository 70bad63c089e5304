/**
 * Runs a script on the ranks of one generation. It is what torchrun's agents and their rendezvous do together. The worker of rank 0 leads,
 * but holds nothing that the job needs: if it dies, the next generation has another rank 0, which starts from the newest snapshot.
 */
import { randomUUID } from 'node:crypto'
import { once } from 'node:events'
import { setTimeout as sleep } from 'node:timers/promises'
import { FencedError, InvalidParametersError, NotFoundError, TooLargeError } from '../../../common/index.ts'
import { bytes, counted, time } from '../../../common/text/index.ts'
import type { WorkerNotice } from '../../jobs/index.ts'
import { type Entry, totalBytes } from '../../projects/index.ts'
import { isLog } from '../../snapshots/index.ts'
import type { ScriptRecord } from '../records.ts'
import { CHECKPOINT_VARIABLE, FILES_NOT_SAVED, NOT_REPLICABLE } from '../types.ts'
import type { Counts, Exit, LeaderCalls, Prepared, Request, Start, Writing } from './calls.ts'
import { changedPaths } from './merge-core.ts'
import { membersOf, type Rank } from './ranks-core.ts'
import { STOP_GRACE_MS } from './script-process.ts'
import { Snapshots } from './snapshots.ts'
import { WorkingFolders } from './working-folders.ts'

/** A snapshot is taken once no checkpoint folder has changed for this long. */
const POLL_INTERVAL_MS = 500
const RETRY_DELAY_MS = 200
const CALL_TIMEOUT_MS = 5000
/** Preparing and restoring may have to wait for the transfer of a large snapshot. */
const TRANSFER_TIMEOUT_MS = 12 * 3_600_000
/** How long a script that is about to be stopped may take to complete the checkpoint that it is saving. */
const SETTLE_TIMEOUT_MS = 30_000
/** The user is warned when changes, or an error, have kept the job from making progress for this long. */
const WARN_AFTER_MS = 60_000
/** The delay before a snapshot for which a disk had no room is tried again. */
const FULL_DISK_RETRY_MS = 10_000
/** How often the snapshot of a script that has succeeded, or that waits at a barrier, is tried while every rank answers. */
const FINAL_SNAPSHOT_ATTEMPTS = 3

export interface LeaderInit {
  record: ScriptRecord
  ranks: Rank[]
  /** The job's folder on this node. */
  folder: string
  /** Returns the latest generation. A change of voters starts one with the same members, in which this leader continues. */
  generation(): number
  nextSnapshotName(): string
  call<Method extends keyof LeaderCalls>(
    to: Rank,
    method: Method,
    request: Parameters<LeaderCalls[Method]>[0],
    options: { deadline: number; signal?: AbortSignal }
  ): Promise<ReturnType<LeaderCalls[Method]>>
  notify(notice: WorkerNotice): Promise<void>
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
type Outcome = 'succeeded' | Survey['exits'][number] | undefined

export class Leader {
  /** The current attempt. */
  attempt = ''
  /** Resolves once the script has been stopped after {@link end}, or the job has ended. */
  readonly ended: Promise<void>
  readonly #init: LeaderInit
  /** The first rank of each node. */
  readonly #nodes: Rank[]
  readonly #working: WorkingFolders
  /** Why the last snapshot of the working folders has failed, if it has. */
  #workingError: Error | undefined
  readonly #ending = new AbortController()
  /** Why the latest snapshot has failed, if it has. */
  #snapshotError: Error | undefined
  /** When a snapshot last failed because the disk was full, unless one has succeeded since. */
  #fullAt: number | undefined
  /** When the script was started, or when a snapshot last saved its work. */
  #savedAt = 0

  /** @param after - resolves when the previous leader in this process has ended */
  constructor(init: LeaderInit, after?: Promise<void>) {
    this.#init = init
    this.#nodes = init.ranks.filter(rank => rank.localRank === 0)
    this.#working = new WorkingFolders(this.#nodes.length, (node, method, request) => this.#transfer(node, method, request))
    this.ended = Promise.resolve(after).then(() => this.#lead())
  }

  get isEnding(): boolean {
    return this.#ending.signal.aborted
  }

  /** Stops the script on all ranks, after a last snapshot if that is possible. */
  end(): Promise<void> {
    this.#ending.abort()
    return this.ended
  }

  /** Starts the script again and again, until it succeeds, it has failed too often, or the generation ends. */
  async #lead(): Promise<void> {
    const { record, notify, log } = this.#init
    let outcome: Outcome
    let blockedSince: number | undefined
    while (!this.isEnding) {
      try {
        // A script also ends when one of its nodes dies or is stopped. The outcome is its own only if every rank could start again.
        const prepared = await this.#prepare()
        if (outcome === 'succeeded') return await notify({ type: 'finished', samples: 0, step: 0 })
        const failure = outcome && describeExit(outcome)
        const counts = nextCounts(prepared, failure !== undefined)
        if (failure !== undefined && counts.failures > record.spec.maxRestarts) return await this.#fail(failure)
        if (failure !== undefined) log('warn', `${failure}; restart ${counts.failures} of ${record.spec.maxRestarts}`)
        const snapshots = await this.#start(prepared, counts)
        blockedSince = undefined
        outcome = await this.#supervise(snapshots)
        await snapshots.copied()
      } catch (error) {
        if (error instanceof InvalidParametersError) return await this.#fail(error.message)
        outcome = undefined
        blockedSince ??= performance.now()
        if (performance.now() - blockedSince > WARN_AFTER_MS) {
          log('warn', `the script cannot start yet: ${(error as Error).message}`)
          blockedSince = Number.POSITIVE_INFINITY
        }
        await sleep(RETRY_DELAY_MS)
      }
    }
  }

  #prepare(): Promise<Prepared[]> {
    const { ranks, generation } = this.#init
    this.attempt = randomUUID()
    const request = { generation: generation(), members: membersOf(ranks) }
    return Promise.all(ranks.map(rank => this.#callUnlessEnding(rank, 'prepare', request)))
  }

  /** Gives every node the newest snapshot, and starts the script on all ranks. */
  async #start(prepared: Prepared[], counts: Counts): Promise<Snapshots> {
    const { ranks, folder, nextSnapshotName, notify, log } = this.#init
    const [cluster, restored, hasFiles] = await Promise.all([this.#findRoutes(prepared), this.#restore(prepared), this.#working.restore()])
    const resumes = hasFiles || restored[0]!.some(({ path, type }) => type === 'file' && !isLog(path))
    this.#ending.signal.throwIfAborted()
    const files = restored[0]!.length === 0 ? '' : `, with ${describeFiles(restored[0]!)} in ${CHECKPOINT_VARIABLE}`
    log('info', `starting ${counted(ranks.length, 'process', 'processes')} on ${counted(this.#nodes.length, 'node')}${files}`)
    await Promise.all(ranks.map(rank => this.#call(rank, 'start', { cluster, counts, resumes })))
    const list = (rank: Rank) => this.#call(rank, 'poll', { folder: true }).then(({ folder }) => folder!.entries)
    return new Snapshots(
      {
        folder,
        nextName: nextSnapshotName,
        list: () => Promise.all(this.#nodes.map(list)),
        read: (node, part) => this.#call(this.#nodes[node]!, 'read', part, 60_000),
        merge: (node, request) => this.#transfer(node, 'merge', request),
        offer: (names, waits) => notify({ type: 'files', names, waits })
      },
      restored
    )
  }

  /** @throws InvalidParametersError if no address of this machine can be reached by all ranks */
  async #findRoutes(prepared: Prepared[]): Promise<Start['cluster']> {
    const { ranks } = this.#init
    const { hosts, port } = prepared[0]!
    const routes = await Promise.all(this.#nodes.map(rank => this.#callUnlessEnding(rank, 'probe', { hosts, port })))
    const master = hosts.find(host => routes.every(own => host in own))
    if (master === undefined) {
      const fewest = routes.reduce((a, b) => (Object.keys(b).length < Object.keys(a).length ? b : a))
      throw new InvalidParametersError(
        `${this.#nodes[routes.indexOf(fewest)]!.node} cannot connect to ${ranks[0]!.node} at ${hosts.join(' or ')}, port ${port}; ` +
          "a script's ranks connect directly and on any port, so open the firewall between them, or choose nodes with --where"
      )
    }
    // Rank 0 and the other ranks on its node are reached at the address that was probed.
    return ranks.map(({ rank, nodeRank }) => ({ host: nodeRank === 0 ? master : routes[nodeRank]![master]!, port: prepared[rank]!.port }))
  }

  /** Restores the newest snapshot that a live node holds, and returns each node's listing. */
  async #restore(prepared: Prepared[]): Promise<Entry[][]> {
    const restore = async (snapshot: string | null): Promise<Entry[][]> => {
      const results = await Promise.allSettled(this.#nodes.map(rank => this.#callUnlessEnding(rank, 'restore', { snapshot })))
      return results.map(result => (result.status === 'fulfilled' ? result.value : rethrow(result.reason)))
    }
    const [newest, ...older] = [...new Set(prepared.flatMap(own => own.snapshots))].sort().reverse()
    if (newest === undefined) return await restore(null)
    // A node that has just joined may not have heard yet who holds the snapshot.
    for (const snapshot of [newest, newest, newest, ...older]) {
      try {
        const restored = await restore(snapshot)
        if (snapshot !== newest) this.#init.log('warn', 'the nodes that held the newest checkpoint are gone, so an earlier one is used')
        return restored
      } catch (error) {
        if (!(error instanceof NotFoundError)) throw error
        await sleep(2 * POLL_INTERVAL_MS)
      }
    }
    throw new NotFoundError('no live node holds a checkpoint of the job; start one of its earlier nodes again')
  }

  /** Takes snapshots until the script ends or has to stop, and then stops it. */
  async #supervise(snapshots: Snapshots): Promise<Outcome> {
    const { ranks, log } = this.#init
    let survey: Survey | undefined
    let replicatedAt = performance.now()
    this.#savedAt = replicatedAt
    let stopAt = Number.POSITIVE_INFINITY
    for (;;) {
      await sleep(POLL_INTERVAL_MS)
      survey = await this.#survey(survey)
      const { exits, listings, isQuiet } = survey
      const failed = exits.find(exit => exit.code !== 0)
      // A process that a signal has killed may have left a truncated file, which must not replace a whole one.
      if (exits.length === ranks.length || failed?.signal) break
      if (listings !== undefined && survey.barriers.length > 0 && failed === undefined && !this.isEnding) {
        await this.#passBarriers(snapshots, survey)
        continue
      }
      const isWriting = listings !== undefined && !(await this.#saveWorkingIfDue(survey, failed !== undefined || this.isEnding))
      const pending = listings === undefined ? [] : snapshots.pending(listings)
      const mayRetry = performance.now() - (this.#fullAt ?? Number.NEGATIVE_INFINITY) >= FULL_DISK_RETRY_MS
      const isSaved = pending.length === 0 || (isQuiet && mayRetry && (await this.#replicate(snapshots, listings!)))
      if (isSaved) replicatedAt = performance.now()
      else if (performance.now() - replicatedAt > WARN_AFTER_MS) {
        const cause = isQuiet ? `: ${this.#snapshotError?.message}` : ` while files in it stay open or keep changing, such as ${pending[0]}`
        log('warn', `${CHECKPOINT_VARIABLE} is not replicated${cause}`)
        replicatedAt = Number.POSITIVE_INFINITY
      }
      if (failed === undefined && !this.isEnding) continue
      stopAt = Math.min(stopAt, performance.now() + SETTLE_TIMEOUT_MS)
      if ((isSaved && !isWriting) || this.#fullAt !== undefined || performance.now() > stopAt) break
    }

    const failed = survey.exits.find(exit => exit.code !== 0)
    const stopped = await Promise.allSettled(survey.present.map(rank => this.#call(rank, 'stop', {}, STOP_GRACE_MS + CALL_TIMEOUT_MS)))
    const last = await this.#survey(survey)
    if (last.listings === undefined || stopped.some(result => result.status === 'rejected')) {
      this.#reportLoss()
      return undefined
    }
    // What the script has saved is complete if it has ended by itself. A rank that was killed must not have been about to write.
    const isComplete = last.exits.every(exit => exit.signal === null) || (failed?.signal == null && last.isQuiet && survey.isQuiet)
    if (failed === undefined && survey.exits.length === ranks.length) return await this.#saveResult(snapshots, last)
    if (isComplete && !(await this.#replicate(snapshots, last.listings))) {
      log('warn', `the latest changes to ${CHECKPOINT_VARIABLE} are not replicated: ${this.#snapshotError?.message}`)
    }
    if (last.exits.every(exit => exit.signal === null)) await this.#saveWorking(true)
    if (failed === undefined) this.#reportLoss()
    return failed
  }

  /** Gives every node what the ranks have written, and then lets those continue that wait for it. */
  async #passBarriers(snapshots: Snapshots, { barriers }: Survey): Promise<void> {
    let isShared = false
    for (let attempt = 1; !isShared && attempt <= FINAL_SNAPSHOT_ATTEMPTS; attempt++) {
      // The other nodes may have been listed just before their ranks reached the barrier.
      const { listings } = await this.#survey(undefined)
      if (listings === undefined) return
      isShared = snapshots.pending(listings).length === 0 || (await this.#replicate(snapshots, listings))
    }
    const problem = isShared ? await snapshots.share().catch((error: Error) => error) : this.#snapshotError
    const error = (await this.#saveWorking(false)) ? problem : this.#workingError
    // The script restarts if a node is lost, and must not go on with some of its files.
    if ((await this.#survey(undefined)).listings === undefined || (error !== undefined && this.isEnding)) return
    if (error !== undefined) this.#init.log('warn', `the script passes a barrier, but not all nodes have its files: ${error.message}`)
    await Promise.allSettled(this.#nodes.map(rank => this.#call(rank, 'release', { barriers })))
  }

  /** Returns false while the script is in the middle of writing to its project. @param isLast - whether the script is about to be stopped */
  async #saveWorkingIfDue({ writing }: Survey, isLast: boolean): Promise<boolean> {
    const isBusy = writing.includes('busy')
    const isDue = this.#working.isDue(writing) || (isLast && !isBusy && writing.some(state => state !== 'nothing'))
    // Only a script that is told to resume is known to continue from the files in its project.
    if (
      isDue &&
      (await this.#saveWorking(false, !isLast)) &&
      writing.includes('done') &&
      this.#init.record.spec.restartArgs !== undefined
    ) {
      this.#savedAt = performance.now()
      this.#init.onSaved()
    }
    return !isBusy
  }

  /** Takes a snapshot of the working folders, and returns whether that has succeeded. */
  async #saveWorking(isSettled: boolean, isRegular = false): Promise<boolean> {
    const before = this.#workingError
    this.#workingError = (await this.#working.save(isSettled, isRegular).catch((error: Error) => error)) ?? undefined
    if (this.#workingError !== undefined && before === undefined)
      this.#init.log('warn', `the script's latest files in its project are not saved: ${this.#workingError.message}`)
    return this.#workingError === undefined
  }

  #reportLoss(): void {
    this.#init.log('warn', `the script was stopped, and its last ${time(performance.now() - this.#savedAt)} of work is not saved`)
  }

  /**
   * Takes the snapshot of a script that has succeeded. The script runs again only if a rank is lost meanwhile.
   *
   * @throws InvalidParametersError if the snapshot keeps failing although every rank answers
   */
  async #saveResult(snapshots: Snapshots, survey: Survey): Promise<Outcome> {
    for (let attempt = 1; survey.listings !== undefined; attempt++) {
      if (attempt > FINAL_SNAPSHOT_ATTEMPTS) {
        const inProject = this.#workingError && `${FILES_NOT_SAVED}: ${this.#workingError.message}`
        throw new InvalidParametersError(inProject ?? `${NOT_REPLICABLE}: ${this.#snapshotError?.message}`)
      }
      if ((await this.#saveWorking(true)) && (await this.#replicate(snapshots, survey.listings))) return 'succeeded'
      await sleep(this.#fullAt === undefined ? POLL_INTERVAL_MS : FULL_DISK_RETRY_MS)
      survey = await this.#survey(survey)
    }
    return undefined
  }

  /** @throws FencedError if another leader has taken over a rank */
  async #survey(previous: Survey | undefined): Promise<Survey> {
    const { ranks } = this.#init
    const results = await Promise.allSettled(ranks.map(rank => this.#call(rank, 'poll', { folder: rank.localRank === 0 })))
    const errors = results.flatMap(result => (result.status === 'rejected' ? [result.reason] : []))
    for (const error of errors) if (error instanceof FencedError || error instanceof TooLargeError) rethrow(notReplicable(error))
    const answers = results.flatMap((result, i) => (result.status === 'fulfilled' ? [{ ...result.value, rank: ranks[i]! }] : []))
    const exits = answers.flatMap(({ exit, rank }) => (exit === undefined ? [] : [{ ...exit, rank }]))
    // The others may report the loss of a rank before the kernel has released that rank's memory.
    exits.sort((a, b) => Number(b.overLimit !== undefined) - Number(a.overLimit !== undefined) || a.time - b.time)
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
  async #replicate(snapshots: Snapshots, listings: Entry[][]): Promise<boolean> {
    try {
      // The script keeps working while its snapshot is copied.
      const [hasWork, takenAt] = [snapshots.pending(listings).length > 0, performance.now()]
      const entries = await snapshots.take(listings)
      this.#fullAt = undefined
      if (hasWork) {
        this.#savedAt = takenAt
        this.#init.onSaved()
      }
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

  #fail(message: string): Promise<void> {
    return this.#init.notify({ type: 'failed', message, mends: 'nothing' })
  }

  #call<Method extends keyof LeaderCalls>(
    to: Rank,
    method: Method,
    request: Request<Method>,
    deadline = CALL_TIMEOUT_MS,
    signal?: AbortSignal
  ): Promise<ReturnType<LeaderCalls[Method]>> {
    const addressed = { ...request, trainer: to.trainer, attempt: this.attempt } as Parameters<LeaderCalls[Method]>[0]
    return this.#init.call(to, method, addressed, { deadline, ...(signal && { signal }) })
  }

  /** Makes a call that may copy large files. The last snapshot of a generation that has ended gets a limited time. */
  async #transfer<Method extends keyof LeaderCalls>(node: number, method: Method, request: Request<Method>) {
    const done = new AbortController()
    const ended = this.isEnding ? Promise.resolve() : once(this.#ending.signal, 'abort', { signal: done.signal })
    // The wait rejects when the call has returned first.
    ended
      .then(() => sleep(SETTLE_TIMEOUT_MS, undefined, { signal: done.signal }))
      .then(
        () => done.abort(),
        () => {}
      )
    return await this.#call(this.#nodes[node]!, method, request, TRANSFER_TIMEOUT_MS, done.signal).finally(() => done.abort())
  }

  #callUnlessEnding<Method extends keyof LeaderCalls>(to: Rank, method: Method, request: Request<Method>) {
    return this.#call(to, method, request, TRANSFER_TIMEOUT_MS, this.#ending.signal)
  }
}

/** Every rank remembers the counts, so that they survive the loss of a leader. */
function nextCounts(prepared: readonly Prepared[], hasFailed: boolean): Counts {
  const known = prepared.flatMap(({ counts }) => counts ?? [])
  const restarts = Math.max(0, ...known.map(counts => counts.restarts + 1))
  return { restarts, failures: Math.max(0, ...known.map(counts => counts.failures)) + Number(hasFailed) }
}

/** A job must not continue if a restart would lose what it saves. Other errors than those of size are returned as they are. */
function notReplicable(error: Error): Error {
  if (error instanceof FencedError) return error
  return new InvalidParametersError(`${NOT_REPLICABLE}: ${error.message}; keep fewer or smaller checkpoints in it`)
}

function describeExit({ rank: { rank, node }, code, signal, lastError, overLimit }: Survey['exits'][number]): string {
  const who = `rank ${rank} on ${node}`
  if (overLimit !== undefined) return `${who} ${overLimit}`
  if (signal === 'SIGKILL') return `${who} was killed with SIGKILL, for example because memory ran out`
  return `${who} ${signal === null ? `exited with code ${code}` : `was killed with ${signal}`}${lastError && `: ${lastError}`}`
}

function describeFiles(entries: readonly Entry[]): string {
  return `${counted(entries.filter(entry => entry.type === 'file').length, 'file')} (${bytes(totalBytes(entries))})`
}

function rethrow(error: unknown): never {
  throw error
}
