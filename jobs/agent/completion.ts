import { encode } from 'cborg'
import { keptNames } from '../abandoned-checkpoints.ts'
import { Coordinator, Job, Node } from '../actors.ts'
import { completeCheckpoints, offersOf } from '../files/offers.ts'
import { mainOrder } from '../original.ts'
import {
  decodeOrUndefined,
  FRESH_START,
  type GroupMember,
  type JobResult,
  jobResultSchema,
  MANIFEST_FILE,
  RECORD_FORMAT,
  RECORD_TTL_MS,
  samplesOf,
  TRUNK
} from '../records.ts'
import type { LastCheckpoint } from '../worker.ts'
import { type AgentContext, type LocalJob, ranMsOf, usageOf } from './local-job.ts'
import { unlessStalled } from './worker-progress.ts'

/** How long to wait for the job's actor to store the result. The actor may have lost its voters. */
const JOB_ACTOR_TIMEOUT_MS = 4000
/** How long to wait for the coordinator to report the job's progress. */
const COORDINATOR_TIMEOUT_MS = 1500
/** How long a trainer's checkpoint may fail to grow, as it does while it is flushed and hashed. A crash is detected at once anyway. */
export const CHECKPOINT_TIMEOUT_MS = 300_000
/** After this time, no further trainer is asked for a checkpoint. */
const TOTAL_CHECKPOINT_TIMEOUT_MS = 600_000
const PROGRESS_TIMEOUT_MS = 1500
/** A call to another node needs a deadline. */
const WRITE_DEADLINE_MS = 24 * 3_600_000
/** The cause of a failure is cut to this length, so that the advice after it fits into the job's result. */
const MAX_CAUSE_LENGTH = 1700

/** Returns a result without progress, to which the caller adds what it knows. */
export function ended(state: JobResult['state'], message: string): JobResult {
  return { state, message, step: 0, samples: 0, finished: Date.now() }
}

/** Ends jobs: it has a trainer write the last checkpoint, stores the result in the job's actor, and publishes the result to all nodes. */
export class JobCompletion {
  readonly #init: AgentContext

  constructor(init: AgentContext) {
    this.#init = init
  }

  /**
   * Publishes a request to stop a job. The node that hosts the job's coordinator carries it out.
   *
   * @param by - the person who stops it, or '' if a rule does; `reason` then says which
   */
  requestStop(job: string, by: string, reason = ''): void {
    this.#publish(`${job}/stop`, { at: Date.now(), by: this.stoppedBy(job) ?? by, reason: this.#stopRequest(job, 'reason') ?? reason })
  }

  /** Returns who first asked to stop a job, as long as the mesh has that request. */
  stoppedBy(job: string): string | undefined {
    return this.#stopRequest(job, 'by')?.slice(0, 64)
  }

  #stopRequest(job: string, field: 'by' | 'reason'): string | undefined {
    const request = this.#init.mesh.records.get('job-control', `${job}/stop`)
    const text = request && (decodeOrUndefined(request.payload) as Record<string, unknown> | undefined)?.[field]
    return typeof text === 'string' && text !== '' ? text : undefined
  }

  /** Ends a job that was asked to stop, after one of its trainers has written a checkpoint. */
  async stop(job: LocalJob): Promise<void> {
    job.ending = true
    let written: LastCheckpoint | undefined
    const reason = this.#stopRequest(job.record.job, 'reason')
    let message = reason === undefined ? 'stopped' : `stopped because ${reason}`
    try {
      written = await this.checkpoint(job, job.coordinator?.trainers ?? [], { endsJob: true })
    } catch (error) {
      message = `${message}${reason === undefined ? '' : ','} without a checkpoint: ${(error as Error).message}`
    }
    const reached = await this.#progress(job)
    // The checkpoint counts: the last heartbeats are older, and may include local steps that were rolled back.
    const last = written && { step: written.step, samples: written.samples, checkpoint: written.name }
    const stoppedBy = this.stoppedBy(job.record.job)
    await this.conclude(job, { ...ended('stopped', message), ...reached, ...last, ...(stoppedBy !== undefined && { stoppedBy }) })
  }

  /** Ends a job that can never start, because its `--after` condition can no longer be met. */
  skip(job: LocalJob, reason: string): void {
    this.#endOnce(job, async () => ended('skipped', reason))
  }

  /**
   * Ends a job that cannot continue. Its message names the newest checkpoint, if there is one, and the command that resumes from it.
   *
   * @param holders - the trainers that are asked for a checkpoint first. One whose update has failed refuses.
   */
  fail(job: LocalJob, cause: string, holders: readonly GroupMember[] = []): void {
    this.#endOnce(job, () => this.#failure(job, cause, holders))
  }

  /** Ends a job for the error of the worker in `slot`, which has saved its files. Another may be the main one, and still be saving. */
  failFrom(job: LocalJob, slot: string, cause: string): void {
    const { mesh, runtime } = this.#init
    const alive = mesh.alive()
    const others = job.group?.members.filter(member => member.slot !== slot && alive.includes(member.node)) ?? []
    const save = ({ node, slot }: GroupMember) =>
      runtime.at(Node, node, { node }).call('saveFiles', { job: job.record.job, slot }, { deadline: CHECKPOINT_TIMEOUT_MS })
    this.#endOnce(job, async () => {
      // The workers of other kinds of jobs lack this call. A trainer that cannot save warns of that itself.
      await Promise.allSettled(others.map(save))
      return await this.#failure(job, cause, [])
    })
  }

  async #failure(job: LocalJob, cause: string, holders: readonly GroupMember[]): Promise<JobResult> {
    let isUnsaved = false
    const written = await this.checkpoint(job, holders, { waitsForOthers: false }).catch(() => {
      isUnsaved = true
      return undefined
    })
    const reached = { ...(await this.#progress(job)), ...(written && { step: written.step, samples: written.samples }) }
    const { checkpoints } = job.kind
    const offered = offersOf(this.#init.mesh, job).flatMap(offer => offer.blocks)
    const checkpoint = written?.name ?? completeCheckpoints(keptNames([...job.files.values(), ...offered]))[0]
    if (isUnsaved) {
      const loss =
        checkpoint === undefined && job.outline.resumes === undefined
          ? 'and the job has no earlier checkpoint, so the next run starts from the beginning'
          : 'so the steps since the last checkpoint are lost'
      const message = `no trainer could save a complete step after the error, ${loss}`
      job.add({ type: 'log', level: 'warn', message, node: this.#init.mesh.peer })
    }
    if (checkpoint === undefined || checkpoints === undefined) return { ...ended('failed', cause), ...reached }
    const message = checkpoints.failureMessage(job.record, cause.slice(0, MAX_CAUSE_LENGTH), checkpoint)
    return { ...ended('failed', message), ...reached, checkpoint }
  }

  /** Returns a job's progress from its coordinator or, if that does not answer, from the last decided generation. */
  async #progress(job: LocalJob): Promise<Pick<JobResult, 'step' | 'samples' | 'loss' | 'testLoss' | 'accuracy' | 'score' | 'division'>> {
    try {
      const { progress, samples, loss, testLoss, accuracy, score, division } = await this.#init.runtime
        .at(Coordinator, job.record.job)
        .call('status', null, { deadline: COORDINATOR_TIMEOUT_MS, idempotent: true })
      return { step: progress.step, samples, loss, testLoss, accuracy, score, ...(division && { division }) }
    } catch {
      const resume = job.group?.resume ?? FRESH_START
      return { step: resume.step, samples: samplesOf(resume, job.outline.epochSize) }
    }
  }

  /**
   * Asks one of these trainers to stop and write a checkpoint. It tries the evaluator first and then the others in order, because a
   * trainer may be unable to, for example if it has just started and holds no state. Trainers that seem to hang are tried last.
   *
   * @param options.timeoutMs - the total time for all trainers that are tried. One whose file keeps growing may take longer.
   * @param options.stopsAll - false if other trainers may have to continue the job
   * @param options.waitsForOthers - false if the trainers cannot end their averaging round
   * @returns undefined if there are no trainers, or if the job's kind has no checkpoints
   * @throws the error of the last trainer that was tried
   */
  async checkpoint(
    job: LocalJob,
    trainers: readonly Pick<GroupMember, 'trainer' | 'node' | 'slot'>[],
    { timeoutMs = TOTAL_CHECKPOINT_TIMEOUT_MS, stopsAll = true, waitsForOthers = true, endsJob = false } = {}
  ): Promise<LastCheckpoint | undefined> {
    const id = job.record.job
    const ids = job.kind.checkpoints === undefined ? [] : mainOrder(job.record, trainers, job.group?.main)
    const until = performance.now() + timeoutMs
    let last: unknown
    const attempts = ids.map(trainer => ({ trainer, unlessBlocked: ids.length > 1 }))
    for (const { trainer, unlessBlocked } of attempts) {
      const { node, slot } = trainers.find(t => t.trainer === trainer)!
      const deadline = Math.min(CHECKPOINT_TIMEOUT_MS, until - performance.now())
      if (deadline <= 0) break
      const abandoned = new AbortController()
      try {
        const request = { job: id, slot, unlessBlocked, stopsAll, endsJob, waitMs: waitsForOthers ? deadline / 2 : 0 }
        const actor = this.#init.runtime.at(Node, node, { node })
        const writing = actor.call('checkpoint', request, { deadline: WRITE_DEADLINE_MS, signal: abandoned.signal })
        const measure = () => actor.call('unfinishedBytes', { job: id, slot }, { deadline: PROGRESS_TIMEOUT_MS })
        const written = await unlessStalled(writing, { measure, initial: 0, stallMs: deadline, samples: 10 })
        if (written !== null) return written
        if (unlessBlocked) attempts.push({ trainer, unlessBlocked: false })
      } catch (error) {
        this.#init.logger.debug(`${slot} did not write a checkpoint of job ${id}: ${(error as Error).message}`)
        abandoned.abort()
        last = error
      }
    }
    if (last !== undefined) throw last
    return undefined
  }

  /** Records a job's result and publishes it to all nodes. If several results are proposed, the job's actor keeps the first. */
  async conclude(job: LocalJob, found: JobResult): Promise<void> {
    if (job.result !== undefined) return
    const files = found.checkpoint === undefined ? [] : [`checkpoints/${found.checkpoint}/${MANIFEST_FILE}`]
    // A job's result cannot hold NaN, which is the last loss of a run that diverged.
    const proposed = { ...(job.branch && { branch: job.branch }), files, ...found, message: found.message.slice(0, 2000) }
    for (const metric of ['accuracy', 'loss', 'testLoss', 'dataWaitMs'] as const)
      if (!Number.isFinite(proposed[metric])) delete proposed[metric]
    if (proposed.state === 'done') job.finishedBranch = proposed.branch ?? TRUNK
    // A job can train without a quorum, so it must also be able to end without one. The proposed result is then published as it is.
    const decided = await this.#init.runtime
      .at(Job, job.record.job)
      .call('end', proposed, { deadline: JOB_ACTOR_TIMEOUT_MS, idempotent: true })
      .catch(() => proposed)
    if (job.result !== undefined) return
    // Without a quorum, the account also lacks the time since the quorum was lost.
    const usage = usageOf(job)
    usage.deviceMs += (job.coordinator?.usage.counted ?? 0) - (job.coordinator?.reportedMs ?? 0)
    const result = { ...usage, ranMs: ranMsOf(job), ...(job.isOfRival(decided) ? proposed : decided) }
    const { state, message } = result
    job.add({ type: 'state', job: job.record.job, state, ...(message === '' ? {} : { message }) })
    await job.journal.flush()
    this.publishResult(job, result)
  }

  publishResult(job: LocalJob, result: JobResult): void {
    this.#publish(`${job.record.job}/result`, result)
  }

  /** Returns the result that the mesh has. It differs from this node's only if the job has ended on two branches. */
  publishedResult(job: LocalJob): JobResult | undefined {
    const record = this.#init.mesh.records.get('job-control', `${job.record.job}/result`)
    return record && jobResultSchema.safeParse(decodeOrUndefined(record.payload)).data
  }

  /** Writes a checkpoint of this node's branch if the job was stopped, or has failed, on another one. This branch may be further. */
  async saveBranch(job: LocalJob): Promise<void> {
    const { mesh, logger } = this.#init
    if (job.result?.state === 'done' || (job.result?.branch ?? TRUNK) === job.branch) return
    const own = job.group?.members.filter(({ slot, trainer }) => job.workers.get(slot)?.trainer === trainer) ?? []
    await this.checkpoint(job, own).catch(error => logger.warn(`job ${job.record.job} was not saved on ${mesh.peer}: ${error.message}`))
  }

  /** Publishes a `job-control` record, which is either a request to stop a job or the job's result. */
  #publish(key: string, value: object): void {
    this.#init.mesh.records.put('job-control', key, encode({ format: RECORD_FORMAT, ...value }), { ttl: RECORD_TTL_MS, durable: true })
  }

  #endOnce(job: LocalJob, result: () => Promise<JobResult>): void {
    if (job.ending) return
    job.ending = true
    result()
      .then(found => this.conclude(job, found))
      .catch(error => this.#init.logger.error(`cannot publish the result of job ${job.record.job}: ${(error as Error).message}`))
  }
}
