import { copyFile, mkdir, readdir, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { encode } from 'cborg'
import { z } from 'zod'
import { type Logger, MalformedError, NotFoundError, orAborted, pause, rendezvousOrder, systemClock } from '../../../../common/index.ts'
import type { Mesh } from '../../../../mesh/index.ts'
import { readManifest, startOf } from '../../checkpoint/saved-run.ts'
import { type Block, RECORD_TTL, type Start } from '../../job/records.ts'
import { decodeOrUndefined, type LocalJob } from '../local-job.ts'
import { FAREWELL } from '../record-expiry.ts'
import { isOld, markEnded, OldCheckpoints, removeForgotten } from './cleanup.ts'
import { chunks, describe, pathOf, store } from './file-store.ts'
import { checkMissing, offered, offersOf, readOffer, wholeCheckpoints } from './offers.ts'

/** Folder of a job's folder that holds the files of its model. */
const MODEL = 'model'

export const FILE_PROTOCOL = '/gradmesh/file/1.0.0'
/** How often what jobs left behind is looked through, ms. */
const SWEEP = 3_600_000
/** Nodes that keep a copy of each checkpoint and model. */
const COPIES = 3
/** How long a copy on another node is waited for, ms. */
const COPY_PATIENCE = 25_000
/** A job whose nodes were all off waits so long, ms, for the one that holds a newer checkpoint than those at hand. */
const LATER_PATIENCE = 60_000
/** How often a file is asked for of all that hold it, and the first pause between, ms. */
const ATTEMPTS = 4
const PAUSE = 100

const requestSchema = z.object({ job: z.string().max(256), cid: z.string().max(128) })

export interface FilesInit {
  mesh: Mesh
  logger: Logger
  /** Where the jobs' folders lie. */
  folder: string
  job(id: string): LocalJob | undefined
}

/** The files that jobs leave behind: announced by their content, fetched from whoever holds them, copied to a few nodes. */
export class Files {
  readonly #init: FilesInit
  readonly #offs: (() => void)[] = []
  readonly #fetching = new Map<string, { cid: string; transfer: Promise<string>; signal: AbortSignal | undefined }>()
  /** Files of jobs that are about to be submitted here, by job. */
  readonly #adopted = new Map<string, Block[]>()
  readonly #discovering = new WeakMap<LocalJob, Promise<void>>()
  readonly #old = new OldCheckpoints(systemClock)
  readonly #started = performance.now()
  #closed = false

  constructor(init: FilesInit) {
    this.#init = init
  }

  start(): void {
    const { mesh, logger } = this.#init
    const sweep = () => void this.sweep().catch(error => logger.warn(`old jobs' folders stay: ${error.message}`))
    sweep()
    const timer = setInterval(sweep, SWEEP).unref()
    this.#offs.push(
      () => clearInterval(timer),
      mesh.handleStream(FILE_PROTOCOL, request => this.#serve(request)),
      mesh.records.on('job-files', record => {
        this.#copy(record.key, record.payload, record.author).catch(error =>
          logger.warn(`the files that node ${record.author} offers were not copied: ${error.message}`)
        )
      })
    )
  }

  close(): void {
    this.#closed = true
    for (const off of this.#offs) off()
  }

  /** Removes what jobs that have ended leave behind, save their newest checkpoints, and what nobody knows any more. */
  async sweep(): Promise<void> {
    const { folder, job } = this.#init
    for (const ended of await markEnded(folder, job)) {
      // Nobody may count on what goes with the next sweep.
      if ([...ended.files.keys()].some(name => isOld(ended, name))) await this.#announce(ended)
      this.#removeOld(ended)
    }
    await removeForgotten(folder, id => job(id) !== undefined)
  }

  /** Announces files below the job's folder. Of a model another node has a copy then: who hears that a job is done may end this one. */
  async offer(job: LocalJob, names: string[]): Promise<void> {
    for (const name of names) job.files.set(name, await describe(job.folder, name))
    await this.#announce(job)
    this.#removeOld(job)
    if (names.includes('model.onnx')) await this.copied(job, names)
  }

  /** Forgets a job that has ended, with its folder. */
  async forget(job: LocalJob): Promise<void> {
    await this.#discovering.get(job)
    const offered = job.files.size > 0
    job.files.clear()
    // First, since on a full disk nothing can be announced before.
    await rm(job.folder, { recursive: true, force: true })
    if (offered) await this.#announce(job)
  }

  /** Takes note of the files that a job which has just become known has here: those it was submitted with, and what an earlier life of this node left. */
  async discover(job: LocalJob): Promise<void> {
    for (const block of this.#adopted.get(job.record.job) ?? []) job.files.set(block.name, block)
    this.#adopted.delete(job.record.job)
    const looked = this.#look(job)
    this.#discovering.set(job, looked)
    await looked
    if (job.files.size > 0) await this.#announce(job)
  }

  async #look(job: LocalJob): Promise<void> {
    const names = await readdir(job.folder, { recursive: true, withFileTypes: true }).catch(() => [])
    // Processes that were killed while they wrote left these; nobody writes here yet.
    const cut = names.filter(entry => entry.isFile() && entry.name.endsWith('.part'))
    await Promise.all(cut.map(entry => rm(join(entry.parentPath, entry.name), { force: true })))
    for (const entry of names) {
      const name = join(entry.parentPath, entry.name).slice(job.folder.length + 1)
      if (!entry.isFile() || !offered.test(name) || job.files.has(name)) continue
      try {
        job.files.set(name, await describe(job.folder, name))
      } catch {}
    }
  }

  /** Takes a checkpoint's folder as the beginning of a job that is about to be submitted. */
  async adopt(job: string, checkpoint: string): Promise<Block[]> {
    const folder = join(this.#init.folder, job)
    await mkdir(join(folder, 'resume'), { recursive: true })
    const names = ['state.safetensors', 'manifest.json']
    await Promise.all(names.map(name => copyFile(join(checkpoint, name), join(folder, 'resume', name))))
    return await this.#adopt(
      job,
      names.map(name => `resume/${name}`)
    )
  }

  /** Where the model's files of a job lie on this node. */
  modelFolder(job: string): string {
    return join(this.#init.folder, job, MODEL)
  }

  /** Takes files that lie in {@link Files.modelFolder} as the model of a job that is about to be submitted. */
  async adoptModel(job: string, names: string[]): Promise<Block[]> {
    return await this.#adopt(
      job,
      names.map(name => `${MODEL}/${name}`)
    )
  }

  /** Forgets a job that was not submitted after all, with its folder. */
  async abandon(job: string): Promise<void> {
    this.#adopted.delete(job)
    await rm(join(this.#init.folder, job), { recursive: true, force: true })
  }

  /** What is known of a file once need not be read again when the job begins, a moment later. */
  async #adopt(job: string, names: string[]): Promise<Block[]> {
    const blocks = await Promise.all(names.map(name => describe(join(this.#init.folder, job), name)))
    this.#adopted.set(job, [...(this.#adopted.get(job) ?? []), ...blocks])
    return blocks
  }

  /** Brings the model's files of a job to this node, where it carries any. */
  async fetchModel(job: LocalJob): Promise<void> {
    for (const block of job.record.model ?? []) {
      if (!block.name.startsWith(`${MODEL}/`) || !offered.test(block.name))
        throw new MalformedError(`the job names ${block.name} as its model`)
      await this.#fetch(job, block)
    }
  }

  /** Every file of a job that some node holds. What one that is away offered last counts while others may still have it. */
  list(job: LocalJob): Block[] {
    const files = this.#held(job)
    const { mesh } = this.#init
    const alive = new Set(mesh.alive())
    for (const { holder, blocks } of offersOf(mesh, job.record.job)) {
      if (alive.has(holder) || holder === mesh.peer) continue
      for (const block of blocks)
        if (!files.has(block.name) && !isOld({ files, result: job.result }, block.name)) files.set(block.name, block)
    }
    return [...files.values()].sort((a, b) => (a.name < b.name ? -1 : 1))
  }

  /** Files that this node or another that lives holds, by name. */
  #held(job: LocalJob): Map<string, Block> {
    const { mesh } = this.#init
    const others = new Set(mesh.alive().filter(peer => peer !== mesh.peer))
    const files = new Map<string, Block>()
    for (const { holder, blocks } of offersOf(mesh, job.record.job))
      if (others.has(holder)) for (const block of blocks) files.set(block.name, block)
    for (const block of job.files.values()) files.set(block.name, block)
    return files
  }

  /** The content of a file, from this node or any that holds it. @throws NotFoundError */
  async *read(job: LocalJob, name: string, signal?: AbortSignal): AsyncGenerator<Uint8Array> {
    const release = this.#old.hold(job, name)
    try {
      yield* chunks(await this.#find(job, name, signal))
    } finally {
      release()
    }
  }

  /** Where a file lies on this node, fetched if need be. @throws NotFoundError */
  async #find(job: LocalJob, name: string, signal?: AbortSignal): Promise<string> {
    const offered = () => job.files.get(name) ?? this.list(job).find(f => f.name === name)
    for (let block = offered(); block !== undefined; ) {
      try {
        return await this.#fetch(job, block, signal)
      } catch (error) {
        // Its holder may have written it anew, as the last checkpoint when the job is stopped.
        const now = offered()
        if (!(error instanceof NotFoundError) || now === undefined || now.cid === block.cid) throw error
        block = now
      }
    }
    throw new NotFoundError(`no live node holds ${name} of job ${job.record.job}`)
  }

  /** Where the job's first checkpoint lies on this node, fetched if need be; undefined when the job begins from its seed. */
  async resumePaths(job: LocalJob): Promise<{ state: string; manifest: string } | undefined> {
    if (job.record.resume === undefined) return undefined
    return { state: await this.#resumePath(job, '.safetensors'), manifest: await this.#resumePath(job, 'manifest.json') }
  }

  async #resumePath(job: LocalJob, suffix: string): Promise<string> {
    const block = job.record.resume?.find(b => b.name.endsWith(suffix))
    if (block === undefined) throw new MalformedError(`the job's checkpoint has no ${suffix}`)
    return await this.#fetch(job, block)
  }

  /** Where a checkpoint that this job wrote lies on this node, fetched if need be. */
  async checkpointPaths(job: LocalJob, checkpoint: string): Promise<{ state: string; manifest: string }> {
    const path = (part: string) => this.#find(job, `checkpoints/${checkpoint}/${part}`)
    const release = this.#old.hold(job, `checkpoints/${checkpoint}/`)
    try {
      return { state: await path('state.safetensors'), manifest: await path('manifest.json') }
    } finally {
      release()
    }
  }

  /**
   * Where the job goes on when no trainer holds a state of it: its newest checkpoint, else where it began. Every change of
   * generation waits for this, so only manifests are fetched; trainers that need the tensors have them fetched.
   *
   * @throws UnreachableError while a node is waited for that has yet to come back and holds a newer one
   */
  async beginning(job: LocalJob): Promise<Start> {
    await this.#discovering.get(job)
    const checkpoints = wholeCheckpoints(this.#held(job).keys())
    const { mesh } = this.#init
    if (checkpoints.length === 0 || performance.now() - this.#started < LATER_PATIENCE) checkMissing(mesh, job.record.job, checkpoints[0])
    for (const checkpoint of checkpoints) {
      try {
        return { ...startOf(await readManifest(await this.#find(job, `checkpoints/${checkpoint}/manifest.json`))), checkpoint }
      } catch (error) {
        this.#init.logger.warn(`checkpoint ${checkpoint} of job ${job.record.job} cannot be used: ${(error as Error).message}`)
      }
    }
    if (job.record.resume === undefined) return { step: 0, epoch: 0, position: 0 }
    return startOf(await readManifest(await this.#resumePath(job, 'manifest.json')))
  }

  /** Waits until one of `nodes`, or any other, has a copy of all these files, but not for ever. @returns whether one has */
  async copied(job: LocalJob, names: readonly string[], nodes?: readonly string[]): Promise<boolean> {
    const { mesh } = this.#init
    const live = () => mesh.alive().filter(peer => peer !== mesh.peer && (nodes?.includes(peer) ?? true))
    const has = () =>
      offersOf(mesh, job.record.job).some(
        ({ holder, blocks }) => live().includes(holder) && names.every(name => blocks.some(b => b.name === name))
      )
    const end = performance.now() + COPY_PATIENCE
    while (!this.#closed && !has() && live().length > 0 && performance.now() < end)
      await pause(systemClock, PAUSE, new AbortController().signal)
    return has()
  }

  async #announce(job: LocalJob): Promise<void> {
    const blocks = [...job.files.values()].filter(b => !isOld(job, b.name))
    const { mesh } = this.#init
    await mesh.records.put('job-files', `${job.record.job}/${mesh.peer}`, encode(blocks), {
      ttl: blocks.length === 0 ? FAREWELL : RECORD_TTL,
      durable: true
    })
  }

  #removeOld(job: LocalJob): void {
    this.#old.remove(job).catch(error => this.#init.logger.warn(`old checkpoints of job ${job.record.job} stay: ${error.message}`))
  }

  /** Fetches a file from whoever alive announces its content. @returns its path on this node */
  async #fetch(job: LocalJob, block: Block, signal?: AbortSignal): Promise<string> {
    const path = pathOf(job.folder, block.name)
    while (job.files.get(block.name)?.cid !== block.cid) {
      const running = this.#fetching.get(path)
      if (running === undefined) {
        const transfer = this.#transfer(job, block, path, signal).finally(() => this.#fetching.delete(path))
        this.#fetching.set(path, { cid: block.cid, transfer, signal })
        return await transfer
      }
      // Two that want the same file wait for one transfer, and share its failure; but who began it may have given it up.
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
    let last: unknown = new NotFoundError(`no live node holds ${block.name} of job ${job.record.job}; try again when its holder is back`)
    for (let attempt = 0; attempt < ATTEMPTS; attempt++) {
      const alive = mesh.alive()
      const holders = offersOf(mesh, job.record.job)
        .filter(o => o.holder !== mesh.peer && alive.includes(o.holder) && o.blocks.some(b => b.cid === block.cid))
        .map(o => o.holder)
      for (const holder of holders) {
        try {
          const request = encode({ job: job.record.job, cid: block.cid })
          await store(job.folder, block, mesh.stream(holder, FILE_PROTOCOL, request, signal === undefined ? {} : { signal }))
          job.files.set(block.name, block)
          this.#removeOld(job)
          return path
        } catch (error) {
          last = error
        }
      }
      // A connection that broke is soon made again; what nobody holds is not found a moment later.
      if (holders.length === 0 || signal?.aborted) break
      await pause(systemClock, PAUSE * 2 ** attempt, signal ?? new AbortController().signal)
    }
    throw last
  }

  /** Keeps a copy of what another node announced, when this node is among those that should. */
  async #copy(key: string, payload: Uint8Array, author: string): Promise<void> {
    const { mesh, logger } = this.#init
    const job = this.#init.job(key.slice(0, key.indexOf('/')))
    if (job === undefined || author === mesh.peer) return
    const blocks = readOffer(payload)
    const keepers = rendezvousOrder(
      `${job.record.job}/files`,
      mesh.alive().filter(p => p !== author)
    ).slice(0, COPIES - 1)
    if (!keepers.includes(mesh.peer)) return
    const ofModel = ({ name }: Block) => name.startsWith('model.onnx')
    // Who is about to say that the job is done waits for a copy of its model.
    for (const part of [blocks.filter(ofModel), blocks.filter(block => !ofModel(block))]) {
      let copied = false
      for (const block of part) {
        // What this node holds under a name is never replaced by a peer's word, and what it has removed stays so.
        if (job.files.has(block.name) || isOld(job, block.name) || this.#init.job(job.record.job) !== job) continue
        try {
          await this.#fetch(job, block)
          copied = true
        } catch (error) {
          logger.debug(`no copy of ${block.name}: ${(error as Error).message}`)
        }
      }
      if (copied) await this.#announce(job)
    }
  }

  async *#serve(request: Uint8Array): AsyncGenerator<Uint8Array> {
    const parsed = requestSchema.safeParse(decodeOrUndefined(request))
    if (!parsed.success) throw new MalformedError('a file request needs job and cid')
    const job = this.#init.job(parsed.data.job)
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
