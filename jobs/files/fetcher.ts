import { isObject, objectsOf } from '../../files/snapshots/names.ts'
import { entriesOfObjects, setObjectAttributes } from '../../files/snapshots/objects.ts'
import type { LocalJob } from '../agent/local-job.ts'
import { checkpointOf, MANIFEST_FILE, STATE_FILE } from '../checkpoint-names.ts'
import type { Block } from '../records.ts'
import type { FetchOptions } from '../store/content-store.ts'
import { partialFolderOf, pathOf } from './file-store.ts'
import type { FilesInit, Holdings } from './holdings.ts'
import { liveOffers } from './offers.ts'

export type FileOptions = Pick<FetchOptions, 'priority' | 'signal'>

/** Brings the files of jobs to this node, from the nodes that offer them. */
export class Fetcher {
  readonly #init: FilesInit
  readonly #holdings: Holdings
  readonly #cancellations = new WeakMap<LocalJob, AbortController>()

  constructor(init: FilesInit, holdings: Holdings) {
    this.#init = init
    this.#holdings = holdings
  }

  /** Returns the local path of a file, and fetches it if necessary. @throws NotFoundError if no live node holds it */
  async fetch(job: LocalJob, block: Block, options: FileOptions = {}): Promise<string> {
    const path = pathOf(job.folder, block.name)
    const isHere = () => job.files.get(block.name)?.cid === block.cid
    if (!isHere()) await this.#holdings.discovered(job)
    await this.#holdings.verify(job, block.name)
    if (isHere()) return path
    const manifest = this.#manifestFor(job, block)
    if (manifest !== undefined) await this.fetch(job, manifest, options)
    await this.#transfer(job, block, path, options)
    // Without its attributes, an object is copied for the user instead of linked.
    if (job.record.submitter === this.#init.mesh.peer) await this.#setAttributes(job, block.name, options).catch(() => {})
    await this.#holdings.add(job, block)
    this.#holdings.removeOld(job)
    return path
  }

  /** Ends the transfers of a job that is being deleted. */
  cancel(job: LocalJob): void {
    this.#cancellations.get(job)?.abort()
    this.#cancellations.delete(job)
  }

  /** If a file is an object, this gives it the time and the mode that its archive has for it. */
  async #setAttributes(job: LocalJob, name: string, options: FileOptions): Promise<void> {
    if (!isObject(name)) return
    const offered = liveOffers(this.#init.mesh, job).flatMap(({ blocks }) => blocks)
    const archive = offered.find(block => objectsOf(block.name).includes(name))
    if (archive === undefined) return
    const entries = await entriesOfObjects(await this.fetch(job, archive, options))
    await setObjectAttributes(pathOf(job.folder, name), entries[objectsOf(archive.name).indexOf(name)]!)
  }

  /** Returns the manifest that belongs to a checkpoint's state, if this node has another one, which an interrupted copy has left. */
  #manifestFor(job: LocalJob, state: Block): Block | undefined {
    const folder = `checkpoints/${checkpointOf(state.name)}/`
    const own = job.files.get(folder + MANIFEST_FILE)
    if (own === undefined || state.name !== folder + STATE_FILE) return undefined
    const offers = liveOffers(this.#init.mesh, job).filter(({ blocks }) => blocks.some(({ cid }) => cid === state.cid))
    const manifests = offers.flatMap(({ blocks }) => blocks.filter(({ name }) => name === own.name))
    return manifests.some(({ cid }) => cid === own.cid) ? undefined : manifests.at(-1)
  }

  async #transfer(job: LocalJob, block: Block, path: string, options: FileOptions): Promise<void> {
    const { mesh, store } = this.#init
    if (!this.#cancellations.has(job)) this.#cancellations.set(job, new AbortController())
    const cancelled = this.#cancellations.get(job)!.signal
    const signal = AbortSignal.any(options.signal === undefined ? [cancelled] : [cancelled, options.signal])
    const name = `${block.name} of job ${job.record.job}`
    const holders = () =>
      liveOffers(mesh, job)
        .filter(({ blocks }) => blocks.some(b => b.cid === block.cid))
        .map(({ holder }) => holder)
    await store.fetch(block, path, { ...options, name, signal, holders, partialFolder: partialFolderOf(job.folder) })
  }
}
