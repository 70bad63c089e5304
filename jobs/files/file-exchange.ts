import { stat } from 'node:fs/promises'
import { setTimeout as sleep } from 'node:timers/promises'
import pLimit from 'p-limit'
import { MalformedError, NotFoundError, orTimeout } from '../../common/index.ts'
import type { JobFile } from '../../files/job-files.ts'
import { isObject, snapshotChain, snapshotOf } from '../../files/snapshots/names.ts'
import { commitObjects } from '../../files/snapshots/objects.ts'
import type { Priority } from '../../mesh/index.ts'
import { readHashNote } from '../../system/disk/index.ts'
import type { LocalJob } from '../agent/local-job.ts'
import { checkpointFiles, checkpointOf, MANIFEST_FILE } from '../checkpoint-names.ts'
import { type Block, FRESH_START, type JobResult, type Start } from '../records.ts'
import { copyAndHash } from '../store/content.ts'
import type { ContentStore } from '../store/content-store.ts'
import type { MirrorRequest } from '../worker.ts'
import { Fetcher, type FileOptions } from './fetcher.ts'
import { chunks, describe, describePiece, mayBeLinked } from './file-store.ts'
import { type FilesInit, Holdings } from './holdings.ts'
import { heldFiles, hiddenByEdits, listFiles } from './listing.ts'
import { Mirrors } from './mirrors.ts'
import { checkMissing, completeCheckpoints, isExchanged, offersOf } from './offers.ts'
import { LARGE_FILE_BYTES } from './old-versions.ts'
import { Replication } from './replication.ts'
import { mayCopyLater } from './submitter-copies.ts'

/** Returns one byte, which is 1 while the node hashes the snapshot whose id is the request. */
const HASHING_PROTOCOL = '/gradmesh/snapshot-hashing/1.0.0'
/** How often the files of old jobs are garbage collected. */
const SWEEP_INTERVAL_MS = 3_600_000
/** For this long after the node has started, a job waits for a missing node that holds a newer checkpoint than the available ones. */
const MISSING_HOLDER_TIMEOUT_MS = 60_000
/** How long a node waits for the offer of a snapshot that nobody is hashing, and how often it looks for it. */
const OFFER_TIMEOUT_MS = 25_000
const OFFER_POLL_MS = 10
/** The wait for a snapshot that may be lost with a dead node, so that only the offer of a copy can be on its way. */
const COPY_OFFER_TIMEOUT_MS = 1000
/** How long a listing waits for the files that a job's result names. Their nodes may be down. */
const RESULT_OFFER_TIMEOUT_MS = 10_000
const PARALLEL_HASHES = 4

/** Gives the rest of a node the files of jobs by their names, wherever in the mesh they are. */
export class Files {
  readonly store: ContentStore
  readonly #init: FilesInit
  readonly #holdings: Holdings
  readonly #fetcher: Fetcher
  readonly #mirrors: Mirrors
  readonly #replication: Replication
  /** The names of the files that are about to be offered. */
  readonly #hashing = new Set<string>()
  /** How often each job's files were discarded, which may happen while one is being hashed. */
  readonly #discards = new WeakMap<LocalJob, number>()
  readonly #awaitedResults = new WeakMap<JobResult, Promise<void>>()
  readonly #unawaited = new WeakMap<LocalJob, AbortController>()
  readonly #started = performance.now()

  constructor(init: FilesInit) {
    this.#init = init
    this.store = init.store
    this.#holdings = new Holdings(init)
    this.#fetcher = new Fetcher(init, this.#holdings)
    this.#mirrors = new Mirrors(init)
    this.#replication = new Replication(init, this.#holdings, this.#fetcher, this.#mirrors)
  }

  /** Starts to serve, replicate and garbage collect files. Returns functions that end that. */
  start(): (() => void)[] {
    const { mesh, logger } = this.#init
    const sweep = () => void this.sweep().catch(error => logger.warn(`cannot remove the folders of old jobs: ${error.message}`))
    sweep()
    const timer = setInterval(sweep, SWEEP_INTERVAL_MS).unref()
    const isHashing = (id: string) => [...this.#hashing].some(name => snapshotOf(name) === id)
    return [
      () => clearInterval(timer),
      mesh.handle(HASHING_PROTOCOL, id => Uint8Array.of(Number(isHashing(Buffer.from(id).toString())))),
      mesh.records.on('job-files', record => this.#replication.onOffer(record)),
      // The job's other listeners note its result first.
      mesh.records.on('job-control', ({ key }) => queueMicrotask(() => this.#replication.onControl(key))),
      this.store.onChanged(path => void this.#verify(path).catch(error => logger.warn(`cannot check ${path}: ${error.message}`)))
    ]
  }

  async #verify(path: string): Promise<void> {
    const job = [...this.#init.jobs.values()].find(({ folder }) => path.startsWith(`${folder}/`))
    if (job !== undefined) await this.#holdings.verify(job, path.slice(job.folder.length + 1))
  }

  /**
   * Announces files in the job's folder. For a result it also waits until another node has a copy, because the user may stop
   * this node as soon as the job is done.
   *
   * @param options.isLast - whether the job ends with these files. On its user's machine, they are then safe without a copy.
   * @param options.givesWay - whether copying a snapshot's objects has a low priority, until {@link hurry} is called
   */
  async offer(job: LocalJob, names: string[], { waits = true, isLast = false, givesWay = false } = {}): Promise<void> {
    const discards = this.#discards.get(job)
    if (givesWay && !this.#unawaited.has(job)) this.#unawaited.set(job, new AbortController())
    const awaited = givesWay ? this.#unawaited.get(job)!.signal : undefined
    const copy = (source: string, target: string) => copyAndHash(source, target, awaited)
    const blocks = await pLimit(PARALLEL_HASHES).map(names, name => {
      this.#hashing.add(name)
      const hash = async (own: string) => (await describePiece(job.folder, own)) ?? describe(job.folder, own)
      const hashAll = async () => [...(await commitObjects(job.folder, name, hash, copy)), await hash(name)]
      return hashAll().finally(() => this.#hashing.delete(name))
    })
    for (const block of blocks.flat()) {
      if (this.#discards.get(job) !== discards) return
      await this.#holdings.add(job, block)
    }
    this.#holdings.announce(job)
    this.#holdings.removeOld(job)
    if (isLast && mayCopyLater(job, this.#init.mesh.peer)) return
    if (waits && names.some(name => job.kind.resultFiles.test(name))) await this.#replication.copied(job, names, undefined, givesWay)
  }

  /** Says that a worker now waits for its offers. On a busy machine, a low priority would keep it waiting for long. */
  hurry(job: LocalJob): void {
    this.#unawaited.get(job)?.abort()
    this.#unawaited.delete(job)
  }

  /** @see Mirrors.begin */
  async beginMirror(job: LocalJob, request: MirrorRequest): Promise<string | null> {
    await this.#holdings.discovered(job)
    const isWanted = request.holder !== this.#init.mesh.peer && this.#replication.replicates(job, request.holder)
    return isWanted ? await this.#mirrors.begin(job, request) : null
  }

  /** @see Mirrors.end */
  async endMirror(job: LocalJob, checkpoint: string): Promise<void> {
    await this.#mirrors.end(job, checkpoint)
    this.#replication.update(job)
  }

  /** @see Replication.copied */
  copied(job: LocalJob, names: readonly string[], nodes?: readonly string[]): Promise<boolean> {
    return this.#replication.copied(job, names, nodes)
  }

  /** Announces the local files of a newly known job, and continues its interrupted copies. */
  async discover(job: LocalJob): Promise<void> {
    await Promise.all([this.#holdings.discover(job), this.#mirrors.removeEarlier(job)])
    await this.#replication.resume(job)
  }

  /** @see Holdings.discovered */
  discovered(job: LocalJob): Promise<void> {
    return this.#holdings.discovered(job)
  }

  /** @see Holdings.discard */
  discard(job: LocalJob, isDiscarded: (name: string) => boolean): Promise<void> {
    this.#discards.set(job, (this.#discards.get(job) ?? 0) + 1)
    this.#fetcher.cancel(job)
    return this.#holdings.discard(job, isDiscarded)
  }

  /** Offers this node's files on the job's new branch, and copies those that the branch has on other nodes. */
  followLineage(job: LocalJob): void {
    this.#holdings.announce(job)
    this.#replication.update(job)
  }

  /** Makes content that the store has into files of the job, and offers them. */
  async take(job: LocalJob, blocks: readonly Block[]): Promise<void> {
    for (const block of blocks) await this.#fetcher.fetch(job, block)
    this.#holdings.announce(job)
  }

  /** @see Holdings.adopt */
  adopt(job: string, names: string[]): Promise<Block[]> {
    return this.#holdings.adopt(job, names)
  }

  /** @see Holdings.abandon */
  abandon(job: string): Promise<void> {
    return this.#holdings.abandon(job)
  }

  /** @see Holdings.removeSecrets */
  removeSecrets(job: LocalJob): Promise<void> {
    return this.#holdings.removeSecrets(job)
  }

  /** @see Holdings.forget */
  forget(job: LocalJob): Promise<void> {
    this.#fetcher.cancel(job)
    return this.#holdings.forget(job)
  }

  /** @see Holdings.sweep */
  sweep(): Promise<void> {
    return this.#holdings.sweep()
  }

  /** Resolves when live nodes offer the files that a job's result lists, whose news may come after its own. Each job is awaited only once. */
  resultOffered(job: LocalJob): Promise<void> {
    const { result } = job
    if (result?.files === undefined) return Promise.resolve()
    if (!this.#awaitedResults.has(result)) this.#awaitedResults.set(result, this.#offered(job, result.files))
    return this.#awaitedResults.get(result)!
  }

  async #offered(job: LocalJob, names: readonly string[]): Promise<void> {
    await this.#holdings.discovered(job)
    const { promise, resolve } = Promise.withResolvers<void>()
    const check = (): void => {
      const held = this.held(job)
      if (names.every(name => held.has(name))) resolve()
    }
    const unsubscribe = this.#init.mesh.records.on('job-files', ({ key }) => key.startsWith(`${job.record.job}/`) && check())
    check()
    await orTimeout(promise, RESULT_OFFER_TIMEOUT_MS, () => {}).finally(unsubscribe)
  }

  /** @see listFiles */
  list(job: LocalJob): Block[] {
    return listFiles(this.#init.mesh, job)
  }

  /** Gives up the files of an ended job that have been edited through a link, so that a client learns of all before it reads any. */
  async verifyResults(job: LocalJob): Promise<void> {
    for (const name of job.result === undefined ? [] : [...job.files.keys()]) await this.#holdings.verify(job, name)
  }

  /** @see hiddenByEdits */
  hiddenByEdits(job: LocalJob): JobFile[] {
    return hiddenByEdits(this.#init.mesh, job)
  }

  /** @see heldFiles */
  held(job: LocalJob): Map<string, Block> {
    return heldFiles(this.#init.mesh, job)
  }

  /** Fetches the job's input files to this node. */
  async fetchInputs(job: LocalJob): Promise<void> {
    for (const block of job.outline.inputs ?? []) {
      if (!isExchanged(job.kind, block.name)) throw new MalformedError(`the job record has an invalid input file name: ${block.name}`)
      const isNew = !job.files.has(block.name)
      await this.#fetcher.fetch(job, block)
      // The nodes that still lack a large file then have another holder.
      if (isNew && block.bytes >= LARGE_FILE_BYTES) this.#holdings.announce(job)
    }
  }

  /** Yields the content of a file, which is first fetched from another node if necessary. @throws NotFoundError */
  async *read(job: LocalJob, name: string, signal?: AbortSignal, offset = 0): AsyncGenerator<Uint8Array> {
    const release = this.#holdings.old.hold(job, name)
    try {
      yield* chunks(await this.locate(job, name, signal), offset)
    } finally {
      release()
    }
  }

  /** Returns the path of a file for a client. If the file becomes old, it stays for the time that a read takes. @throws NotFoundError */
  async locate(job: LocalJob, name: string, signal?: AbortSignal): Promise<string> {
    const release = this.#holdings.old.hold(job, name)
    try {
      // A client that follows a running job must not slow it down.
      const options: FileOptions = { signal, priority: job.result === undefined ? 'background' : 'awaited' }
      // Clients read a checkpoint's manifest last. After a long transfer, its holder may have deleted it.
      const manifest = job.files.has(name) ? undefined : this.held(job).get(`checkpoints/${checkpointOf(name)}/${MANIFEST_FILE}`)
      if (manifest !== undefined) await this.#find(job, manifest.name, options)
      return await this.#find(job, name, options)
    } finally {
      release()
    }
  }

  /** Whether this node would notice an edit of a local file under all of its names, also after a restart. */
  async noticesEdits(path: string): Promise<boolean> {
    if (![path, ...this.store.linksOf(path)].every(mayBeLinked)) return false
    return (await readHashNote(path, await stat(path)))?.isSameFile === true
  }

  /** Returns the local path of a file, and fetches the file if necessary. @throws NotFoundError */
  async #find(job: LocalJob, name: string, options?: FileOptions): Promise<string> {
    const isManifest = name === `checkpoints/${checkpointOf(name)}/${MANIFEST_FILE}`
    const offered = () =>
      (isManifest ? this.held(job).get(name) : undefined) ?? job.files.get(name) ?? this.list(job).find(f => f.name === name)
    for (let block = offered(); block !== undefined;) {
      try {
        return await this.#fetcher.fetch(job, block, options)
      } catch (error) {
        // The holder may have rewritten the file, as happens to the last checkpoint when a job is stopped.
        const now = offered()
        if (!(error instanceof NotFoundError) || now === undefined || now.cid === block.cid) throw error
        block = now
      }
    }
    throw new NotFoundError(`no live node holds ${name} of job ${job.record.job}`)
  }

  /**
   * Returns the local paths of a checkpoint that this job wrote, and fetches it if necessary. The state of a split model is the file of
   * `part`. Without a `part`, the files of all parts are fetched into the folder of the manifest.
   */
  async checkpointPaths(job: LocalJob, checkpoint: string, part?: number): Promise<{ state: string; manifest: string }> {
    const names = checkpointFiles(checkpoint, [...job.files.keys(), ...this.list(job).map(file => file.name)])
    const manifest = names.pop()!
    const wanted = part === undefined ? names : names.slice(part, part + 1)
    if (wanted.length === 0) throw new NotFoundError(`no live node holds checkpoint ${checkpoint} of job ${job.record.job}`)
    const release = this.#holdings.old.hold(job, `checkpoints/${checkpoint}/`)
    try {
      const paths = await Promise.all([manifest, ...wanted].map(name => this.#find(job, name)))
      return { manifest: paths[0]!, state: paths[1]! }
    } finally {
      release()
    }
  }

  /**
   * Returns the local paths of a snapshot's chain, and fetches them if necessary.
   *
   * @param id - a snapshot that another node has just offered; a later one may take its place. @default the newest that a live node holds
   * @param options.mayBeLost - whether the job may have gone on without the trainer that has taken the snapshot
   * @throws NotFoundError
   */
  async snapshotPaths(
    job: LocalJob,
    id = '',
    priority: Priority = job.result === undefined ? 'background' : 'awaited',
    { onlyArchives = false, mayBeLost = false } = {}
  ): Promise<string[]> {
    await this.#holdings.discovered(job)
    const { mesh } = this.#init
    const isDead = ({ holder }: { holder: string }) => holder !== mesh.peer && !mesh.alive().includes(holder)
    let since: number | undefined
    let askedAt = performance.now()
    for (;;) {
      try {
        return await this.#newestChain(job, id, priority, onlyArchives)
      } catch (error) {
        // The offer may still be on its way, or a newer snapshot may have replaced this one.
        if (!(error instanceof NotFoundError) || this.#init.closed.aborted) throw error
        const now = performance.now()
        const timeout = mayBeLost && offersOf(mesh, job).some(isDead) ? COPY_OFFER_TIMEOUT_MS : OFFER_TIMEOUT_MS
        if (now - askedAt > timeout / 2) {
          askedAt = now
          if (await this.#isHashedAnywhere(id)) since = undefined
        }
        since ??= now
        if (now - since > timeout) throw error
        await sleep(OFFER_POLL_MS)
      }
    }
  }

  /** @throws NotFoundError unless a live node holds the snapshot `id` or a later one */
  async #newestChain(job: LocalJob, id: string, priority: Priority, onlyArchives: boolean): Promise<string[]> {
    const held = this.held(job)
    const chain = snapshotChain(held.keys()).filter(name => !(onlyArchives && isObject(name)))
    if ((snapshotOf(chain.at(-1) ?? '') ?? '') < id) throw new NotFoundError(`no live node holds the latest files of job ${job.record.job}`)
    const isNew = chain.some(name => !job.files.has(name))
    const releases = chain.map(name => this.#holdings.old.hold(job, name))
    try {
      const paths = await Promise.all(chain.map(name => this.#replication.fetch(job, held.get(name)!, priority)))
      if (isNew) this.#holdings.announce(job)
      return paths
    } finally {
      for (const release of releases) release()
      this.#holdings.removeOld(job)
    }
  }

  async #isHashedAnywhere(snapshot: string): Promise<boolean> {
    const { mesh } = this.#init
    const ask = (peer: string) => mesh.request(peer, HASHING_PROTOCOL, Buffer.from(snapshot), { deadline: OFFER_TIMEOUT_MS / 5 })
    const answers = await Promise.allSettled(mesh.alive().map(ask))
    return answers.some(answer => answer.status === 'fulfilled' && answer.value[0] === 1)
  }

  /**
   * Returns the point from which the job resumes if no trainer holds its state: its newest checkpoint, or else its original start. Every
   * generation change waits for this, so only manifests are fetched. Trainers that need the tensors request them later.
   *
   * @throws UnreachableError while the job waits for a missing node that holds a newer checkpoint
   */
  async beginning(job: LocalJob): Promise<Start> {
    const { kind, outline } = job
    if (kind.checkpoints === undefined) return FRESH_START
    await this.#holdings.discovered(job)
    const checkpoints = completeCheckpoints(this.held(job).keys())
    const { mesh } = this.#init
    if (checkpoints.length === 0 || performance.now() - this.#started < MISSING_HOLDER_TIMEOUT_MS) checkMissing(mesh, job, checkpoints[0])
    for (const checkpoint of checkpoints) {
      try {
        return { ...(await kind.checkpoints.readStart(await this.#find(job, `checkpoints/${checkpoint}/manifest.json`))), checkpoint }
      } catch (error) {
        this.#init.logger.warn(`checkpoint ${checkpoint} of job ${job.record.job} cannot be used: ${(error as Error).message}`)
      }
    }
    return outline.initialManifest ? await kind.checkpoints.readStart(await this.#fetcher.fetch(job, outline.initialManifest)) : FRESH_START
  }
}
