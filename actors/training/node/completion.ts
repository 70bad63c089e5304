import { encode } from 'cborg'
import type { Logger } from '../../../common/index.ts'
import type { Mesh } from '../../../mesh/index.ts'
import type { Runtime } from '../../runtime/index.ts'
import { Coordinator, Job, Node } from '../actors.ts'
import { resumeFlags, withResumeAdvice } from '../failure-message.ts'
import { evaluatorsOf } from '../job/group.ts'
import { type GroupMember, type JobResult, RECORD_FORMAT, RECORD_TTL, samplesOf } from '../job/records.ts'
import type { LastCheckpoint } from '../trainer/definition.ts'
import { offersOf, wholeCheckpoints } from './files/offers.ts'
import type { LocalJob } from './local-job.ts'

/** How long a job's actor is waited for when its job ends: its voters may be gone, ms. */
const JOB_PATIENCE = 4000
/** How long its crew is waited for, which says how far it has come, ms. */
const CREW_PATIENCE = 1500
/** A trainer has this long to write a checkpoint, and all that are asked for one, ms: states are large and disks slow. One that dies is known at once. */
export const CHECKPOINT_DEADLINE = 300_000
const CHECKPOINT_PATIENCE = 600_000
/** The cause of a failure is cut to this length, so that the advice after it fits into the job's result. */
const MAX_CAUSE_LENGTH = 1700

export interface EndingsInit {
  mesh: Mesh
  runtime: Runtime
  logger: Logger
}

/** The end of a job, as far as every end is alike. */
export function ended(state: JobResult['state'], message: string): JobResult {
  return { state, message, step: 0, samples: 0, finished: Date.now() }
}

/** How jobs come to an end: their trainers' last checkpoint, the word of their actor, and its spreading to all nodes. */
export class Endings {
  readonly #init: EndingsInit

  constructor(init: EndingsInit) {
    this.#init = init
  }

  /** Ends a job that was asked to stop: one of its trainers writes a checkpoint. */
  async stop(job: LocalJob): Promise<void> {
    job.ending = true
    let written: LastCheckpoint | undefined
    let message = 'stopped'
    try {
      written = await this.checkpoint(job, job.crew?.trainers ?? [])
    } catch (error) {
      message = `stopped without a checkpoint: ${(error as Error).message}`
    }
    const reached = await this.#reached(job)
    // The checkpoint counts: the last heartbeats are older, and may include local steps that were rolled back.
    const last = written && { step: written.step, samples: written.samples, checkpoint: written.name }
    await this.conclude(job, { ...ended('stopped', message), ...reached, ...last })
  }

  /** Ends a job that cannot begin, because one before it has ended otherwise than it had to. */
  skip(job: LocalJob, reason: string): void {
    this.#endOnce(job, async () => ended('skipped', reason))
  }

  /** Ends a job that cannot continue. Its message names the newest checkpoint, if there is one, and the command that resumes from it. */
  fail(job: LocalJob, cause: string): void {
    this.#endOnce(job, async () => {
      const reached = await this.#reached(job)
      const { job: id, spec } = job.record
      const offered = offersOf(this.#init.mesh, id).flatMap(offer => offer.blocks.map(block => block.name))
      const [checkpoint] = wholeCheckpoints([...job.files.keys(), ...offered])
      if (checkpoint === undefined) return { ...ended('failed', cause), ...reached }
      const command = `mesh fetch ${id} --out runs/${id} && mesh train --resume runs/${id}${resumeFlags(cause, spec.lr)}`
      return { ...ended('failed', withResumeAdvice(cause.slice(0, MAX_CAUSE_LENGTH), checkpoint, command)), ...reached, checkpoint }
    })
  }

  /** How far a job has come, by its crew; where none answers, by what was decided last. */
  async #reached(job: LocalJob): Promise<Pick<JobResult, 'step' | 'samples' | 'loss' | 'accuracy'>> {
    try {
      const told = await this.#init.runtime
        .at(Coordinator, job.record.job)
        .call('status', null, { deadline: CREW_PATIENCE, idempotent: true })
      const { progress, samples, loss, accuracy } = told
      return { step: progress.step, samples, ...(loss === undefined ? {} : { loss }), ...(accuracy === undefined ? {} : { accuracy }) }
    } catch {
      const { step, ...rest } = job.group?.resume ?? { step: 0, epoch: 0, position: 0 }
      return { step, samples: samplesOf({ step, ...rest }, job.record.fingerprint.count) }
    }
  }

  /**
   * Has one of these trainers stop and write a checkpoint: the evaluator, or who comes after it where that one cannot, as when it has
   * just been started and holds no state.
   *
   * @param patience - for all that are asked, ms
   * @returns undefined where there are no trainers
   * @throws what the last of them said
   */
  async checkpoint(
    job: LocalJob,
    trainers: readonly Pick<GroupMember, 'trainer' | 'node' | 'slot'>[],
    patience = CHECKPOINT_PATIENCE
  ): Promise<LastCheckpoint | undefined> {
    const id = job.record.job
    const order = evaluatorsOf(
      id,
      trainers.map(t => t.trainer)
    )
    const until = performance.now() + patience
    let last: unknown
    for (const trainer of order) {
      const { node, slot } = trainers.find(t => t.trainer === trainer)!
      const deadline = Math.min(CHECKPOINT_DEADLINE, until - performance.now())
      if (deadline <= 0) break
      try {
        return await this.#init.runtime.at(Node, node, { node }).call('checkpoint', { job: id, slot }, { deadline })
      } catch (error) {
        this.#init.logger.debug(`${slot} writes no checkpoint of job ${id}: ${(error as Error).message}`)
        last = error
      }
    }
    if (last !== undefined) throw last
    return undefined
  }

  /** The job is over. Its actor keeps the first word of that, and all nodes are told it. */
  async conclude(job: LocalJob, found: JobResult): Promise<void> {
    if (job.result !== undefined) return
    // A job's result cannot hold NaN, which is the last loss of a run that diverged.
    const { accuracy, loss, ...rest } = { ...found, message: found.message.slice(0, 2000) }
    const word: JobResult = {
      ...rest,
      ...(Number.isFinite(accuracy) ? { accuracy } : {}),
      ...(Number.isFinite(loss) ? { loss } : {})
    }
    // Where no majority keeps the job its end is told all the same: it has trained without one, too.
    const result = await this.#init.runtime
      .at(Job, job.record.job)
      .call('end', word, { deadline: JOB_PATIENCE, idempotent: true })
      .catch(() => word)
    if (job.result !== undefined) return
    const { state, message } = result
    job.add({ type: 'state', job: job.record.job, state, ...(message === '' ? {} : { message }) })
    await job.journal.flush()
    await this.control(`${job.record.job}/result`, result)
  }

  /** Tells all nodes what to do with a job, or that it is over. */
  async control(key: string, value: object): Promise<void> {
    await this.#init.mesh.records.put('job-control', key, encode({ format: RECORD_FORMAT, ...value }), { ttl: RECORD_TTL, durable: true })
  }

  #endOnce(job: LocalJob, result: () => Promise<JobResult>): void {
    if (job.ending) return
    job.ending = true
    result()
      .then(found => this.conclude(job, found))
      .catch(error => this.#init.logger.error(`job ${job.record.job} is over and nobody could be told: ${(error as Error).message}`))
  }
}
