import { existsSync } from 'node:fs'
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { MalformedError } from '../../common/index.ts'
import type { MeshRecord } from '../../mesh/index.ts'
import { temporaryFolderOf } from '../../system/disk/index.ts'
import { Coordinator } from '../actors.ts'
import { canRead, kindNamed, readJobRecord } from '../compatibility.ts'
import type { Files } from '../files/file-exchange.ts'
import type { JobQueue } from '../queue/job-queue.ts'
import { CHECK_FINDING, checkRecord, decodeOrUndefined, type JobResult, jobResultSchema, parseGenerationKey } from '../records.ts'
import type { Retention } from '../retention/retention.ts'
import type { SharedFiles } from '../shared/shared-files.ts'
import type { UsageByPerson } from '../usage/usage.ts'
import { learnStanding } from './branches/standings.ts'
import type { JobCompletion } from './completion.ts'
import { learnCheck } from './findings.ts'
import { type AgentContext, LocalJob } from './local-job.ts'
import type { LocalWorkers } from './local-workers.ts'
import { isExpiring } from './record-expiry.ts'

type JobDirectoryInit = AgentContext & {
  completion: JobCompletion
  files: Files
  sharedFiles: SharedFiles
  queue: JobQueue
  workers: LocalWorkers
  retention: Retention
  usage: UsageByPerson
}

/** Keeps this node's table of jobs in step with the mesh's records. It adds new jobs, and cleans up after ended ones. */
export class JobDirectory {
  readonly #init: JobDirectoryInit

  constructor(init: JobDirectoryInit) {
    this.#init = init
  }

  /** Reads the records that the mesh already has, and subscribes to new ones. Returns functions that unsubscribe. */
  start(): (() => void)[] {
    const { mesh, retention } = this.#init
    this.readRecords()
    return [
      mesh.records.on('job', record => isExpiring(mesh, record) || this.#learnJob(record.key, record.payload)),
      mesh.records.on('job-control', record => this.#learnControl(record)),
      retention.marks.watch(id => this.#learnMarks(id))
    ]
  }

  /** Adds the jobs that this node does not have. Call it again when the node has gained a feature. */
  readRecords(): void {
    const { mesh } = this.#init
    for (const record of mesh.records.list('job')) if (!isExpiring(mesh, record)) this.#learnJob(record.key, record.payload)
  }

  /** @param isDependency - adds the job even if it has been deleted */
  #learnJob(key: string, payload: Uint8Array, isDependency = false): void {
    const { mesh, logger, kinds, folder, jobs, queue, files, retention } = this.#init
    try {
      // A deleted job whose folder is still here is added, so that the folder is deleted too.
      if (!isDependency && retention.isDeleted(key) && !existsSync(join(folder, key))) return
      const record = readJobRecord(key, payload, kinds, mesh.peer)
      if (jobs.has(record.job)) return
      // The mesh protects the ownership of a record by its key, so the payload must not claim another job's id.
      if (record.job !== key) throw new MalformedError(`record ${key} names job ${record.job}`)
      const job = new LocalJob(record, kindNamed(kinds, record.kind), folder, logger)
      jobs.set(record.job, job)
      for (const standing of mesh.records.list('job-control')) if (standing.key.startsWith(`${key}/branch-`)) this.#learnControl(standing)
      queue.discover(job)
      files.discover(job).catch(error => logger.error(`cannot use the folder of job ${record.job}: ${error.message}`))
      for (const control of [`finding-${CHECK_FINDING}`, 'stop', 'result'].flatMap(
        name => mesh.records.get('job-control', `${key}/${name}`) ?? []
      ))
        this.#learnControl(control)
      if (job.result === undefined) this.#learnMarks(key)
      // The results of the jobs that this one depends on are needed, even if this node has already forgotten those jobs.
      for (const { job: dependency } of job.result === undefined ? job.scheduling.after : []) {
        const known = mesh.records.get('job', dependency)
        if (known !== undefined) this.#learnJob(dependency, known.payload, true)
      }
    } catch (error) {
      logger.warn(`ignoring a job record: ${(error as Error).message}`)
    }
  }

  #learnControl(record: MeshRecord): void {
    const { key, payload } = record
    const slash = key.lastIndexOf('/')
    const job = this.#init.jobs.get(key.slice(0, slash))
    if (job === undefined) return
    if (key.includes(`/finding-${CHECK_FINDING}`)) learnCheck(this.#init, job)
    if (key.endsWith('/stop')) {
      job.stopping = true
      return
    }
    try {
      learnStanding(this.#init.mesh, job, record)
      if (!key.endsWith('/result') || job.result !== undefined) return
      this.learnResult(job, checkRecord('job result', jobResultSchema, decodeOrUndefined(payload)))
    } catch (error) {
      this.#init.logger.warn(`ignoring the ${key.slice(slash + 1)} of job ${job.record.job}: ${(error as Error).message}`)
    }
  }

  /** Learns of an ended job whose own records have expired, or of a change in how a job is retained. */
  #learnMarks(id: string): void {
    const { jobs, retention, logger } = this.#init
    try {
      const job = jobs.get(id)
      const ended = retention.marks.get(id, 'ended')
      if (job === undefined) {
        // A job that this node cannot read was reported when its record arrived.
        if (ended !== undefined && canRead(ended.record, this.#init.kinds, this.#init.mesh.peer)) this.#learnJob(id, ended.record)
        return
      }
      const result = (ended ?? retention.marks.get(id, 'deleted'))?.result
      if (job.result !== undefined || result === undefined) this.#retain(job)
      else if (retention.isDeleted(id)) this.end(job, result)
      else this.learnResult(job, result)
    } catch (error) {
      logger.warn(`ignoring an update of job ${id}: ${(error as Error).message}`)
    }
  }

  /** Ends a job, unless the result is that of another branch than the one which this node trains. See branches/results.ts. */
  learnResult(job: LocalJob, result: JobResult): void {
    if (job.hasOutlived(result)) return
    const mayGoOn = job.isOfRival(result) && job.workers.size > 0 && !job.ending
    if (mayGoOn) job.rivalResult = { result, at: this.#init.clock.now() }
    else this.end(job, result)
  }

  /** Undoes the end of a job that has failed only on a branch which this node has given up. */
  async reopen(job: LocalJob): Promise<void> {
    await job.cleanup
    job.result = job.cleanup = undefined
    job.ending = false
    job.journal.reopen()
    this.#init.sharedFiles.reopen(job)
  }

  end(job: LocalJob, result: JobResult): void {
    job.rivalResult = undefined
    job.result = result
    this.#init.usage.ended(job)
    job.cleanup = this.#finish(job).catch(error => this.#init.logger.error(`cannot clean up after job ${job.record.job}: ${error.message}`))
    this.#retain(job)
  }

  #retain(job: LocalJob): void {
    this.#init.retention
      .update(job)
      .catch(error => this.#init.logger.error(`cannot keep or delete job ${job.record.job}: ${error.message}`))
  }

  async #cleanUp(job: LocalJob): Promise<void> {
    const { mesh, logger } = this.#init
    const { record, folder } = job
    const log = (level: 'info' | 'warn', message: string) => job.add({ type: 'log', level, message, node: mesh.peer })
    await job.kind
      .cleanUp?.(record, { folder, hasEnded: true, isSubmitter: record.submitter === mesh.peer, log })
      .catch(error => logger.warn(`cannot free the folders of job ${record.job}: ${error.message}`))
  }

  /** Cleans up after a job has ended: forgets its registers, stops its coordinator and local workers, and closes its journal. */
  async #finish(job: LocalJob): Promise<void> {
    const { agreement } = this.#init.mesh
    for (const key of agreement.keys()) if (parseGenerationKey(key)?.job === job.record.job) agreement.forget(key)
    job.coordinator?.end()
    job.coordinator = undefined
    await this.#init.runtime.deactivate(Coordinator, job.record.job)
    await this.#init.completion.saveBranch(job)
    await this.#init.workers.dismissAll(job)
    await this.#cleanUp(job)
    await this.#init.sharedFiles.finish(job)
    await job.journal.close()
    await this.#init.files.removeSecrets(job)
    // The job's last process deletes this folder, unless the process that supervised it was killed.
    await rm(temporaryFolderOf(job.folder), { recursive: true, force: true, maxRetries: 3 })
  }
}
