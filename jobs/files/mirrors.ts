/**
 * Keeps the checkpoints that a node's own trainers have written in place of a download.
 *
 * Trainers that take every step together have the same state. So while the main trainer writes a checkpoint, one trainer on each node that
 * would copy it writes the same file, called a mirror. A mirror is never offered. The store finds it by its hash when the main trainer's node
 * offers the checkpoint, and downloads the checkpoint as usual if the two differ.
 */
import { rm } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import { freeBytesOf } from '../../system/disk/index.ts'
import type { LocalJob } from '../agent/local-job.ts'
import { STATE_FILE } from '../checkpoint-names.ts'
import type { Block } from '../records.ts'
import type { MirrorRequest } from '../worker.ts'
import { describe, pathOf } from './file-store.ts'
import type { FilesInit } from './holdings.ts'
import { heldFiles } from './listing.ts'
import { completeCheckpoints } from './offers.ts'

const FOLDER = '.mirrors'
/** A download waits this long for a mirror, which began at the same time as the checkpoint. A holder waits a little longer for a copy. */
const MAX_WAIT_MS = 20_000
const POLL_MS = 20
/** A mirror is deleted after this time if no checkpoint has followed it, as happens when the main trainer dies. */
const UNUSED_TTL_MS = 600_000

interface Mirror {
  /** Whether its trainer is still at work. */
  isWriting(): boolean
  /** It is set once the file is on disk and hashed. */
  cid?: string
}

export class Mirrors {
  readonly #init: FilesInit
  readonly #mirrors = new WeakMap<LocalJob, Map<string, Mirror>>()
  /** The jobs for which a mirror has differed from its checkpoint, or was too late. The next one would be a needless write too. */
  readonly #givenUp = new WeakSet<LocalJob>()

  constructor(init: FilesInit) {
    this.#init = init
  }

  /** Returns the path to which the trainer should write, or null if the node has no use for a mirror. Call {@link end} afterwards. */
  async begin(job: LocalJob, { checkpoint, slot, bytes }: MirrorRequest): Promise<string | null> {
    const path = pathOf(job.folder, nameOf(checkpoint))
    const hasRoom = ((await freeBytesOf(job.folder)) ?? Number.POSITIVE_INFINITY) > 2 * bytes
    const mirrors = this.#of(job)
    if (!hasRoom || this.#givenUp.has(job) || mirrors.has(checkpoint) || heldFiles(this.#init.mesh, job).has(stateOf(checkpoint)))
      return null
    const worker = job.workers.get(slot)
    mirrors.set(checkpoint, { isWriting: () => job.workers.get(slot) === worker })
    return path
  }

  /** Hands a mirror to the store, or forgets it if its trainer could not write it. */
  async end(job: LocalJob, checkpoint: string): Promise<void> {
    const mirror = this.#of(job).get(checkpoint)
    if (mirror === undefined) return await this.#remove(job, checkpoint)
    // Once the file is complete, it does not matter if the trainer exits.
    mirror.isWriting = () => true
    try {
      const block = await describe(job.folder, nameOf(checkpoint))
      await this.#init.store.add(block, pathOf(job.folder, block.name))
      mirror.cid = block.cid
      const expire = () => this.#of(job).get(checkpoint) === mirror && void this.#remove(job, checkpoint)
      setTimeout(expire, UNUSED_TTL_MS).unref()
    } catch (error) {
      this.#init.logger.debug(`checkpoint ${checkpoint} of job ${job.record.job} has no mirror: ${(error as Error).message}`)
      await this.#remove(job, checkpoint)
    }
    mirror.isWriting = () => false
  }

  /** Waits for the mirror that may have the content of an offered file, if one is being written. */
  async settled(job: LocalJob, { cid }: Block, signal: AbortSignal): Promise<void> {
    if (this.#of(job).size === 0) return
    const held = heldFiles(this.#init.mesh, job)
    const [, mirror] = [...this.#of(job)].find(([checkpoint]) => held.get(stateOf(checkpoint))?.cid === cid) ?? []
    const end = performance.now() + MAX_WAIT_MS
    while (mirror?.isWriting() && !signal.aborted && performance.now() < end) await sleep(POLL_MS)
    const isOfNoUse = mirror?.cid === undefined ? performance.now() >= end : mirror.cid !== cid
    if (isOfNoUse) this.#givenUp.add(job)
  }

  /** Whether a complete mirror has the content of a file. */
  has(job: LocalJob, { cid }: Block): boolean {
    return [...this.#of(job).values()].some(mirror => mirror.cid === cid)
  }

  /** Deletes the mirrors of the checkpoints that the node has by now, and of earlier ones. */
  async removeUsed(job: LocalJob): Promise<void> {
    const [newest = ''] = completeCheckpoints(job.files.keys())
    for (const checkpoint of [...this.#of(job).keys()]) if (checkpoint <= newest) await this.#remove(job, checkpoint)
  }

  /** Deletes what a node has left before it restarted. */
  async removeEarlier(job: LocalJob): Promise<void> {
    if (this.#of(job).size === 0) await rm(join(job.folder, FOLDER), { recursive: true, force: true })
  }

  async #remove(job: LocalJob, checkpoint: string): Promise<void> {
    const folder = dirname(pathOf(job.folder, nameOf(checkpoint)))
    this.#of(job).delete(checkpoint)
    // The trainer may be adding a file. Its call of `end` then deletes that.
    await rm(folder, { recursive: true, force: true }).catch(() => {})
    this.#init.store.remove(folder)
  }

  #of(job: LocalJob): Map<string, Mirror> {
    if (!this.#mirrors.has(job)) this.#mirrors.set(job, new Map())
    return this.#mirrors.get(job)!
  }
}

function nameOf(checkpoint: string): string {
  return `${FOLDER}/${checkpoint}/${STATE_FILE}`
}

function stateOf(checkpoint: string): string {
  return `checkpoints/${checkpoint}/${STATE_FILE}`
}
