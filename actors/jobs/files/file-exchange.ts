import type { Dirent } from 'node:fs'
import { readdir, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import { encode } from 'cborg'
import pLimit from 'p-limit'
import { z } from 'zod'
import { MalformedError, NotFoundError, orAborted, pause, rendezvousOrder, systemClock } from '../../../common/index.ts'
import { download, fromAnyHolder } from '../../runtime/index.ts'
import type { AgentContext, LocalJob } from '../agent/local-job.ts'
import { lastRecordTtl, RETENTION_FEATURE } from '../agent/record-expiry.ts'
import { checkpointFiles, checkpointOf, isSplitCheckpoint } from '../checkpoint-names.ts'
import { nodesSupporting, supports } from '../compatibility.ts'
import { type Block, decodeOrUndefined, FRESH_START, RECORD_TTL_MS, type Start } from '../records.ts'
import { snapshotChain, snapshotOf } from '../snapshot-names.ts'
import { isOld, markEnded, OldCheckpoints, oldestKept, removeForgotten } from './cleanup.ts'
import { chunks, describe, pathOf, store } from './file-store.ts'
import { checkMissing, completeCheckpoints, isExchanged, offersOf, readOffer } from './offers.ts'

const FILE_PROTOCOL = '/gradmesh/file/1.0.0'
/** How often the files of old jobs are garbage collected. */
const SWEEP_INTERVAL_MS = 3_600_000
/** The number of nodes that keep a copy of each file. */
const COPIES = 3
/** How long to wait until another node has a copy. */
const REPLICA_TIMEOUT_MS = 25_000
/** For this long after the node has started, a job waits for a missing node that holds a newer checkpoint than the available ones. */
const MISSING_HOLDER_TIMEOUT_MS = 60_000
/** How often a fetch tries all holders of a file, and the initial delay between two attempts. */
const FETCH_ATTEMPTS = 4
const RETRY_DELAY_MS = 100
/** How often a node looks whether it has heard of a snapshot or of its copy. A script waits for both. */
const OFFER_POLL_MS = 10

const requestSchema = z.object({ job: z.string().max(256), cid: z.string().max(128) })

type FilesInit = Pick<AgentContext, 'mesh' | 'logger' | 'folder' | 'jobs' | 'closed'>

/** A node that holds a later snapshot no longer offers an earlier one. */
function replaces(offered: string, name: string): boolean {
  return snapshotOf(offered) !== undefined && snapshotOf(name) !== undefined && offered > name
}

/** Distributes the files of jobs. It announces local files by content id, fetches files from their holders, and keeps replicas. */
export class Files {
  readonly #init: FilesInit
  readonly #fetching = new Map<string, { cid: string; transfer: Promise<string>; signal: AbortSignal | undefined }>()
  /** The input files of jobs that are about to be submitted on this node, by job id. */
  readonly #adopted = new Map<string, Block[]>()
  readonly #discovering = new WeakMap<LocalJob, Promise<void>>()
  readonly #old = new OldCheckpoints(systemClock)
  /** A node that starts finds up to a thousand ended jobs, and cannot open all of their files at once. */
  readonly #scans = pLimit(32)
  readonly #reportedFolders = new Set<string>()
  readonly #started = performance.now()

  constructor(init: FilesInit) {
    this.#init = init
  }

  /** Starts to serve, replicate and garbage collect files. Returns functions that end that. */
  start(): (() => void)[] {
    const { mesh, logger } = this.#init
    const sweep = () => void this.sweep().catch(error => logger.warn(`cannot remove the folders of old jobs: ${error.message}`))
    sweep()
    const timer = setInterval(sweep, SWEEP_INTERVAL_MS).unref()
    return [
      () => clearInterval(timer),
      mesh.handleStream(FILE_PROTOCOL, request => this.#serve(request)),
      mesh.records.on('job-files', record => {
        this.#copy(record.key, record.payload, record.author).catch(error =>
          logger.warn(`the files that node ${record.author} offers were not copied: ${error.message}`)
        )
      })
    ]
  }

  /** Deletes all but the newest checkpoint of each ended job, and the folders of jobs that have long been forgotten. */
  async sweep(): Promise<void> {
    const { folder, jobs, mesh, logger } = this.#init
    for (const ended of await markEnded(folder, id => jobs.get(id))) {
      this.#updateOldestKept(ended)
      // Old checkpoints are withdrawn from the offer first, so that no node relies on files that the next sweep deletes.
      const hasOld = [...ended.files.keys()].some(name => isOld(ended, name))
      // A job may be kept for longer than an offer lasts.
      const { expiry = 0 } = mesh.records.get('job-files', `${ended.record.job}/${mesh.peer}`) ?? {}
      if (hasOld || (ended.files.size > 0 && expiry < Date.now() + RECORD_TTL_MS / 2)) this.#announce(ended)
      this.#removeOld(ended)
    }
    const { removed, kept } = await removeForgotten(folder, id => jobs.has(id))
    for (const path of removed) logger.info(`deleted ${path}: it holds no results, and the mesh has forgotten its job`)
    for (const path of kept.filter(path => !this.#reportedFolders.has(path))) {
      logger.warn(`${path} holds results of a job that this node does not know; copy what you need, and delete the folder`)
      this.#reportedFolders.add(path)
    }
  }

  /**
   * Announces files in the job's folder. For a result it also waits until another node has a copy, because the user may stop
   * this node as soon as the job is done.
   */
  async offer(job: LocalJob, names: string[], { waits = true } = {}): Promise<void> {
    for (const name of names) job.files.set(name, await describe(job.folder, name))
    this.#announce(job)
    this.#removeOld(job)
    if (waits && names.some(name => job.kind.resultFiles.test(name))) await this.copied(job, names)
  }

  /** Deletes the folder of an ended job and withdraws its offer. */
  async forget(job: LocalJob): Promise<void> {
    await this.#discovering.get(job)
    const offered = job.files.size > 0
    job.files.clear()
    // The folder is deleted first, because the announcement cannot be stored on a full disk.
    await rm(job.folder, { recursive: true, force: true })
    if (offered) this.#announce(job)
  }

  /** Deletes the secret inputs of a job that has ended. */
  async removeSecrets(job: LocalJob): Promise<void> {
    await this.#discovering.get(job)
    for (const name of job.kind.secretFiles ?? []) {
      await rm(pathOf(job.folder, name), { force: true })
      if (job.files.delete(name)) this.#announce(job)
    }
  }

  /** Indexes and announces the local files of a newly known job: its submitted inputs, and the files from before this node restarted. */
  async discover(job: LocalJob): Promise<void> {
    for (const block of this.#adopted.get(job.record.job) ?? []) job.files.set(block.name, block)
    this.#adopted.delete(job.record.job)
    const scan = this.#scans(() => this.#scan(job))
    this.#discovering.set(job, scan)
    await scan
    if (job.files.size > 0) this.#announce(job)
  }

  async #scan(job: LocalJob): Promise<void> {
    const names = await entriesBelow(job.folder)
    // Partial files are left by processes that were killed while writing. Nothing writes to this folder yet, so they are safe to delete.
    const partial = names.filter(entry => entry.isFile() && entry.name.endsWith('.part'))
    await Promise.all(partial.map(entry => rm(join(entry.parentPath, entry.name), { force: true })))
    for (const entry of names) {
      const name = join(entry.parentPath, entry.name).slice(job.folder.length + 1)
      if (!entry.isFile() || !isExchanged(job.kind, name) || job.files.has(name)) continue
      try {
        job.files.set(name, await describe(job.folder, name))
      } catch {
        // A file that has disappeared or cannot be read is not offered.
      }
    }
  }

  /** Deletes the folder of a job whose submission failed or was cancelled. */
  async abandon(job: string): Promise<void> {
    this.#adopted.delete(job)
    await rm(join(this.#init.folder, job), { recursive: true, force: true })
  }

  /** Hashes the input files of a job that is about to be submitted, and remembers them for {@link Files.discover}. */
  async adopt(job: string, names: string[]): Promise<Block[]> {
    const blocks = await Promise.all(names.map(name => describe(join(this.#init.folder, job), name)))
    this.#adopted.set(job, [...(this.#adopted.get(job) ?? []), ...blocks])
    return blocks
  }

  /** Fetches the job's input files to this node. */
  async fetchInputs(job: LocalJob): Promise<void> {
    for (const block of job.outline.inputs ?? []) {
      if (!isExchanged(job.kind, block.name)) throw new MalformedError(`the job record has an invalid input file name: ${block.name}`)
      await this.#fetch(job, block)
    }
  }

  /**
   * Lists the files of a job on all nodes. The last offer of a node that is down is included, because others may have copies. The checkpoint
   * of a split model is listed only once it is complete.
   */
  list(job: LocalJob): Block[] {
    const files = this.held(job)
    const { mesh } = this.#init
    const alive = new Set(mesh.alive())
    const available = snapshotChain(files.keys())
    for (const { holder, blocks } of offersOf(mesh, job)) {
      if (alive.has(holder) || holder === mesh.peer) continue
      const known = { files, result: job.result, oldestKept: job.oldestKept, snapshotChain: available }
      for (const block of blocks) if (!files.has(block.name) && !isOld(known, block.name)) files.set(block.name, block)
    }
    const complete = completeCheckpoints(files.keys())
    const isUsable = (checkpoint = '') => !isSplitCheckpoint(checkpoint) || complete.includes(checkpoint)
    const snapshots = [...available, ...snapshotChain(files.keys())]
    const isCurrent = (name: string) => snapshotOf(name) === undefined || snapshots.includes(name)
    return [...files.values()]
      .filter(({ name }) => isUsable(checkpointOf(name)) && isCurrent(name))
      .sort((a, b) => (a.name < b.name ? -1 : 1))
  }

  /** Returns the files that this node or another live node holds, by name. */
  held(job: LocalJob): Map<string, Block> {
    const { mesh } = this.#init
    const others = new Set(mesh.alive().filter(peer => peer !== mesh.peer))
    const files = new Map<string, Block>()
    for (const { holder, blocks } of offersOf(mesh, job)) if (others.has(holder)) for (const block of blocks) files.set(block.name, block)
    for (const block of job.files.values()) files.set(block.name, block)
    return files
  }

  /** Yields the content of a file, which is first fetched from another node if necessary. @throws NotFoundError */
  async *read(job: LocalJob, name: string, signal?: AbortSignal, offset = 0): AsyncGenerator<Uint8Array> {
    const release = this.#old.hold(job, name)
    try {
      yield* chunks(await this.#find(job, name, signal), offset)
    } finally {
      release()
    }
  }

  /** Returns the local path of a file, and fetches the file if necessary. @throws NotFoundError */
  async #find(job: LocalJob, name: string, signal?: AbortSignal): Promise<string> {
    const offered = () => job.files.get(name) ?? this.list(job).find(f => f.name === name)
    for (let block = offered(); block !== undefined; ) {
      try {
        return await this.#fetch(job, block, signal)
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
    const release = this.#old.hold(job, `checkpoints/${checkpoint}/`)
    try {
      const [state] = await Promise.all(wanted.map(name => this.#find(job, name)))
      return { state: state!, manifest: await this.#find(job, manifest) }
    } finally {
      release()
    }
  }

  /**
   * Returns the local paths of a snapshot's chain, and fetches them if necessary.
   *
   * @param id - a snapshot that another node has just offered; a later one may take its place. @default the newest that a live node holds
   * @throws NotFoundError
   */
  async snapshotPaths(job: LocalJob, id = ''): Promise<string[]> {
    await this.#discovering.get(job)
    const end = performance.now() + REPLICA_TIMEOUT_MS
    for (;;) {
      const held = this.held(job)
      const chain = snapshotChain(held.keys())
      const isRecent = (snapshotOf(chain.at(-1) ?? '') ?? '') >= id
      const hasTime = performance.now() < end && !this.#init.closed.aborted
      try {
        if (!isRecent) throw new NotFoundError(`no live node holds the latest files of job ${job.record.job}`)
        const isNew = chain.some(name => !job.files.has(name))
        const paths = await Promise.all(chain.map(name => this.#fetch(job, held.get(name)!)))
        if (isNew) this.#announce(job)
        return paths
      } catch (error) {
        // The offer may still be on its way, or a newer snapshot may have replaced this one.
        if (!(error instanceof NotFoundError) || !hasTime) throw error
        await sleep(OFFER_POLL_MS)
      }
    }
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
    await this.#discovering.get(job)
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
    return outline.initialManifest ? await kind.checkpoints.readStart(await this.#fetch(job, outline.initialManifest)) : FRESH_START
  }

  /** Waits for a limited time until one of `nodes` (by default, any other node) has all of these files. Returns whether one has. */
  async copied(job: LocalJob, names: readonly string[], nodes?: readonly string[]): Promise<boolean> {
    const { mesh } = this.#init
    const live = () => nodesSupporting(mesh, job.record.requires).filter(peer => peer !== mesh.peer && (nodes?.includes(peer) ?? true))
    const has = () =>
      offersOf(mesh, job).some(
        ({ holder, blocks }) => live().includes(holder) && names.every(name => blocks.some(b => b.name === name || replaces(b.name, name)))
      )
    const end = performance.now() + REPLICA_TIMEOUT_MS
    const pollMs = names.some(snapshotOf) ? OFFER_POLL_MS : RETRY_DELAY_MS
    while (!this.#init.closed.aborted && !has() && live().length > 0 && performance.now() < end) await sleep(pollMs)
    return has()
  }

  #updateOldestKept(job: LocalJob): void {
    job.snapshotChain = snapshotChain(job.files.keys())
    if (![...job.files.keys()].some(name => isSplitCheckpoint(checkpointOf(name) ?? ''))) return
    const { mesh } = this.#init
    const others = new Set(mesh.alive().filter(peer => peer !== mesh.peer))
    const offers = offersOf(mesh, job).filter(({ holder }) => others.has(holder))
    const holdings = [new Set(job.files.keys()), ...offers.map(({ blocks }) => new Set(blocks.map(block => block.name)))]
    job.oldestKept = oldestKept(holdings, job.result !== undefined)
  }

  #announce(job: LocalJob): void {
    this.#updateOldestKept(job)
    const blocks = [...job.files.values()].filter(b => !isOld(job, b.name))
    const { mesh } = this.#init
    mesh.records.put('job-files', `${job.record.job}/${mesh.peer}`, encode(blocks), {
      ttl: blocks.length === 0 ? lastRecordTtl(mesh) : RECORD_TTL_MS,
      durable: true
    })
  }

  #removeOld(job: LocalJob): void {
    this.#old.remove(job).catch(error => this.#init.logger.warn(`cannot remove old checkpoints of job ${job.record.job}: ${error.message}`))
  }

  /** Fetches a file from a live node that offers its content, and returns its local path. */
  async #fetch(job: LocalJob, block: Block, signal?: AbortSignal): Promise<string> {
    const path = pathOf(job.folder, block.name)
    while (job.files.get(block.name)?.cid !== block.cid) {
      const running = this.#fetching.get(path)
      if (running === undefined) {
        const transfer = this.#transfer(job, block, path, signal).finally(() => this.#fetching.delete(path))
        this.#fetching.set(path, { cid: block.cid, transfer, signal })
        return await transfer
      }
      // Concurrent callers share one transfer and its failure. If the caller that started it has cancelled it, this one tries again.
      const over = running.transfer.catch(error => {
        if (running.cid === block.cid && !running.signal?.aborted) throw error
      })
      await orAborted(over, `the transfer of ${block.name}`, signal)
    }
    return path
  }

  async #transfer(job: LocalJob, block: Block, path: string, signal?: AbortSignal): Promise<string> {
    const { mesh } = this.#init
    await this.#discovering.get(job)
    if (job.files.get(block.name)?.cid === block.cid) return path
    const missing = new NotFoundError(`no live node holds ${block.name} of job ${job.record.job}; try again when its holder is back`)
    const request = encode({ job: job.record.job, cid: block.cid })
    const copyFrom = (holder: string) => store(job.folder, block, download(mesh, holder, FILE_PROTOCOL, request, { signal }))
    let last: unknown = missing
    for (let attempt = 0; attempt < FETCH_ATTEMPTS; attempt++) {
      const alive = mesh.alive()
      const holders = offersOf(mesh, job)
        .filter(o => o.holder !== mesh.peer && alive.includes(o.holder) && o.blocks.some(b => b.cid === block.cid))
        .map(o => o.holder)
      // A retry helps if a connection broke, but not if no node holds the file.
      if (holders.length === 0) break
      try {
        await fromAnyHolder(holders, copyFrom, { missing, signal })
        job.files.set(block.name, block)
        this.#removeOld(job)
        return path
      } catch (error) {
        last = error
      }
      if (signal?.aborted) break
      await pause(systemClock, RETRY_DELAY_MS * 2 ** attempt, signal ?? new AbortController().signal)
    }
    throw last
  }

  /** Replicates the files that another node has offered, if rendezvous hashing selects this node for that. */
  async #copy(key: string, payload: Uint8Array, author: string): Promise<void> {
    const { mesh, logger } = this.#init
    const job = this.#init.jobs.get(key.slice(0, key.indexOf('/')))
    if (job === undefined || author === mesh.peer) return
    const blocks = readOffer(payload, job.kind).filter(({ name }) => job.result === undefined || !job.kind.secretFiles?.includes(name))
    // A node that cannot run the job does not know it, and would never copy its files.
    const others = nodesSupporting(mesh, job.record.requires).filter(peer => peer !== author)
    const order = rendezvousOrder(`${job.record.job}/files`, others)
    // Nodes of release 0.2.0 delete their copies after 50 jobs, so one copy goes to a node that retains it.
    const retains = (peer: string) => supports(mesh, peer, [RETENTION_FEATURE])
    if (!order.slice(0, COPIES - 1).includes(mesh.peer) && (retains(author) || order.find(retains) !== mesh.peer)) return
    this.#updateOldestKept(job)
    const isResult = ({ name }: Block) => job.kind.resultFiles.test(name)
    // The results are copied and announced first, because the job cannot finish until they have a replica.
    for (const part of [blocks.filter(isResult), blocks.filter(block => !isResult(block))]) {
      let copied = false
      for (const block of part) {
        // A peer's offer never replaces a local file, and never brings back a file that this node has deleted.
        if (job.files.has(block.name) || isOld(job, block.name) || this.#init.jobs.get(job.record.job) !== job) continue
        try {
          await this.#fetch(job, block)
          copied = true
        } catch (error) {
          logger.debug(`cannot copy ${block.name}: ${(error as Error).message}`)
        }
      }
      // The job may have ended or been deleted during the transfer.
      if (copied && job.result !== undefined) await this.removeSecrets(job)
      if (copied && !this.#init.jobs.has(job.record.job)) await this.forget(job)
      else if (copied) this.#announce(job)
    }
  }

  async *#serve(request: Uint8Array): AsyncGenerator<Uint8Array> {
    const parsed = requestSchema.safeParse(decodeOrUndefined(request))
    if (!parsed.success) throw new MalformedError('a file request needs job and cid')
    const job = this.#init.jobs.get(parsed.data.job)
    const block = [...(job?.files.values() ?? [])].find(b => b.cid === parsed.data.cid)
    if (job === undefined || block === undefined) throw new NotFoundError(`no file ${parsed.data.cid} of job ${parsed.data.job} here`)
    const release = this.#old.hold(job, block.name)
    try {
      yield* chunks(pathOf(job.folder, block.name))
    } finally {
      release()
    }
  }
}

/** A recursive `readdir` would follow the links of a script's project into the user's own folders. */
async function entriesBelow(folder: string): Promise<Dirent[]> {
  const entries = await readdir(folder, { withFileTypes: true }).catch(() => [])
  const inner = await Promise.all(entries.filter(entry => entry.isDirectory()).map(({ name }) => entriesBelow(join(folder, name))))
  return [...entries, ...inner.flat()]
}
