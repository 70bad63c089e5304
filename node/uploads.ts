// Receives the files that a client on another machine uploads with a job, and deletes them when the job has ended.
import { mkdir, readdir, rm } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import pLimit, { type LimitFunction } from 'p-limit'
import { GradmeshError, InvalidParametersError, OverloadedError, repeat, TooLargeError } from '../common/index.ts'
import { bytes } from '../common/text/index.ts'
import { type Entry, extractArchive } from '../files/projects/index.ts'
import {
  localCaller,
  type NodeAgent,
  newJobId,
  type SubmitOptions,
  submitJob,
  UPLOAD_PREFIX,
  uploadFolderOf,
  uploadsFolderOf,
  withReplaced
} from '../jobs/index.ts'
import { freeBytesOf } from '../system/disk/index.ts'

const DEFAULT_MAX_BYTES = 20e9
const MAX_ENTRIES = 200_000
const MAX_HEADER_BYTES = 64 * 2 ** 20
/** What a file or a folder takes on a disk besides its content. */
const ENTRY_BYTES = 4096
/** An upload must leave this much of the disk to the node. */
const MIN_FREE_BYTES = 2 ** 29
/** Each submission starts processes that check its model and its data. */
const MAX_SUBMISSIONS_PER_PERSON = 4
const SWEEP_INTERVAL_MS = 60_000

export interface UploadSettings {
  /** The most bytes that the uploads of one person's unfinished jobs may have together. */
  maxBytes?: number | undefined
  /** A link can lead to any file. It is accepted only by a node that runs Python, because a job can read those files anyway. */
  allowsLinks: boolean
}

export class Uploads {
  readonly #node: NodeAgent['components']
  readonly #settings: UploadSettings
  /** The jobs that are being submitted, with the sizes of their uploads once those are known. */
  readonly #pending = new Map<string, { owner: string; bytes: number }>()
  readonly #turns = new Map<string, LimitFunction>()

  /** Call it once the node knows its stored jobs. */
  constructor(node: NodeAgent['components'], settings: UploadSettings) {
    this.#node = node
    this.#settings = settings
    const sweep = () => void this.#sweep().catch(error => node.logger.warn(`cannot delete the uploads of ended jobs: ${error.message}`))
    const ends = [
      repeat(node.clock, SWEEP_INTERVAL_MS, sweep),
      node.mesh.records.on('job-control', ({ key }) => node.jobs.get(key.split('/')[0]!)?.record.upload && sweep())
    ]
    node.closed.addEventListener('abort', () => {
      for (const end of ends) end()
    })
  }

  /** Submits a job that may have an upload. See `NodeService.submit`. */
  async submit(spec: unknown, options: SubmitOptions): Promise<{ job: string; warnings: string[] }> {
    const { caller } = options
    if (caller === undefined || caller.role === 'admin') return await this.#submit(spec, options)
    if (!this.#turns.has(caller.name)) this.#turns.set(caller.name, pLimit(MAX_SUBMISSIONS_PER_PERSON))
    return await this.#turns.get(caller.name)!(() => this.#submit(spec, options))
  }

  async #submit(spec: unknown, { caller = localCaller(), upload, signal }: SubmitOptions): Promise<{ job: string; warnings: string[] }> {
    if (upload === undefined) return await submitJob(this.#node, spec, signal, { caller })
    const job = newJobId()
    const folder = uploadFolderOf(join(this.#node.folder, job))
    const pending = { owner: caller.name, bytes: 0 }
    this.#pending.set(job, pending)
    const receive = async (): Promise<number> => {
      await mkdir(folder, { recursive: true, mode: 0o700 })
      const freeBytes = (await freeBytesOf(folder)) ?? Number.POSITIVE_INFINITY
      const check = (entries: Entry[]) => {
        pending.bytes = this.#admit(entries, caller.name, freeBytes)
      }
      await extractArchive(upload, folder, { check, maxHeaderBytes: MAX_HEADER_BYTES })
      return pending.bytes
    }
    try {
      const submitted = await submitJob(this.#node, withReplaced(spec, `${UPLOAD_PREFIX}/`, `${folder}/`), signal, { caller, job, receive })
      // The client knows the files by their paths on its own machine.
      return withReplaced(submitted, folder, '')
    } catch (error) {
      if (!this.#node.jobs.has(job)) await rm(dirname(folder), { recursive: true, force: true })
      if (error instanceof GradmeshError) error.message = error.message.replaceAll(folder, '')
      throw error
    } finally {
      this.#pending.delete(job)
    }
  }

  /** Returns the size of an upload. @throws TooLargeError, OverloadedError or InvalidParametersError if it cannot be accepted */
  #admit(entries: Entry[], owner: string, freeBytes: number): number {
    const { maxBytes = DEFAULT_MAX_BYTES, allowsLinks } = this.#settings
    const link = allowsLinks ? undefined : entries.find(({ type }) => type === 'link')
    if (link !== undefined)
      throw new InvalidParametersError(`/${link.path.slice(0, 200)} is a symbolic link, which this node does not accept`)
    const count = countPaths(entries)
    if (count > MAX_ENTRIES)
      throw new TooLargeError(`the upload has more than ${MAX_ENTRIES} files and folders; pack the data, or put it into a data root`)
    const size = entries.reduce((sum, entry) => sum + entry.bytes, count * ENTRY_BYTES)
    const limit = `this node's limit of ${bytes(maxBytes)} for each person (mesh join --max-upload)`
    if (size > maxBytes) throw new TooLargeError(`the upload of ${bytes(size)} exceeds ${limit}`)
    const pending = [...this.#pending].filter(([job]) => !this.#node.jobs.has(job)).map(([, upload]) => upload)
    const held = total([...pending, ...this.#held()].filter(upload => upload.owner === owner))
    if (held + size > maxBytes)
      throw new OverloadedError(
        `the unfinished jobs of ${owner} have uploaded ${bytes(held)}, and ${bytes(size)} more would exceed ${limit}`
      )
    if (total(pending) + size > freeBytes - MIN_FREE_BYTES)
      throw new OverloadedError(`this node has no room for an upload of ${bytes(size)}, because its disk has only ${bytes(freeBytes)} free`)
    return size
  }

  #held(): { owner: string | undefined; bytes: number }[] {
    const { jobs, mesh } = this.#node
    const own = [...jobs.values()].filter(({ record, result }) => record.submitter === mesh.peer && result === undefined)
    return own.map(({ record }) => ({ owner: record.owner, bytes: record.upload?.bytes ?? 0 }))
  }

  async #sweep(): Promise<void> {
    const { folder, jobs, mesh } = this.#node
    const uploads = uploadsFolderOf(folder)
    // The folder does not exist before the first upload.
    for (const id of await readdir(uploads).catch(() => [])) {
      const job = jobs.get(id)
      // A node that was restarted without --python has the record of a job that it cannot read.
      const isNeeded = job === undefined ? mesh.records.get('job', id) !== undefined : job.result === undefined
      if (isNeeded || (job === undefined && this.#pending.has(id))) continue
      await job?.cleanup
      await rm(join(uploads, id), { recursive: true, force: true })
    }
  }
}

function total(uploads: { bytes: number }[]): number {
  return uploads.reduce((sum, upload) => sum + upload.bytes, 0)
}

/** Counts the entries and the folders above them, which need not be listed. It stops once there are too many. */
function countPaths(entries: Entry[]): number {
  const paths = new Set<string>()
  for (const { path } of entries) {
    for (let at = path; at !== '.' && !paths.has(at); at = dirname(at)) paths.add(at)
    if (paths.size > MAX_ENTRIES) break
  }
  return Math.max(paths.size, entries.length)
}
