import { createHash } from 'node:crypto'
import { existsSync } from 'node:fs'
import { mkdir, readFile, rename, rm } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import pLimit from 'p-limit'
import { digestId } from '../../actors/index.ts'
import { checkFormatVersion } from '../../common/index.ts'
import { FileTree, isLarge, type Manifest, type Pack, readManifest, removeTree, type SharedFile } from '../../files/sharing/index.ts'
import { writeAtomically } from '../../system/disk/index.ts'
import type { SharedPath } from '../records.ts'
import type { ContentStore } from '../store/content-store.ts'

const FORMAT_VERSION = 1
const ABOUT_FILE = 'about.json'

/** What a node stores about a copy. */
export interface About extends SharedPath {
  owner: string | undefined
  /** When a job last needed the copy, in milliseconds since 1970. */
  used: number
  isComplete?: boolean
  /** On the submitting node: the content id of each pack, by the version of the user's files. Unchanged files are not read again. */
  versions?: Record<string, string>
}

/** One version of a shared path in a node's state folder. The node serves each pack as soon as it has it. */
export class Copy {
  readonly about: About
  readonly tree: FileTree
  readonly manifestPath: string
  /** The folder of the transfers that have not finished. */
  readonly partialFolder: string
  /** Runs one check or change of the files at a time. */
  readonly exclusively = pLimit(1)
  /** The number of operations that need the copy now. */
  users = 0
  readonly #folder: string
  readonly #store: ContentStore
  readonly #served = new Map<Pack, () => void>()
  #manifest: Manifest | undefined
  /** Small files are not flushed one by one, so those from before the node started are hashed once, in case it lost power. */
  #mayBeTorn = false

  constructor(folder: string, about: About, store: ContentStore) {
    this.about = about
    this.tree = new FileTree(join(folder, 'files'))
    this.manifestPath = join(folder, 'manifest.jsonl')
    this.partialFolder = join(folder, 'partial')
    this.#folder = folder
    this.#store = store
  }

  /** Opens a copy from before the node started. It returns undefined if that was only being created or deleted. */
  static async load(folder: string, store: ContentStore): Promise<Copy | undefined> {
    const path = join(folder, ABOUT_FILE)
    if (!existsSync(path)) return undefined
    const { formatVersion, ...about } = JSON.parse(await readFile(path, 'utf8'))
    checkFormatVersion(path, formatVersion, FORMAT_VERSION)
    const copy = new Copy(folder, about, store)
    copy.#mayBeTorn = true
    if (copy.hasManifest) await store.add(about.manifest, copy.manifestPath)
    return copy
  }

  get hasManifest(): boolean {
    return existsSync(this.manifestPath)
  }

  async manifest(): Promise<Manifest> {
    const manifest = this.#manifest ?? (await readManifest(this.manifestPath))
    this.#manifest ??= manifest
    return this.#manifest
  }

  async save(change: Partial<About>): Promise<void> {
    Object.assign(this.about, change)
    await mkdir(this.#folder, { recursive: true, mode: 0o700 })
    await writeAtomically(join(this.#folder, ABOUT_FILE), JSON.stringify({ formatVersion: FORMAT_VERSION, ...this.about }))
  }

  /** Returns where a pack is put before it enters the tree. */
  scratchPath({ cid }: Pack): string {
    return join(this.#folder, `${cid}.pack`)
  }

  /** Serves the packs that are intact, and returns the others, each with a file that is missing or has changed. */
  async check(): Promise<Map<Pack, SharedFile>> {
    const { folders, packs } = await this.manifest()
    await this.tree.makeFolders(folders)
    const missing = new Map<Pack, SharedFile>()
    for (const pack of packs) {
      const changed = await this.findChanged(pack)
      if (changed === undefined) {
        this.serve(pack)
      } else {
        missing.set(pack, changed)
        this.#withdraw(pack)
      }
    }
    if (missing.size === 0) this.#mayBeTorn = false
    return missing
  }

  async findChanged(pack: Pack): Promise<SharedFile | undefined> {
    const changed = await this.tree.findChanged(pack.files)
    if (changed !== undefined || !this.#mayBeTorn || isLarge(pack) || this.#served.has(pack)) return changed
    const hash = createHash('sha256').update(await this.tree.read(pack))
    return digestId(hash.digest()) === pack.cid ? undefined : pack.files[0]
  }

  /** Moves what a script has added to the copy into another folder, and returns the names. */
  async moveAdded(folder: string): Promise<string[]> {
    const added = await this.tree.findAdded(await this.manifest())
    for (const name of added) {
      await mkdir(dirname(join(folder, name)), { recursive: true })
      const target = join(folder, name)
      await rename(this.tree.pathOf(name), existsSync(target) ? `${target}.${Date.now()}` : target)
    }
    return added
  }

  serve(pack: Pack): void {
    if (this.#served.has(pack)) return
    const stop = this.#store.provide({ cid: pack.cid, bytes: pack.bytes }, (offset, length) => this.tree.read(pack, offset, length))
    this.#served.set(pack, stop)
  }

  /** Stops serving the files, and frees the memory of their list. */
  close(): void {
    for (const pack of this.#served.keys()) this.#withdraw(pack)
    this.#manifest = undefined
  }

  async delete(): Promise<void> {
    this.close()
    this.#store.remove(this.manifestPath)
    await rm(join(this.#folder, ABOUT_FILE), { force: true })
    await removeTree(this.#folder)
  }

  #withdraw(pack: Pack): void {
    this.#served.get(pack)?.()
    this.#served.delete(pack)
  }
}
