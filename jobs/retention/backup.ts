import { mkdir, open, rename, rm } from 'node:fs/promises'
import { dirname } from 'node:path'
import { isDeepStrictEqual } from 'node:util'
import { z } from 'zod'
import { verified } from '../../actors/index.ts'
import { MalformedError, NotFoundError } from '../../common/index.ts'
import type { AgentComponents } from '../agent/agent.ts'
import { type LocalJob, usageOf } from '../agent/local-job.ts'
import { chunks, pathOf } from '../files/file-store.ts'
import { isExchanged } from '../files/offers.ts'
import { type Block, blockSchema, checkRecord, decodeOrUndefined, type JobResult, jobRecordFields, jobResultSchema } from '../records.ts'
import type { RetentionSettings } from '../types.ts'
import { DEFAULT_RETENTION } from './rules.ts'

/** A file is divided into pieces of about this size. */
const PIECE_BYTES = 4 * 1024 * 1024

const bytes = z.custom<Uint8Array>(value => value instanceof Uint8Array)

export const savedJobSchema = z.object({
  job: jobRecordFields.job,
  /** The encoded job record. */
  record: bytes,
  result: jobResultSchema,
  pinned: z.boolean(),
  loaded: z.boolean(),
  /** Whether the backup has the job's files. */
  withFiles: z.boolean()
})
export const filePieceSchema = z.object({ job: jobRecordFields.job, file: blockSchema, offset: z.int().nonnegative(), bytes })

/** A job as a backup holds it. */
export type SavedJob = z.infer<typeof savedJobSchema>
export type FilePiece = z.infer<typeof filePieceSchema>

/** Reads the jobs of a mesh for a backup, and adds them to another mesh as ended jobs. */
export class JobBackup {
  readonly #node: AgentComponents

  constructor(node: AgentComponents) {
    this.#node = node
  }

  /**
   * Returns all jobs, including those that this node cannot run, and warnings about what the backup lacks.
   *
   * @param results - whether the backup will have the files of the jobs that are pinned, or whose models actors have loaded
   */
  jobs(results: boolean): { jobs: SavedJob[]; warnings: string[] } {
    const { mesh, retention, files } = this.#node
    const { marks } = retention
    const jobs: SavedJob[] = []
    const lacking = { running: [] as string[], protected: [] as string[], unavailable: [] as string[], unfetched: [] as string[] }
    for (const id of new Set([...marks.jobsWith('ended'), ...mesh.records.list('job').map(record => record.key)])) {
      const ended = marks.get(id, 'ended')
      const record = ended?.record ?? mesh.records.get('job', id)?.payload
      if (record === undefined || retention.isDeleted(id)) continue
      const local = this.#node.jobs.get(id)
      const result = ended?.result ?? this.#resultOf(id)
      const [pinned, loaded] = [marks.get(id, 'pin')?.pinned === true, marks.get(id, 'loaded') !== undefined]
      const hasFiles = local !== undefined && files.list(local).length > 0
      const withFiles = results && result !== undefined && (pinned || loaded) && hasFiles
      if (result === undefined) lacking.running.push(id)
      else if ((pinned || loaded) && !withFiles) lacking[results ? 'unavailable' : 'protected'].push(id)
      else if (!withFiles && local !== undefined && retention.reasonsToKeep(local).includes('unfetched')) lacking.unfetched.push(id)
      jobs.push({ job: id, record, result: { ...(local && usageOf(local)), ...(result ?? interrupted()) }, pinned, loaded, withFiles })
    }
    const warnings = [
      about(lacking.running, 'unfinished jobs will be restored as stopped, without their checkpoints'),
      about(lacking.protected, 'the files of jobs that are pinned or that actors use are left out; pass --results to include them'),
      about(lacking.unavailable, 'this node knows no files of some jobs that are pinned or that actors use, so they are left out'),
      about(lacking.unfetched, 'results that nobody has fetched are left out; pin their jobs and pass --results to include them')
    ]
    return { jobs, warnings: warnings.flat() }
  }

  /** Yields all files of a job. @throws NotFoundError if no live node holds one of them */
  async *files(id: string, signal: AbortSignal | undefined): AsyncGenerator<FilePiece> {
    const job = this.#job(id)
    for (const { name, cid, bytes: size } of this.#node.files.list(job)) {
      if (job.kind.secretFiles?.includes(name)) continue
      const file = { name, cid, bytes: size }
      let pending: Uint8Array[] = []
      let [offset, read] = [0, 0]
      for await (const chunk of verified(this.#node.files.read(job, name, signal), file)) {
        if (read - offset >= PIECE_BYTES) {
          yield { job: id, file, offset, bytes: Buffer.concat(pending) }
          pending = []
          offset = read
        }
        pending.push(chunk)
        read += chunk.length
      }
      yield { job: id, file, offset, bytes: Buffer.concat(pending) }
    }
  }

  /** Returns the retention settings, unless they are the defaults. */
  settings(): RetentionSettings | undefined {
    const settings = this.#node.retention.marks.settings()
    return isDeepStrictEqual(settings, DEFAULT_RETENTION) ? undefined : settings
  }

  /** Returns false if the mesh has settings of its own, and keeps them. */
  restoreSettings(settings: Partial<RetentionSettings>, replace: boolean): boolean {
    const own = this.settings()
    if (own !== undefined && !replace) return isDeepStrictEqual(own, settings)
    this.#node.retention.marks.changeSettings(settings)
    return true
  }

  /** Adds an ended job. A job that the mesh has, or has deleted, stays as it is. */
  restoreJob({ job, record, result, pinned, loaded, withFiles }: SavedJob): void {
    const { mesh, retention } = this.#node
    const { marks } = retention
    if (marks.get(job, 'ended') !== undefined || mesh.records.get('job', job) !== undefined || retention.isDeleted(job)) return
    if (pinned) marks.set(job, 'pin', { pinned })
    if (loaded) marks.set(job, 'loaded', {})
    // Otherwise the mesh would wait forever for somebody to fetch files that it does not have.
    if (!withFiles) marks.set(job, 'fetched', { at: Date.now() })
    // This mark makes the job known, so it comes after those that protect the job.
    marks.set(job, 'ended', { record, result })
  }

  /** Stores the next piece of a file. The last one makes the file appear. @throws MalformedError if its content is not the expected one */
  async restoreFile({ job: id, file, offset, bytes }: FilePiece): Promise<void> {
    if (this.#node.retention.isDeleted(id)) return
    const job = this.#job(id)
    if (!isExchanged(job.kind, file.name)) throw new MalformedError(`${file.name} is not a file that job ${id} can have`)
    if (job.result === undefined || job.files.has(file.name)) return
    const staged = pathOf(job.folder, `restoring-${file.cid}`)
    await mkdir(job.folder, { recursive: true })
    const handle = await open(staged, offset === 0 ? 'w' : 'a')
    try {
      await handle.appendFile(bytes)
      if (offset + bytes.length < file.bytes) return
      await handle.sync()
    } finally {
      await handle.close()
    }
    await this.#adopt(job, file, staged)
  }

  async #adopt(job: LocalJob, file: Block, staged: string): Promise<void> {
    const path = pathOf(job.folder, file.name)
    try {
      for await (const _ of verified(chunks(staged), file));
      await mkdir(dirname(path), { recursive: true })
      await rename(staged, path)
    } finally {
      await rm(staged, { force: true })
    }
    await this.#node.files.offer(job, [file.name])
  }

  #job(id: string): LocalJob {
    const job = this.#node.jobs.get(id)
    if (job !== undefined) return job
    throw new NotFoundError(`this node cannot hold the files of job ${id}; use one that can run the job, as its log explains`)
  }

  #resultOf(id: string): JobResult | undefined {
    const record = this.#node.mesh.records.get('job-control', `${id}/result`)
    return record && checkRecord('job result', jobResultSchema, decodeOrUndefined(record.payload))
  }
}

function interrupted(): JobResult {
  return { state: 'stopped', message: 'the job had not ended when its mesh was backed up', step: 0, samples: 0, finished: Date.now() }
}

/** Returns a warning that names some of these jobs, if there are any. */
function about(jobs: string[], warning: string): string[] {
  const more = jobs.length > 3 ? ` and ${jobs.length - 3} more` : ''
  return jobs.length === 0 ? [] : [`${warning} (${jobs.slice(0, 3).join(', ')}${more})`]
}
