/**
 * Keeps ended jobs until a user or a rule deletes them.
 *
 * What protects a job, and its deletion, are replicated marks (records.ts). Once a minute each node applies the rules (rules.ts) and marks
 * the jobs that they select as deleted. Every node then deletes its own copy, also one that was down and learns of the mark later. A node
 * that knows of a protection ignores a deletion by rule, so a pin wins against a node that has not heard of it.
 */
import { dirname } from 'node:path'
import { InUseError, InvalidParametersError, OverloadedError, repeat } from '../../common/index.ts'
import { bytes } from '../../common/text/index.ts'
import { snapshotChain, snapshotOf } from '../../files/snapshots/names.ts'
import { freeBytesOf } from '../../system/disk/index.ts'
import { Job } from '../actors.ts'
import type { AgentContext, LocalJob } from '../agent/local-job.ts'
import { expireJobRecords } from '../agent/record-expiry.ts'
import { checkpointFiles } from '../checkpoint-names.ts'
import type { Files } from '../files/file-exchange.ts'
import { completeCheckpoints } from '../files/offers.ts'
import type { SharedPath } from '../records.ts'
import { diskBytesOf } from '../resources.ts'
import type { Copies } from '../shared/copies.ts'
import type { Copy } from '../shared/copy.ts'
import { TENSOR_INDEX, TENSOR_PIECE } from '../tensor-names.ts'
import type { KeepReason, RetentionSettings, RetentionStatus, SharedCopyStatus } from '../types.ts'
import { RetentionRecords } from './records.ts'
import { type EndedJob, HOW_TO_MAKE_ROOM, MAX_KEPT_JOBS, planDeletions, spaceWarnings, totalBytes } from './rules.ts'
import { planCopyDeletions } from './shared-copies.ts'

/** How often the rules are applied. The first time is this long after the start, when the node has caught up with the mesh's records. */
const SWEEP_INTERVAL_MS = 60_000
/** Only this many of the newest ended jobs keep all of their records, and their events in memory. */
const RECENT_JOBS = 50
/** Only the actor of a job this young is erased with it. An older job may be known to a node that has been down too long to be listed. */
const MAX_ERASED_AGE_MS = 86_400_000

const PROTECTIONS: Partial<Record<KeepReason, string>> = {
  pinned: 'is pinned',
  loaded: 'has a model that actors have loaded',
  serving: 'has a model that a running job uses'
}

export class Retention {
  readonly marks: RetentionRecords
  readonly #init: AgentContext & { files: Files; copies: Copies }
  /** The files that clients have downloaded through this node, until the job counts as fetched: by content id, or by name if in pieces. */
  readonly #downloads = new WeakMap<LocalJob, Set<string>>()
  readonly #deleting = new WeakMap<LocalJob, Promise<void>>()
  readonly #retired = new WeakSet<LocalJob>()
  /** The deleted jobs whose actors may still exist, with the times of their submission. */
  readonly #actorsToErase = new Map<string, number>()
  /** The size of each job's folders at the last measurement. It includes what the job's code has written there. */
  readonly #sizes = new WeakMap<LocalJob, number>()
  /** The ended jobs whose folders have been measured, with the size that their files had then. Only a copy from another node changes it. */
  readonly #measured = new WeakMap<LocalJob, number>()
  #logged = new Set<string>()

  constructor(init: AgentContext & { files: Files; copies: Copies }) {
    this.#init = init
    this.marks = new RetentionRecords(init.mesh)
  }

  /** Starts to apply the rules periodically. Returns a function that ends that. */
  start(): () => void {
    const { clock, logger } = this.#init
    const sweep = () => this.#sweep().catch(error => logger.warn(`cannot apply the retention rules: ${error.message}`))
    // Walking large folders must not delay the rules, which use the sizes of the last measurement.
    const measure = () => this.#measure().catch(error => logger.warn(`cannot measure the jobs' folders: ${error.message}`))
    const stops = [sweep, measure].map(task => repeat(clock, SWEEP_INTERVAL_MS, task))
    return () => {
      for (const stop of stops) stop()
    }
  }

  /** Call it when a job has ended or its marks have changed. */
  async update(job: LocalJob): Promise<void> {
    if (job.result === undefined) return
    if (this.#mustDelete(job)) return await this.#delete(job)
    // The other nodes would only write the same record again. They do so in their next sweep if it is missing.
    if (job.files.size > 0) this.#archive(job)
    this.#checkFetched(job)
  }

  /** Replaces the lasting record of an ended job if that has the result of a branch which was not kept. */
  correctResult({ record, result }: LocalJob): void {
    const ended = this.marks.get(record.job, 'ended')
    if (ended === undefined || result === undefined || (ended.result.branch ?? '') === (result.branch ?? '')) return
    this.marks.set(record.job, 'ended', { ...ended, result })
  }

  /** Whether a job that this node does not hold has been deleted. */
  isDeleted(id: string): boolean {
    const deletion = this.marks.get(id, 'deleted')
    if (deletion === undefined) return false
    return deletion.requested || (this.marks.get(id, 'pin')?.pinned !== true && this.marks.get(id, 'loaded') === undefined)
  }

  /** Says why the job with this id or name is gone, if the mesh still remembers that. */
  explainAbsence(name: string): string | undefined {
    for (const id of this.marks.jobsWith('deleted')) {
      const deletion = this.marks.get(id, 'deleted')
      if (deletion !== undefined && (id === name || deletion.name === name)) return `job ${name} was deleted: ${deletion.reason}`
    }
    return undefined
  }

  /** Notes that a client has downloaded the whole of a file. */
  downloaded(job: LocalJob, name: string): void {
    const cid = TENSOR_INDEX.exec(name)?.[1] ?? job.files.get(name)?.cid
    if (cid === undefined || (!job.kind.resultFiles.test(name) && !name.startsWith('checkpoints/'))) return
    this.#downloads.set(job, (this.#downloads.get(job) ?? new Set<string>()).add(cid))
    this.#checkFetched(job)
  }

  /** Notes that a client has read all that it needs of a job. @throws InvalidParametersError if the job has not ended */
  markFetched({ record, result }: LocalJob): void {
    if (result === undefined) throw new InvalidParametersError(`job ${record.job} has not ended, so it cannot be marked as fetched`)
    if (this.marks.get(record.job, 'fetched') === undefined) this.marks.set(record.job, 'fetched', { at: Date.now() })
  }

  /** Notes that an actor has loaded the job's model. Nothing tells when it will call the model again, so the mark does not expire. */
  loaded({ record }: LocalJob): void {
    if (this.marks.get(record.job, 'loaded') === undefined) this.marks.set(record.job, 'loaded', {})
  }

  pin({ record }: LocalJob, pinned: boolean): void {
    this.marks.set(record.job, 'pin', { pinned })
  }

  /** @throws InvalidParametersError if the job has not ended, or InUseError if it is protected */
  async remove(job: LocalJob, force: boolean): Promise<void> {
    const id = job.record.job
    if (job.result === undefined) throw new InvalidParametersError(`job ${id} has not ended; stop it first with mesh stop ${id}`)
    const kept = this.reasonsToKeep(job)
    if (kept.includes('awaited')) throw new InUseError(`another job waits for job ${id} with --after; stop that job, or let it end first`)
    const protection = kept.map(reason => PROTECTIONS[reason]).find(text => text !== undefined)
    if (protection !== undefined && !force) throw new InUseError(`job ${id} ${protection}; pass --force to delete it anyway`)
    await this.#markDeleted(job, `a command on ${this.#init.mesh.hostName(this.#init.mesh.peer)} has removed it`, true)
  }

  async changeSettings(change: Partial<RetentionSettings>): Promise<void> {
    this.marks.changeSettings(change)
    await this.#measure()
    await this.#sweep()
  }

  async status(): Promise<RetentionStatus> {
    await this.#measure()
    const unfinished = this.#unfinishedJobs()
    const [jobs, settings, freeBytes] = [this.#endedJobs(), this.marks.settings(), await this.#freeBytes()]
    const warnings = [...spaceWarnings(jobs, settings, freeBytes, unfinished).values()]
    const named = jobs.map(job => ({ ...job, name: this.#init.jobs.get(job.job)?.record.spec.name }))
    const shared = this.#init.copies.list().map(copy => this.#statusOfCopy(copy))
    return { ...settings, bytes: totalBytes(jobs), freeBytes, jobs: named, unfinished, ...(shared.length > 0 && { shared }), warnings }
  }

  /** Returns warnings about the limits that this node or the mesh is about to reach. */
  async warnings(): Promise<string[]> {
    const freeBytes = await this.#freeBytes()
    try {
      return [...spaceWarnings(this.#endedJobs(), this.marks.settings(), freeBytes, this.#unfinishedJobs()).values()]
    } catch (error) {
      return [`this node deletes no ended jobs: ${(error as Error).message}`]
    }
  }

  /** Returns a warning if the rules would delete a new job's shared files as soon as it has ended. */
  warningsAboutShared(job: string, shared: readonly SharedPath[]): string[] {
    const { maxBytes } = this.marks.settings()
    if (totalBytes(shared) + totalBytes(this.#endedJobs()) <= maxBytes) return []
    return [
      `the ${bytes(totalBytes(shared))} of --share do not fit into the ${bytes(maxBytes)} that a node keeps of ended jobs; ` +
        `to keep them for the next job, raise mesh retention --max-size, or run mesh pin ${job}`
    ]
  }

  /** @throws OverloadedError if the mesh cannot keep the results of another job */
  checkRoom(): void {
    if (this.#init.jobs.size < MAX_KEPT_JOBS) return
    const kept = this.#endedJobs().filter(job => job.kept.length > 0).length
    if (kept < MAX_KEPT_JOBS) return
    const full = `the mesh keeps ${kept} ended jobs that are unfetched, pinned or in use, and has no room for another`
    throw new OverloadedError(`${full}; ${HOW_TO_MAKE_ROOM}`, { retryable: false })
  }

  /** Returns why no rule may delete a job. */
  reasonsToKeep(job: LocalJob, needed = this.#neededJobs()): KeepReason[] {
    const id = job.record.job
    const holds: Record<KeepReason, boolean> = {
      pinned: this.marks.get(id, 'pin')?.pinned === true,
      unfetched: this.marks.get(id, 'fetched') === undefined && this.#hasResults(job),
      loaded: this.marks.get(id, 'loaded') !== undefined,
      serving: needed.serving.has(id),
      awaited: needed.awaited.has(id)
    }
    return (Object.keys(holds) as KeepReason[]).filter(reason => holds[reason])
  }

  async #sweep(): Promise<void> {
    const { mesh, jobs, logger } = this.#init
    this.marks.restore()
    for (const job of [...jobs.values()]) if (job.result !== undefined && this.#mustDelete(job)) await this.#delete(job)
    // A node that is cut off, or whose mesh is still starting, may not have heard of a pin.
    const unreachable = mesh.members().filter(member => member.state === 'dead' && !mesh.hasStopped(member.peer)).length
    if (mesh.missing().length === 0 && unreachable < mesh.alive().length) {
      for (const { job: id, reason } of planDeletions(this.#endedJobs(), this.marks.settings(), Date.now())) {
        // The job may have been deleted or pinned while the previous one was being deleted.
        const job = jobs.get(id)
        if (job !== undefined && this.reasonsToKeep(job).length === 0) await this.#markDeleted(job, reason, false)
      }
      await this.#sweepCopies()
    }
    this.#tidyRecords()
    this.#eraseActors()
    const warnings = spaceWarnings(this.#endedJobs(), this.marks.settings(), await this.#freeBytes(), this.#unfinishedJobs())
    for (const [limit, warning] of warnings) if (!this.#logged.has(limit)) logger.warn(warning)
    this.#logged = new Set(warnings.keys())
  }

  /** Makes sure that each kept job has a lasting record, and lets all records expire that are not needed for that. */
  #tidyRecords(): void {
    const { mesh, jobs } = this.#init
    const ended = [...jobs.values()].filter(job => job.result !== undefined).sort((a, b) => b.result!.finished - a.result!.finished)
    const { awaited } = this.#neededJobs()
    for (const [index, job] of ended.entries()) {
      if (!this.#archive(job) || index < RECENT_JOBS || awaited.has(job.record.job)) continue
      job.journal.release()
      if (!this.#retired.has(job)) expireJobRecords(mesh, job.record.job)
      this.#retired.add(job)
    }
    // An offer that is not empty means that a node which is down still has files of the job.
    const offered = mesh.records.list('job-files').filter(offer => offer.payload.length > 1)
    const held = new Set(offered.map(offer => offer.key.split('/')[0]))
    for (const id of this.marks.jobsWith('deleted')) {
      if (jobs.has(id) || !this.isDeleted(id)) continue
      this.marks.withdraw(id)
      const awaitsNodes = this.marks.get(id, 'deleted')?.requested && mesh.members().length + mesh.missing().length > mesh.alive().length
      if (!awaitsNodes && !held.has(id) && mesh.records.get('job', id) === undefined) this.marks.expireDeletion(id)
    }
  }

  /** Writes the lasting record of an ended job unless it exists. Returns whether it exists afterwards. */
  #archive(job: LocalJob): boolean {
    const id = job.record.job
    try {
      if (this.marks.get(id, 'ended') === undefined && !this.isDeleted(id))
        this.marks.set(id, 'ended', { record: job.kind.records.encode(job.record), result: job.result! })
      return true
    } catch (error) {
      this.#init.logger.warn(`cannot write the lasting record of job ${id}: ${(error as Error).message}`)
      return false
    }
  }

  #mustDelete(job: LocalJob): boolean {
    const deletion = this.marks.get(job.record.job, 'deleted')
    if (deletion === undefined) return false
    // A deletion by rule implies that the results were fetched, even if that mark has been withdrawn.
    return this.reasonsToKeep(job).every(reason => (deletion.requested ? reason !== 'awaited' : reason === 'unfetched'))
  }

  async #markDeleted(job: LocalJob, reason: string, requested: boolean): Promise<void> {
    const { name } = job.record.spec
    const result = { ...job.result!, message: '' }
    this.marks.set(job.record.job, 'deleted', { reason, requested, result, ...(name !== undefined && { name }) })
    await this.#delete(job)
  }

  /** Deletes this node's copy of a job that is marked as deleted. */
  #delete(job: LocalJob): Promise<void> {
    const { mesh, jobs, files, logger } = this.#init
    const { job: id, spec } = job.record
    const run = async () => {
      const reason = this.marks.get(id, 'deleted')?.reason
      jobs.delete(id)
      await job.cleanup
      await job.journal.flush()
      const size = this.#sizeOf(job)
      await files.forget(job)
      logger.info(`deleted job ${id}${spec.name === undefined ? '' : ` (${spec.name})`} and its ${bytes(size)} on this node: ${reason}`)
      expireJobRecords(mesh, id)
      if (!this.isDeleted(id)) return
      this.marks.withdraw(id)
      this.#actorsToErase.set(id, job.record.submitted)
    }
    if (!this.#deleting.has(job)) this.#deleting.set(job, run())
    return this.#deleting.get(job)!
  }

  /** A job's actor keeps the result for two weeks, in case a node returns that takes the job for unfinished. Often there is none. */
  #eraseActors(): void {
    const { mesh, runtime, logger } = this.#init
    const isSafe = mesh.allMembersUp()
    for (const [id, submitted] of this.#actorsToErase) {
      const isYoung = Date.now() - submitted < MAX_ERASED_AGE_MS
      // A call could create the actor again from the job's record.
      if (isYoung && !(isSafe && mesh.records.get('job', id) === undefined)) continue
      this.#actorsToErase.delete(id)
      if (!isYoung || runtime.owner(Job.name, id) !== mesh.peer) continue
      runtime.administration
        .erase({ actor: Job.name, key: id })
        .catch(error => logger.debug(`the actor of job ${id} stays until it erases itself: ${error.message}`))
    }
  }

  #hasResults(job: LocalJob): boolean {
    const { result } = job
    if (result === undefined) return false
    // The files of a job that is done count even if no node offers them, because the node that has them may return.
    if (result.state === 'done' || result.checkpoint !== undefined) return true
    if (this.#init.files.list(job).some(({ name }) => snapshotOf(name) !== undefined)) return true
    return job.kind.checkpoints !== undefined && result.step > 0 && this.#resultsOf(job).length > 0
  }

  /** Identifies a job's results as `#downloads` does: its result files if it is done, and otherwise its newest checkpoint and snapshot. */
  #resultsOf(job: LocalJob): string[] {
    const files = this.#init.files.list(job)
    if (job.result?.state === 'done') {
      const results = files.filter(({ name }) => job.kind.resultFiles.test(name) && !TENSOR_PIECE.test(name))
      return results.map(({ name, cid }) => TENSOR_INDEX.exec(name)?.[1] ?? cid)
    }
    const names = files.map(file => file.name)
    const [newest] = completeCheckpoints(names)
    if ((newest ?? '') < (job.result?.checkpoint ?? '')) return []
    const needed = [...(newest === undefined ? [] : checkpointFiles(newest, names)), ...snapshotChain(names)]
    return files.filter(({ name }) => needed.includes(name)).map(file => file.cid)
  }

  /** A client that follows a job may download its results before the job has ended, so this runs after either event. */
  #checkFetched(job: LocalJob): void {
    const downloads = this.#downloads.get(job)
    if (downloads === undefined || job.result === undefined) return
    const results = this.#resultsOf(job)
    if (results.length === 0 || !results.every(cid => downloads.has(cid))) return
    this.#downloads.delete(job)
    try {
      this.marks.set(job.record.job, 'fetched', { at: Date.now() })
    } catch (error) {
      // The download itself has succeeded.
      this.#init.logger.warn(`job ${job.record.job} still counts as unfetched: ${(error as Error).message}`)
    }
  }

  /** Returns the ids of the jobs that unfinished jobs depend on. */
  #neededJobs(): Record<'awaited' | 'serving', Set<string>> {
    const unfinished = [...this.#init.jobs.values()].filter(job => job.result === undefined)
    return {
      awaited: new Set(unfinished.flatMap(job => job.scheduling.after.map(after => after.job))),
      serving: new Set(unfinished.flatMap(job => job.outline.modelOf ?? []))
    }
  }

  /** Returns the ended jobs, oldest first. */
  #endedJobs(): EndedJob[] {
    const needed = this.#neededJobs()
    const ended = [...this.#init.jobs].flatMap(([id, job]) => {
      if (job.result === undefined) return []
      const since = Math.max(job.result.finished, this.marks.get(id, 'fetched')?.at ?? 0)
      return [{ job: id, since, bytes: this.#sizeOf(job), kept: this.reasonsToKeep(job, needed) }]
    })
    return ended.sort((a, b) => a.since - b.since)
  }

  #unfinishedJobs(): NonNullable<RetentionStatus['unfinished']> {
    const unfinished = [...this.#init.jobs.values()].filter(job => job.result === undefined && this.#sizeOf(job) > 0)
    return unfinished.map(job => ({ job: job.record.job, name: job.record.spec.name, bytes: this.#sizeOf(job) }))
  }

  #sizeOf(job: LocalJob): number {
    return this.#sizes.get(job) ?? totalBytes(job.files.values())
  }

  async #measure(): Promise<void> {
    for (const job of [...this.#init.jobs.values()]) {
      const offered = totalBytes(job.files.values())
      if (this.#measured.get(job) === offered) continue
      const { cleanup } = job
      await cleanup
      this.#sizes.set(job, await diskBytesOf(job))
      if (cleanup !== undefined) this.#measured.set(job, offered)
    }
  }

  async #sweepCopies(): Promise<void> {
    const { copies } = this.#init
    const all = copies.list().map(source => ({ ...this.#statusOfCopy(source), isComplete: source.about.isComplete === true, source }))
    for (const { copy, reason } of planCopyDeletions(all, this.marks.settings(), totalBytes(this.#endedJobs()), Date.now()))
      await copies.delete(copy.source, reason)
  }

  #statusOfCopy(copy: Copy): SharedCopyStatus {
    const { copies } = this.#init
    const { path, owner, bytes, used } = copy.about
    const jobs = copies.jobsOf(copy).map(job => job.record.job)
    const status = { path, owner, bytes, used, jobs }
    if (copies.isNeeded(copy)) return { ...status, kept: 'in use' }
    return jobs.some(id => this.marks.get(id, 'pin')?.pinned) ? { ...status, kept: 'pinned' } : status
  }

  #freeBytes(): Promise<number | undefined> {
    return freeBytesOf(dirname(this.#init.folder))
  }
}
