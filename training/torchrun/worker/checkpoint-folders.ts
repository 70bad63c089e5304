/**
 * The leader's side of the ranks' checkpoint folders. files/merge decides what a snapshot holds, and does the work on each node. A snapshot
 * is one whole archive.
 *
 * A snapshot is taken once no file in the folder is open for writing and nothing has changed for half a second. It is stored as
 * `checkpoints/N/state.safetensors`.
 */
import { mkdir, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { MAX_BULK_CHUNK, MalformedError, TooLargeError } from '../../../common/index.ts'
import { bytes } from '../../../common/text/index.ts'
import { byPath, changedPaths, type Holders, isLog, isSameContent, MAX_SNAPSHOT_BYTES, mergeChanges } from '../../../files/index.ts'
import { archiveOf, type Entry, totalBytes } from '../../../files/projects/index.ts'
import { writeAtomically } from '../../../system/disk/index.ts'

/** The number of chunks of a file that are requested at once. */
const CHUNKS_IN_FLIGHT = 16
/** A larger snapshot is copied in the background, because waiting for it would take bandwidth from the script and delay the next poll. */
const MAX_AWAITED_BYTES = 2 ** 20

export interface CheckpointFoldersInit {
  /** The job's folder on this node. */
  folder: string
  /** Returns a name that sorts after those of all earlier snapshots. */
  nextName(): string
  /** Lists the checkpoint folder of a node. */
  list(node: number): Promise<Entry[]>
  read(node: number, part: { path: string; offset: number; length: number }): Promise<Uint8Array>
  /** Adds to a node's folder what the others have contributed to a snapshot, and returns its listing with that. */
  merge(node: number, request: { snapshot: string; listing: Entry[] }): Promise<Entry[]>
  /** Announces files of the job. With `waits`, it waits until another node has a copy. */
  offer(names: string[], waits: boolean): Promise<void>
}

/** Takes the snapshots of one attempt. */
export class CheckpointFolders {
  readonly #init: CheckpointFoldersInit
  /** Each node's listing at the last snapshot. */
  #listings: Entry[][]
  #holders: Holders
  /** The last snapshot, unless all nodes have its files. */
  #unshared: string | undefined
  /** The files of the last snapshot, if they are copied in the background. */
  #copying: string[] | undefined

  /** @param restored - each node's listing before the script started */
  constructor(init: CheckpointFoldersInit, restored: Entry[][]) {
    this.#init = init
    this.#listings = restored
    this.#holders = new Map(restored[0]!.map(({ path }) => [path, 0]))
  }

  /** Returns the paths that have changed on any node since the last snapshot, without those of logs. */
  pending(listings: readonly Entry[][]): string[] {
    return listings.flatMap((entries, node) => changedPaths(this.#listings[node]!, entries))
  }

  /** Returns the files that a node has written since the last snapshot, without logs. */
  writtenBy(node: number, listing: readonly Entry[]): string[] {
    const now = byPath(listing)
    return changedPaths(this.#listings[node] ?? listing, listing).filter(path => now.get(path)?.type === 'file')
  }

  /** Returns a successor that needs only the first node, which gets the others' files of the last snapshot for that. */
  async ofFirstNode(): Promise<CheckpointFolders> {
    const [snapshot, listing] = [this.#unshared, this.#listings[0]!]
    return new CheckpointFolders(this.#init, [snapshot === undefined ? listing : await this.#init.merge(0, { snapshot, listing })])
  }

  /**
   * Takes a snapshot of the folders as these listings describe them.
   *
   * @returns what the snapshot holds, or undefined if that is the same as in the last one
   * @throws MalformedError if a file changes meanwhile, or TooLargeError
   */
  async take(listings: Entry[][]): Promise<Entry[] | undefined> {
    if (JSON.stringify(listings) === JSON.stringify(this.#listings)) return undefined
    const holders = mergeChanges(this.#holders, this.#listings, listings)
    const found = listings.map(byPath)
    const entries = [...holders.keys()].sort().map(path => found[holders.get(path)!]!.get(path)!)
    const size = totalBytes(entries)
    if (size > MAX_SNAPSHOT_BYTES) throw new TooLargeError(`it has ${bytes(size)}, and the limit is ${bytes(MAX_SNAPSHOT_BYTES)}`)

    const snapshot = this.#init.nextName()
    const name = `checkpoints/${snapshot}`
    const folder = join(this.#init.folder, name)
    await mkdir(folder, { recursive: true })
    try {
      await writeAtomically(
        join(folder, 'state.safetensors'),
        archiveOf(entries, file => this.#read(holders.get(file.path)!, file))
      )
      const now = (await Promise.all(listings.map((_, node) => this.#init.list(node)))).map(byPath)
      const changed = entries.find(entry => !isLog(entry.path) && !isSameContent(entry, now[holders.get(entry.path)!]!.get(entry.path)))
      if (changed !== undefined) throw new MalformedError(`${changed.path} changed while it was copied`)
      await writeAtomically(join(folder, 'manifest.json'), `${JSON.stringify({ version: 1, entries: entries.length, bytes: size })}\n`)
    } catch (error) {
      await rm(folder, { recursive: true, force: true })
      throw error
    }
    const files = [`${name}/state.safetensors`, `${name}/manifest.json`]
    // Without an earlier snapshot on another node, the job would have to wait for this node if it is lost.
    const waits = size <= MAX_AWAITED_BYTES || this.#holders.size === 0
    await this.#init.offer(files, waits)
    this.#copying = waits ? undefined : files
    this.#listings = listings
    this.#holders = holders
    this.#unshared = snapshot
    return entries
  }

  /** Waits until another node has a copy of the last snapshot. */
  async copied(): Promise<void> {
    if (this.#copying !== undefined) await this.#init.offer(this.#copying, true)
  }

  /** Gives every node the files of the last snapshot. */
  async share(): Promise<void> {
    const snapshot = this.#unshared
    if (snapshot === undefined) return
    const merge = async (listing: Entry[], node: number): Promise<void> => {
      this.#listings[node] = await this.#init.merge(node, { snapshot, listing })
    }
    await Promise.all(this.#listings.map(merge))
    this.#unshared = undefined
  }

  async *#read(node: number, { path, bytes }: Entry): AsyncGenerator<Uint8Array> {
    for (let offset = 0; offset < bytes;) {
      const chunks: Promise<Uint8Array>[] = []
      for (; offset < bytes && chunks.length < CHUNKS_IN_FLIGHT; offset += MAX_BULK_CHUNK) {
        chunks.push(this.#init.read(node, { path, offset, length: Math.min(MAX_BULK_CHUNK, bytes - offset) }))
      }
      yield* await Promise.all(chunks)
    }
  }
}
