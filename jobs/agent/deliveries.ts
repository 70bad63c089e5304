/** Lets each job's kind put the job's results into this machine's folders, while the job runs and once after its end. */
import { existsSync } from 'node:fs'
import { rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { NotFoundError, repeat } from '../../common/index.ts'
import { isObject, snapshotChain, snapshotOf } from '../../files/snapshots/names.ts'
import type { Files } from '../files/file-exchange.ts'
import type { JobDelivery } from '../kind.ts'
import type { AgentContext, LocalJob } from './local-job.ts'

const INTERVAL_MS = 1000
/** The news of a job's last files may arrive after that of its end. */
const LATE_FILES_MS = 60_000
/** The command that has submitted a job learns its id after the check, and then has this long to claim the delivery. */
const COMMAND_FIRST_MS = 6000
/** A job's folder has this file until the last delivery, so that a node which was down at the job's end makes up for it. */
const UNDELIVERED = 'undelivered'

interface Progress {
  /** The state of the job that was delivered last. */
  delivered?: string
  running?: Promise<void> | undefined
  endedAt?: number
  uncheckedAt?: number
  isOver: boolean
  branch: string
  said: Set<string>
}

export class Deliveries {
  readonly #init: AgentContext & { files: Files }
  readonly #progress = new WeakMap<LocalJob, Progress>()

  constructor(init: AgentContext & { files: Files }) {
    this.#init = init
  }

  start(): (() => void)[] {
    const { clock, jobs, mesh } = this.#init
    const updateAll = (): void => {
      for (const job of jobs.values()) void this.#update(job)
    }
    return [repeat(clock, INTERVAL_MS, updateAll), mesh.records.on('job-control', updateAll)]
  }

  /** Resolves once the jobs that have ended are delivered. A job that follows them may need their files. */
  async settle(): Promise<void> {
    const ended = [...this.#init.jobs.values()].filter(job => job.result !== undefined)
    await Promise.all(ended.map(job => job.cleanup))
    // A delivery that is under way may have begun before its job ended.
    await Promise.all(ended.map(job => this.#update(job).then(() => this.#update(job))))
  }

  async #update(job: LocalJob): Promise<void> {
    let progress = this.#progress.get(job)
    if (progress === undefined) {
      const isOver =
        job.kind.delivery?.(job.record) === undefined || (job.result !== undefined && !existsSync(join(job.folder, UNDELIVERED)))
      progress = { isOver, branch: job.branch, said: new Set() }
      this.#progress.set(job, progress)
    }
    // A job that has ended on this side of a cut may get the other side's files much later.
    const isReopened = progress.endedAt !== undefined && job.result === undefined
    if ((progress.branch !== job.branch || isReopened) && job.kind.delivery?.(job.record) !== undefined)
      Object.assign(progress, { isOver: false, branch: job.branch, endedAt: undefined })
    if (progress.isOver) return
    const own = progress
    own.running ??= this.#deliver(job, own)
      .catch(error => this.#init.logger.warn(`cannot deliver the files of job ${job.record.job}: ${error.message}`))
      .finally(() => {
        own.running = undefined
      })
    await own.running
  }

  async #deliver(job: LocalJob, progress: Progress): Promise<void> {
    const { mesh, files, clock, logger } = this.#init
    const [marker, hasEnded] = [join(job.folder, UNDELIVERED), job.result !== undefined]
    const isSubmitter = job.record.submitter === mesh.peer
    // The folder may not exist yet, or the disk may be full. Only a restart needs the marker.
    if (!hasEnded && !existsSync(marker)) await writeFile(marker, '').catch(() => {})
    if (job.kind.check?.isPending(job.record)) progress.uncheckedAt = clock.now()
    if (!hasEnded && clock.now() - (progress.uncheckedAt ?? Number.NEGATIVE_INFINITY) < COMMAND_FIRST_MS) return
    await job.cleanup
    await files.discovered(job)
    const held = isSubmitter ? snapshotChain(files.held(job).keys()).at(-1) : undefined
    const state = `${hasEnded} ${held} ${job.branch}`
    const log: JobDelivery['log'] = (level, message) => {
      if (progress.said.has(message)) return
      progress.said.add(message)
      logger[level](`job ${job.record.job}: ${message}`)
      job.add({ type: 'log', level, message, node: mesh.peer })
    }
    if (progress.delivered !== state) {
      try {
        const branch = job.branch || undefined
        const snapshot = held === undefined ? [] : await files.snapshotPaths(job)
        // The snapshot may belong to the next branch, whose first delivery must undo this one's.
        if (job.isChangingBranch || (job.branch || undefined) !== branch) return
        const keptNoFiles = isSubmitter && hasEnded && job.standings.size > 0 && !files.list(job).some(({ name }) => snapshotOf(name))
        const mayLink = (await Promise.all(snapshot.filter(isObject).map(path => files.noticesEdits(path)))).every(Boolean)
        const delivery = { folder: job.folder, hasEnded, isSubmitter, snapshot, mayLink, branch, keptNoFiles, log }
        if ((await job.kind.delivery?.(job.record)?.(delivery)) === false) return
      } catch (error) {
        if (error instanceof NotFoundError) return
        const reason = (error as NodeJS.ErrnoException).code ?? (error as Error).message
        log('info', `${mesh.peer} cannot write to its folder of the project (${reason}); mesh fetch gets the results`)
      }
      progress.delivered = state
    }
    if (!hasEnded) return
    progress.endedAt ??= clock.now()
    progress.isOver = !isSubmitter || clock.now() - progress.endedAt > LATE_FILES_MS
    if (progress.isOver) await rm(marker, { force: true })
  }
}
