import type { Dirent } from 'node:fs'
import { readdir, readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { encode } from 'cborg'
import pLimit from 'p-limit'
import { MalformedError, systemClock } from '../../common/index.ts'
import { snapshotChain } from '../../files/snapshots/names.ts'
import { hashNoteOf, writeHashNote } from '../../system/disk/index.ts'
import { historyOf, keptNames } from '../abandoned-checkpoints.ts'
import type { AgentContext, LocalJob } from '../agent/local-job.ts'
import { lastRecordTtl } from '../agent/record-expiry.ts'
import { checkpointOf, isSplitCheckpoint, MANIFEST_FILE } from '../checkpoint-names.ts'
import { type Block, RECORD_TTL_MS } from '../records.ts'
import type { ContentStore } from '../store/content-store.ts'
import { markEnded, removeForgotten } from './cleanup.ts'
import { describe, mayBeLinked, partialFolderOf, pathOf } from './file-store.ts'
import { isExchanged, isInput, liveOffers, offersOf } from './offers.ts'
import { isShortLived, OldVersions, oldestKept, oldFileTest } from './old-versions.ts'

/** How often a node looks whether a large old file may be deleted. */
const REMOVAL_INTERVAL_MS = 500
/** An empty file with this ending takes the place of an edited one, so that the node can still name the loss after a restart. */
const EDITED = '.edited'

export type FilesInit = Pick<AgentContext, 'mesh' | 'logger' | 'folder' | 'jobs' | 'closed'> & { store: ContentStore }

/** Keeps the files that jobs have on this node. It indexes them, announces them to the mesh, and deletes those that are no longer needed. */
export class Holdings {
  readonly old: OldVersions
  readonly #init: FilesInit
  /** The input files of jobs that are about to be submitted on this node, by job id. */
  readonly #adopted = new Map<string, Block[]>()
  readonly #discovering = new WeakMap<LocalJob, Promise<void>>()
  readonly #removalTimers = new WeakMap<LocalJob, NodeJS.Timeout>()
  /** A node that starts finds up to a thousand ended jobs, and cannot open all of their files at once. */
  readonly #scans = pLimit(32)
  /** The files that are being hashed again, by their paths. */
  readonly #verifying = new Map<string, Promise<void>>()
  readonly #reportedFolders = new Set<string>()

  constructor(init: FilesInit) {
    this.#init = init
    this.old = new OldVersions(systemClock, init.store)
  }

  /** Adds a file that is in the job's folder. */
  async add(job: LocalJob, block: Block): Promise<void> {
    await this.#store(job.folder, block)
    const isManifest = block.name === `checkpoints/${checkpointOf(block.name)}/${MANIFEST_FILE}`
    const history = isManifest ? historyOf(await readFile(pathOf(job.folder, block.name), 'utf8')) : undefined
    job.files.set(block.name, { ...block, ...(history && { history }) })
  }

  async #store(folder: string, block: Block): Promise<void> {
    await this.#init.store.add(block, pathOf(folder, block.name))
    // A file that has become a link has another modification time.
    await writeHashNote(pathOf(folder, block.name), block.cid)
  }

  /** Forgets and deletes this node's name for a file if the user has edited it through a link. Call it before the file is used. */
  async verify(job: LocalJob, name: string): Promise<void> {
    if (!mayBeLinked(name) || !job.files.has(name)) return
    const path = pathOf(job.folder, name)
    if (await this.#init.store.isUnchanged(path)) return
    const verifying = this.#verifying.get(path) ?? this.#hashAgain(job, name).finally(() => this.#verifying.delete(path))
    this.#verifying.set(path, verifying)
    await verifying
  }

  async #hashAgain(job: LocalJob, name: string): Promise<void> {
    try {
      const found = await describe(job.folder, name)
      // Another content is that of a new checkpoint of the same step, which its worker is about to offer.
      if (found.cid === job.files.get(name)?.cid) await this.#store(job.folder, found)
    } catch (error) {
      if (error instanceof MalformedError) {
        await this.#dropEdited(job, name)
        this.announce(job)
      } else if ((error as NodeJS.ErrnoException).code !== 'ENOENT') throw error
    }
  }

  async #dropEdited(job: LocalJob, name: string): Promise<void> {
    job.editedFiles.add(name)
    await this.#delete(job, name)
    // On a full disk, the file is merely missing after a restart.
    await writeFile(join(job.folder, name) + EDITED, '').catch(() => {})
    this.#init.logger.warn(`this node no longer has ${name} of job ${job.record.job}, because a hard link to it has been edited`)
  }

  async #delete(job: LocalJob, name: string): Promise<void> {
    const path = join(job.folder, name)
    job.files.delete(name)
    this.#init.store.remove(path)
    await rm(path, { force: true })
    await rm(hashNoteOf(path), { force: true })
  }

  /** Resolves when the files from before this node restarted have been indexed. */
  async discovered(job: LocalJob): Promise<void> {
    await this.#discovering.get(job)
  }

  /** Deletes all but the newest checkpoint of each ended job, and the folders of jobs that have long been forgotten. */
  async sweep(): Promise<void> {
    const { folder, jobs, mesh, logger, store } = this.#init
    for (const ended of await markEnded(folder, id => jobs.get(id))) {
      this.updateOldestKept(ended)
      // Old checkpoints are withdrawn from the offer first, so that no node relies on files that the next sweep deletes.
      const hasOld = [...ended.files.keys()].some(oldFileTest(ended))
      // A job may be kept for longer than an offer lasts.
      const { expiry = 0 } = mesh.records.get('job-files', `${ended.record.job}/${mesh.peer}`) ?? {}
      if (hasOld || (ended.files.size > 0 && expiry < Date.now() + RECORD_TTL_MS / 2)) this.announce(ended)
      this.removeOld(ended)
      await store.sweep(partialFolderOf(ended.folder))
    }
    await store.sweep()
    const { removed, kept } = await removeForgotten(folder, id => jobs.has(id))
    for (const path of removed) logger.info(`deleted ${path}: it holds no results, and the mesh has forgotten its job`)
    for (const path of kept.filter(path => !this.#reportedFolders.has(path))) {
      logger.warn(`${path} holds results of a job that this node does not know; copy what you need, and delete the folder`)
      this.#reportedFolders.add(path)
    }
  }

  /** Deletes the folder of an ended job and withdraws its offer. */
  async forget(job: LocalJob): Promise<void> {
    await this.#discovering.get(job)
    const offered = job.files.size > 0
    job.files.clear()
    this.#init.store.remove(job.folder)
    // The folder is deleted first, because the announcement cannot be stored on a full disk.
    await rm(job.folder, { recursive: true, force: true })
    if (offered) this.announce(job)
  }

  /** Deletes the files that a job has produced and that `isDiscarded` selects, including those that were never offered. */
  async discard(job: LocalJob, isDiscarded: (name: string) => boolean): Promise<void> {
    for (const entry of await entriesBelow(job.folder)) {
      const name = join(entry.parentPath, entry.name).slice(job.folder.length + 1)
      if (!entry.isFile() || !isExchanged(job.kind, name) || isInput(job, name) || !isDiscarded(name)) continue
      await this.#delete(job, name)
    }
  }

  /** Deletes the secret inputs of a job that has ended. */
  async removeSecrets(job: LocalJob): Promise<void> {
    await this.#discovering.get(job)
    for (const name of job.kind.secretFiles ?? []) {
      await rm(pathOf(job.folder, name), { force: true })
      if (job.files.delete(name)) this.announce(job)
    }
  }

  /** Indexes and announces the local files of a newly known job: its submitted inputs, and the files from before this node restarted. */
  async discover(job: LocalJob): Promise<void> {
    for (const block of this.#adopted.get(job.record.job) ?? []) job.files.set(block.name, block)
    this.#adopted.delete(job.record.job)
    const scan = this.#scans(() => this.#scan(job))
    this.#discovering.set(job, scan)
    await scan
    if (job.files.size > 0) this.announce(job)
    if (job.result === undefined) this.old.noteRestart(job)
  }

  async #scan(job: LocalJob): Promise<void> {
    const names = await entriesBelow(job.folder)
    // Partial files are left by processes that were killed while writing. Nothing writes to this folder yet, so they are safe to delete.
    const partial = names.filter(entry => entry.isFile() && entry.name.endsWith('.part'))
    await Promise.all(partial.map(entry => rm(join(entry.parentPath, entry.name), { force: true })))
    for (const entry of names) {
      const name = join(entry.parentPath, entry.name).slice(job.folder.length + 1)
      if (name.endsWith(EDITED) && mayBeLinked(name.slice(0, -EDITED.length))) job.editedFiles.add(name.slice(0, -EDITED.length))
      if (!entry.isFile() || !isExchanged(job.kind, name) || job.files.has(name)) continue
      try {
        await this.add(job, await describe(job.folder, name))
      } catch (error) {
        // A file that has disappeared or cannot be read is not offered.
        if (error instanceof MalformedError) await this.#dropEdited(job, name)
      }
    }
  }

  /** Deletes the folder of a job whose submission failed or was cancelled. */
  async abandon(job: string): Promise<void> {
    this.#adopted.delete(job)
    this.#init.store.remove(join(this.#init.folder, job))
    await rm(join(this.#init.folder, job), { recursive: true, force: true })
  }

  /** Hashes the input files of a job that is about to be submitted, and remembers them for {@link Holdings.discover}. */
  async adopt(job: string, names: string[]): Promise<Block[]> {
    const blocks = await Promise.all(names.map(name => describe(join(this.#init.folder, job), name)))
    for (const block of blocks) await this.#store(join(this.#init.folder, job), block)
    this.#adopted.set(job, [...(this.#adopted.get(job) ?? []), ...blocks])
    return blocks
  }

  /** Renews what `isOld` knows about a job. */
  updateOldestKept(job: LocalJob): void {
    job.snapshotChain = snapshotChain(job.files.keys())
    if (![...job.files.keys()].some(name => isSplitCheckpoint(checkpointOf(name) ?? ''))) return
    const offers = liveOffers(this.#init.mesh, job)
    const held = [[...job.files.values()], ...offers.map(({ blocks }) => blocks)]
    const kept = new Set(keptNames(held.flat()))
    const holdings = held.map(blocks => new Set(blocks.map(block => block.name).filter(name => kept.has(name))))
    job.oldestKept = oldestKept(holdings, job.result !== undefined)
  }

  announce(job: LocalJob): void {
    this.updateOldestKept(job)
    const { branch } = job
    const { mesh } = this.#init
    // A client may go at any time, so what it has downloaded must not count as a copy.
    if (mesh.isClient && job.record.submitter !== mesh.peer) return
    const isOld = oldFileTest(job)
    const offered = [...job.files.values()].filter(({ name }) => !isOld(name) && (!mesh.isClient || isInput(job, name)))
    const blocks = offered.map(block => ({ ...block, ...(branch && { branch }) }))
    mesh.records.put('job-files', `${job.record.job}/${mesh.peer}`, encode(blocks), {
      ttl: blocks.length === 0 ? lastRecordTtl(mesh) : RECORD_TTL_MS,
      durable: true
    })
  }

  /** Deletes the old checkpoints and snapshots that nobody reads. */
  removeOld(job: LocalJob): void {
    this.#removeOld(job).catch(error => this.#init.logger.warn(`cannot remove old checkpoints of job ${job.record.job}: ${error.message}`))
  }

  async #removeOld(job: LocalJob): Promise<void> {
    const { mesh, closed } = this.#init
    clearTimeout(this.#removalTimers.get(job))
    if (closed.aborted) return
    const due = [...job.files.keys()].filter(name => isShortLived(job, name)).filter(oldFileTest(job))
    if (due.length > 0) this.#removalTimers.set(job, setTimeout(() => this.removeOld(job), REMOVAL_INTERVAL_MS).unref())
    await this.old.remove(job)
    const offer = due.length === 0 ? undefined : offersOf(mesh, job).find(({ holder }) => holder === mesh.peer)
    if (offer?.blocks.some(({ name }) => due.includes(name))) this.announce(job)
  }
}

/** Leaves out links, which may lead into the user's own folders, and the hidden folders in which scripts work. */
async function entriesBelow(folder: string, isTop = true): Promise<Dirent[]> {
  const entries = await readdir(folder, { withFileTypes: true }).catch(() => [])
  const folders = entries.filter(entry => entry.isDirectory() && !(isTop && entry.name.startsWith('.')))
  const inner = await Promise.all(folders.map(({ name }) => entriesBelow(join(folder, name), false)))
  return [...entries, ...inner.flat()]
}
