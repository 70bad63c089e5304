import { createReadStream, existsSync } from 'node:fs'
import { mkdir } from 'node:fs/promises'
import { join } from 'node:path'
import { buffer } from 'node:stream/consumers'
import { sharedFetch } from '../../actors/index.ts'
import { invariant, MalformedError, NotFoundError } from '../../common/index.ts'
import type { FileEntry, StorageOptions } from '../../datasets/index.ts'
import {
  BLOCK_BYTES,
  BlockCache,
  cacheKey,
  cacheSizeOf,
  LocalStorage,
  type SharedDataProvider,
  type SharedJob,
  servedFileAt,
  serveTrainers,
  sharedKey
} from '../../datasets/storage/shared/index.ts'
import {
  type AgentContext,
  type AnyJobRecord,
  type ContentStore,
  type LocalJob,
  nodesSupporting,
  type Submission,
  uploadFolderOf,
  uploadsFolderOf
} from '../../jobs/index.ts'
import { decodeOrUndefined } from '../../jobs/records.ts'
import { writeAtomically } from '../../system/disk/index.ts'
import { BLOCK_PROTOCOL, BlockFetcher, type BlockRequest, dataOf, HAVE_PROTOCOL, requestSchema, signBlock } from './block-fetcher.ts'

/** The manifest that a submission on this node wrote. No peer can create it, so it proves that this node's user asked to share. */
const OWN_MANIFEST = 'shared-data.jsonl'
const FETCHED_MANIFEST = 'shared-data-copy.jsonl'
/** The value of `line` that requests the manifest itself. No file's line starts there. */
const MANIFEST_LINE = 0
const MAX_REMEMBERED_FILES = 1024

type Node = Pick<AgentContext, 'mesh' | 'logger' | 'jobs' | 'closed' | 'folder'> & { store: Pick<ContentStore, 'reads'> }

/**
 * Provides the data of jobs that were submitted with `shareData`.
 *
 * The submitter writes a manifest of the dataset's files while it checks the job. A trainer on another node asks that node for the manifest
 * and for blocks. The node gets them from peers that have them or else from the submitter, verifies the submitter's signature on each, and
 * caches them for its trainers and its peers. Every request names a job and a line of its manifest, and is refused once the job has ended.
 */
export class SharedData implements SharedDataProvider {
  readonly #options: StorageOptions & { cache: string }
  readonly #cache: BlockCache
  /** The blocks and manifests that are being fetched, by key and by job. */
  readonly #blocks = new Map<string, Promise<Uint8Array>>()
  readonly #manifests = new Map<string, Promise<void>>()
  /** The files that were requested recently, by job and line. */
  readonly #files = new Map<string, FileEntry>()
  #started: { node: Node; fetcher: BlockFetcher; local: LocalStorage } | undefined
  #server: ReturnType<typeof serveTrainers> | undefined

  /** @throws InvalidParametersError if the size of the cache is invalid */
  constructor(options: StorageOptions & { cache: string }) {
    this.#options = options
    this.#cache = new BlockCache(options.cache, cacheSizeOf(options))
  }

  /** Registers the protocols. They are served until the node closes. */
  start(node: Node): void {
    const { mesh, logger, closed, store } = node
    const { dataRoots } = this.#options
    const local = new LocalStorage(dataRoots && [...dataRoots, uploadsFolderOf(node.folder)], false)
    this.#started = { node, fetcher: new BlockFetcher(mesh, store.reads, logger, closed), local }
    const handlers = [
      store.reads.serve(BLOCK_PROTOCOL, requestSchema, request => this.#serve(request)),
      mesh.handle(HAVE_PROTOCOL, async request => Uint8Array.of(Number(await this.#has(parseRequest(request)))))
    ]
    closed.addEventListener('abort', () => {
      for (const remove of handlers) remove()
      this.#server?.close()
      void local.close()
    })
  }

  /** Returns the options with which a submission opens its dataset. */
  forSubmission(
    spec: { shareData?: boolean },
    { folder, confined, hasUpload }: Pick<Submission, 'folder' | 'confined' | 'hasUpload'>
  ): StorageOptions {
    const options = this.#optionsOfJob(confined, hasUpload ? uploadFolderOf(folder) : undefined)
    return spec.shareData ? { ...options, manifest: join(folder, OWN_MANIFEST) } : options
  }

  /** Returns the options with which a job's trainers on this node open its dataset. */
  forTrainer({
    job,
    spec,
    confined,
    upload
  }: Pick<AnyJobRecord, 'job' | 'confined' | 'upload'> & { spec: { shareData?: boolean } }): StorageOptions {
    // The folder in the record is not believed, because another node may have written it.
    const options = this.#optionsOfJob(confined, upload && uploadFolderOf(join(this.#running.node.folder, job)))
    if (!spec.shareData) return options
    this.#server ??= serveTrainers(this, join(this.#options.cache, 'socket'), this.#running.node.logger)
    return { ...options, shared: { socket: this.#server.socket, job } }
  }

  /** Returns the node's options with the data roots of one job. */
  #optionsOfJob(confined: boolean | undefined, upload: string | undefined): StorageOptions {
    const roots = this.#options.dataRoots ?? (confined ? [] : undefined)
    return roots === undefined ? this.#options : { ...this.#options, dataRoots: upload === undefined ? roots : [...roots, upload] }
  }

  async job(id: string): Promise<SharedJob> {
    const job = this.#liveJob(id)
    const manifest = this.#manifestOf(job)
    const local = this.#isOwn(job)
    if (!local && !existsSync(manifest)) await sharedFetch(this.#manifests, id, () => this.#fetchManifest(job, manifest))
    return { manifest, submitter: job.record.submitter, local }
  }

  async block(id: string, line: number, block: number): Promise<Uint8Array> {
    const request = { job: id, line, block }
    const { job, key, file } = await this.#resolve(request)
    const { node, fetcher } = this.#running
    const allPeers = (): string[] => nodesSupporting(node.mesh, job.record.requires)
    const signed = await sharedFetch(this.#blocks, key, async () => {
      const cached = await this.#cache.get(key)
      if (cached !== undefined) return cached
      const fetched = await fetcher.fetch({
        request,
        key,
        size: Math.min(BLOCK_BYTES, (file?.size ?? Number.POSITIVE_INFINITY) - block * BLOCK_BYTES),
        displayName: file?.displayName ?? `the data of job ${id}`,
        submitter: job.record.submitter,
        likelyPeers: () => [...new Set(job.group?.members.map(member => member.node) ?? allPeers())],
        allPeers,
        checkNeeded: () => this.#liveJob(id)
      })
      await this.#cache.put(key, fetched)
      return fetched
    })
    return dataOf(signed)
  }

  get #running(): { node: Node; fetcher: BlockFetcher; local: LocalStorage } {
    invariant(this.#started !== undefined, 'shared data is started before a job runs')
    return this.#started
  }

  async #serve(request: BlockRequest): Promise<Uint8Array> {
    const { job, key, file } = await this.#resolve(request)
    const { node, fetcher, local } = this.#running
    if (this.#isOwn(job)) {
      const offset = request.block * BLOCK_BYTES
      if (offset > (file?.size ?? offset) || !existsSync(this.#manifestOf(job)))
        throw new NotFoundError(`this node shares no block ${request.block} for job ${request.job}`)
      const data = await (file === undefined
        ? buffer(createReadStream(this.#manifestOf(job), { start: offset, end: offset + BLOCK_BYTES - 1 }))
        : local.read(file, offset, Math.min(BLOCK_BYTES, file.size - offset)))
      return signBlock(node.mesh, key, data)
    }
    const signed = await ((fetcher.fromSubmitter.has(key) ? this.#blocks.get(key) : undefined) ?? this.#cache.get(key))
    if (signed === undefined) throw new NotFoundError(`this node does not have that block of job ${request.job}`)
    return signed
  }

  async #has(request: BlockRequest): Promise<boolean> {
    const { key } = await this.#resolve(request)
    return this.#running.fetcher.fromSubmitter.has(key) || this.#cache.has(key)
  }

  /** Finds the file that a request names. `file` is undefined for the manifest. @throws NotFoundError if the job does not share it */
  async #resolve({ job: id, line, block }: BlockRequest): Promise<{ job: LocalJob; key: string; file?: FileEntry }> {
    const job = this.#liveJob(id)
    if (line === MANIFEST_LINE) return { job, key: `${cacheKey('manifest', job.record.submitter, id)}-${block}` }
    let file = this.#files.get(`${id} ${line}`)
    if (file === undefined) {
      if (!existsSync(this.#manifestOf(job))) throw new NotFoundError(`this node has no data of job ${id}`)
      file = await servedFileAt(this.#manifestOf(job), line)
      if (this.#files.size >= MAX_REMEMBERED_FILES) this.#files.clear()
      this.#files.set(`${id} ${line}`, file)
    }
    return { job, key: `${sharedKey(job.record.submitter, file)}-${block}`, file }
  }

  #liveJob(id: string): LocalJob {
    const job = this.#running.node.jobs.get(id)
    if (job !== undefined && job.result === undefined && (job.record.spec as { shareData?: boolean }).shareData) return job
    throw new NotFoundError(`job ${id} has ended or shares no data`)
  }

  #isOwn(job: LocalJob): boolean {
    return job.record.submitter === this.#running.node.mesh.peer
  }

  #manifestOf(job: LocalJob): string {
    return join(job.folder, this.#isOwn(job) ? OWN_MANIFEST : FETCHED_MANIFEST)
  }

  async #fetchManifest(job: LocalJob, path: string): Promise<void> {
    const fetch = (block: number): Promise<Uint8Array> => this.block(job.record.job, MANIFEST_LINE, block)
    // The first block that is not full is the last one. It may be empty.
    async function* blocks(): AsyncGenerator<Uint8Array> {
      for (let block = 0, size = BLOCK_BYTES; size === BLOCK_BYTES; block++) {
        const data = await fetch(block)
        size = data.length
        yield data
      }
    }
    await mkdir(job.folder, { recursive: true })
    await writeAtomically(path, blocks(), { mode: 0o600 })
  }
}

function parseRequest(bytes: Uint8Array): BlockRequest {
  const request = requestSchema.safeParse(decodeOrUndefined(bytes))
  if (!request.success) throw new MalformedError('a request for shared data needs job, line and block')
  return request.data
}
