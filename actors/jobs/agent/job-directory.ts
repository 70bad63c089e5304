import { MalformedError } from '../../../common/index.ts'
import { Coordinator } from '../actors.ts'
import { kindNamed, readJobRecord } from '../compatibility.ts'
import type { Files } from '../files/file-exchange.ts'
import type { JobQueue } from '../queue/job-queue.ts'
import { checkRecord, decodeOrUndefined, jobResultSchema, parseGenerationKey } from '../records.ts'
import { type AgentContext, LocalJob } from './local-job.ts'
import type { LocalWorkers } from './local-workers.ts'
import { expireJobRecords, isExpiring } from './record-expiry.ts'

/** The node remembers this many ended jobs and keeps their folders. */
const KEPT_JOBS = 50

type JobDirectoryInit = AgentContext & { files: Files; queue: JobQueue; workers: LocalWorkers }

/** Keeps this node's table of jobs in step with the mesh's records. It adds new jobs, cleans up after ended ones, and forgets old ones. */
export class JobDirectory {
  readonly #init: JobDirectoryInit

  constructor(init: JobDirectoryInit) {
    this.#init = init
  }

  /** Reads the records that the mesh already has, and subscribes to new ones. Returns functions that unsubscribe. */
  start(): (() => void)[] {
    const { mesh } = this.#init
    for (const record of mesh.records.list('job')) if (!isExpiring(mesh, record)) this.#learnJob(record.key, record.payload)
    return [
      mesh.records.on('job', record => isExpiring(mesh, record) || this.#learnJob(record.key, record.payload)),
      mesh.records.on('job-control', record => this.#learnControl(record.key, record.payload))
    ]
  }

  #learnJob(key: string, payload: Uint8Array): void {
    const { mesh, logger, kinds, folder, jobs, queue, files } = this.#init
    try {
      const record = readJobRecord(key, payload, kinds)
      if (jobs.has(record.job)) return
      // The mesh protects the ownership of a record by its key, so the payload must not claim another job's id.
      if (record.job !== key) throw new MalformedError(`record ${key} names job ${record.job}`)
      const job = new LocalJob(record, kindNamed(kinds, record.kind), folder, logger)
      jobs.set(record.job, job)
      queue.discover(job)
      files.discover(job).catch(error => logger.error(`cannot use the folder of job ${record.job}: ${error.message}`))
      for (const control of mesh.records.list('job-control')) {
        if (control.key.startsWith(`${record.job}/`)) this.#learnControl(control.key, control.payload)
      }
      // The results of the jobs that this one depends on are needed, even if this node has already forgotten those jobs.
      for (const { job: dependency } of job.result === undefined ? (record.spec.after ?? []) : []) {
        const known = mesh.records.get('job', dependency)
        if (known !== undefined) this.#learnJob(dependency, known.payload)
      }
    } catch (error) {
      logger.warn(`ignoring a job record: ${(error as Error).message}`)
    }
  }

  #learnControl(key: string, payload: Uint8Array): void {
    const slash = key.lastIndexOf('/')
    const job = this.#init.jobs.get(key.slice(0, slash))
    if (job === undefined) return
    if (key.endsWith('/stop')) {
      job.stopping = true
      return
    }
    if (!key.endsWith('/result') || job.result !== undefined) return
    try {
      job.result = checkRecord('job result', jobResultSchema, decodeOrUndefined(payload))
    } catch (error) {
      this.#init.logger.warn(`ignoring the result of job ${job.record.job}: ${(error as Error).message}`)
      return
    }
    this.#finish(job).catch(error => this.#init.logger.error(`cannot clean up after job ${job.record.job}: ${error.message}`))
  }

  /** Cleans up after a job has ended: forgets its registers, stops its coordinator and local workers, and closes its journal. */
  async #finish(job: LocalJob): Promise<void> {
    const { agreement } = this.#init.mesh
    for (const key of agreement.keys()) if (parseGenerationKey(key)?.job === job.record.job) agreement.forget(key)
    job.coordinator?.end()
    job.coordinator = undefined
    await this.#init.runtime.deactivate(Coordinator, job.record.job)
    await Promise.all([...job.workers.keys()].map(slot => this.#init.workers.dismiss(job, slot)))
    await job.journal.close()
    await this.#forgetOld()
  }

  /** Forgets ended jobs, except for the newest ones and those that an unfinished job depends on. */
  async #forgetOld(): Promise<void> {
    const jobs = [...this.#init.jobs.values()]
    const awaited = new Set(jobs.flatMap(j => (j.result === undefined ? (j.record.spec.after ?? []).map(a => a.job) : [])))
    const ended = jobs.filter(j => j.result !== undefined && !awaited.has(j.record.job))
    ended.sort((a, b) => b.result!.finished - a.result!.finished)
    for (const job of ended.slice(KEPT_JOBS)) {
      this.#init.jobs.delete(job.record.job)
      await job.journal.flush()
      await this.#init.files.forget(job)
      expireJobRecords(this.#init.mesh, job.record.job)
    }
  }
}
