/**
 * Frees the submitting node's copy of a script's files, its checkpoint and a large model, once a run's folder and another node have them. The
 * node takes them back if the job is pinned, or if their last holder is about to stop. It keeps frozen tensors, which later jobs share.
 */
import { repeat } from '../../common/index.ts'
import type { AgentContext, LocalJob } from '../agent/local-job.ts'
import type { Files } from '../files/file-exchange.ts'
import { liveOffers } from '../files/offers.ts'
import { mayFreeCopy, savedStateAmong } from '../files/submitter-copies.ts'
import { totalBytes } from './rules.ts'

const INTERVAL_MS = 2000
/** Less is not worth the dependence on another node. */
export const MIN_FREED_BYTES = 2 ** 26

export interface SpareCopiesInit extends Pick<AgentContext, 'mesh' | 'jobs' | 'clock' | 'logger'> {
  files: Files
  /** Whether a job is unfetched, pinned or in use. */
  isProtected(job: LocalJob): boolean
  /** Whether a node is neither drained nor stopping. It rejects if the node does not answer. */
  stays(node: string): Promise<boolean>
}

export class SpareCopies {
  readonly #init: SpareCopiesInit
  /** Each job's latest update, with what it has depended on besides the offers. */
  readonly #updates = new WeakMap<LocalJob, { inputs: string }>()

  constructor(init: SpareCopiesInit) {
    this.#init = init
  }

  start(): (() => void)[] {
    const { mesh, jobs, clock, logger } = this.#init
    const update = (job: LocalJob) =>
      void this.update(job).catch(error => logger.warn(`cannot check the copies of job ${job.record.job}: ${error.message}`))
    return [
      repeat(clock, INTERVAL_MS, () => {
        for (const job of jobs.values()) if (this.#applies(job) && this.#updates.get(job)?.inputs !== this.#inputsOf(job)) update(job)
      }),
      // A node repeats its offer when it needs a copy before it stops.
      mesh.records.on('job-files', ({ key, author }) => {
        const job = jobs.get(key.split('/')[0]!)
        if (job !== undefined && author !== mesh.peer && this.#applies(job)) update(job)
      })
    ]
  }

  async update(job: LocalJob): Promise<void> {
    const { files, jobs } = this.#init
    const update = { inputs: this.#inputsOf(job) }
    this.#updates.set(job, update)
    await files.discovered(job)
    const isSpare = await this.#isSpare(job)
    if (this.#updates.get(job) !== update || !jobs.has(job.record.job) || isSpare === (job.isHeldElsewhere ?? false)) return
    job.isHeldElsewhere = isSpare
    if (isSpare) await files.offer(job, [])
    else files.followLineage(job)
  }

  async #isSpare(job: LocalJob): Promise<boolean> {
    const { mesh, files, isProtected, stays } = this.#init
    if (!this.#applies(job) || isProtected(job)) return false
    const saved = savedStateAmong(files.list(job))
    if (totalBytes(saved) < MIN_FREED_BYTES) return false
    const isFreed = saved.some(({ name }) => !job.files.has(name))
    const holders = liveOffers(mesh, job).filter(({ blocks }) =>
      saved.every(({ name, cid }) => blocks.some(block => block.name === name && block.cid === cid))
    )
    // After a restart, this node must not fetch the files again while it waits for the answers.
    if (isFreed && holders.length > 0) job.isHeldElsewhere ??= true
    let isAnyLeaving = false
    for (const { holder } of holders) {
      const answer = await stays(holder).catch(() => undefined)
      if (answer === true) return true
      isAnyLeaving ||= answer === false
    }
    // Nor must it fetch them whenever a holder has been down.
    return !isAnyLeaving && isFreed && job.isHeldElsewhere === true
  }

  #applies(job: LocalJob): boolean {
    return mayFreeCopy(job) && job.record.submitter === this.#init.mesh.peer
  }

  #inputsOf(job: LocalJob): string {
    return `${this.#init.isProtected(job)} ${this.#init.mesh.alive().length} ${job.branch}`
  }
}
