import { readdir } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { TooLargeError } from '../../common/index.ts'
import { bytes } from '../../common/text/index.ts'
import { displayName, removeTree } from '../../files/sharing/index.ts'
import { freeBytesOf } from '../../system/disk/index.ts'
import type { AgentContext, LocalJob } from '../agent/local-job.ts'
import type { SharedPath } from '../records.ts'
import type { ContentStore } from '../store/content-store.ts'
import { Copy } from './copy.ts'

/** Shared files must leave this much of the disk to the node. */
const MIN_FREE_BYTES = 2 ** 29

type CopiesInit = Pick<AgentContext, 'mesh' | 'logger' | 'folder' | 'jobs'> & { store: ContentStore }

/** The copies of shared paths on one node, by the content ids of their manifests. Jobs that share the same files use one copy. */
export class Copies {
  /** It resolves once the copies from before the node started are known. */
  readonly loaded: Promise<void>
  /** The space that the copies which are being filled have yet to take. */
  readonly reservations = new Set<{ bytes: number }>()
  readonly #init: CopiesInit
  readonly #folder: string
  readonly #copies = new Map<string, Copy>()
  readonly #deleting = new Map<string, Promise<void>>()

  constructor(init: CopiesInit) {
    this.#init = init
    this.#folder = join(dirname(init.folder), 'shared')
    this.loaded = this.#load()
  }

  /** Returns the copies, the most recently used one first. */
  list(): Copy[] {
    return [...this.#copies.values()].sort((a, b) => b.about.used - a.about.used)
  }

  find({ manifest }: SharedPath): Copy | undefined {
    return this.#copies.get(manifest.cid)
  }

  /** Returns the copies that probably have some of a path's files, the likeliest first. A folder that has moved keeps its name. */
  relatedTo(path: string): Copy[] {
    const nameOf = (path: string): string => basename(displayName(path))
    const related = this.list().filter(copy => copy.hasManifest && nameOf(copy.about.path) === nameOf(path))
    return related.sort((a, b) => Number(b.about.path === path) - Number(a.about.path === path))
  }

  /** Returns the jobs that share a copy's files, including the ended ones that the mesh keeps. */
  jobsOf({ about }: Copy): LocalJob[] {
    return [...this.#init.jobs.values()].filter(job => job.record.shared?.some(({ manifest }) => manifest.cid === about.manifest.cid))
  }

  isNeeded(copy: Copy): boolean {
    return copy.users > 0 || this.jobsOf(copy).some(job => job.result === undefined)
  }

  /** Gives `work` the copy of a shared path to itself. A new copy is empty. */
  async use<T>(shared: SharedPath, owner: string | undefined, work: (copy: Copy) => Promise<T>): Promise<T> {
    const { cid } = shared.manifest
    await this.loaded
    while (this.#deleting.has(cid)) await this.#deleting.get(cid)
    const copy = this.find(shared) ?? new Copy(join(this.#folder, cid), { ...shared, owner, used: Date.now() }, this.#init.store)
    this.#copies.set(cid, copy)
    copy.users++
    try {
      return await copy.exclusively(async () => {
        await copy.save({ used: Date.now() })
        return await work(copy)
      })
    } finally {
      copy.about.used = Date.now()
      copy.users--
    }
  }

  /** @throws TooLargeError unless the disk has room for this many more bytes of a shared path */
  async checkRoom(path: string, needed: number): Promise<void> {
    const { mesh } = this.#init
    let free = (await freeBytesOf(dirname(this.#folder))) ?? Number.POSITIVE_INFINITY
    for (const reserved of this.reservations) free -= reserved.bytes
    if (needed === 0 || needed + MIN_FREE_BYTES <= free) return
    throw new TooLargeError(
      `--share ${displayName(path)} needs ${bytes(needed + MIN_FREE_BYTES)} on ${mesh.hostName(mesh.peer)}, whose state folder has only ` +
        `${bytes(Math.max(0, free))} free; make room (mesh retention lists what the node keeps), or give it a --state-dir on a larger disk`
    )
  }

  /** Deletes a copy unless a job has come to need it. */
  async delete(copy: Copy, reason: string): Promise<void> {
    const { manifest, path, bytes: size } = copy.about
    if (this.isNeeded(copy) || this.find(copy.about) !== copy) return
    this.#copies.delete(manifest.cid)
    const deleting = copy.delete().finally(() => this.#deleting.delete(manifest.cid))
    this.#deleting.set(manifest.cid, deleting)
    await deleting
    this.#init.logger.info(`deleted this node's copy of ${displayName(path)} (${bytes(size)}): ${reason}`)
  }

  async #load(): Promise<void> {
    // The folder does not exist before the first copy.
    for (const cid of await readdir(this.#folder).catch(() => [])) {
      const folder = join(this.#folder, cid)
      try {
        const copy = await Copy.load(folder, this.#init.store)
        if (copy === undefined) await removeTree(folder)
        else this.#copies.set(cid, copy)
      } catch (error) {
        this.#init.logger.warn(`ignoring the shared files in ${folder}: ${(error as Error).message}`)
      }
    }
  }
}
