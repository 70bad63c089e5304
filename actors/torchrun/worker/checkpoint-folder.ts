import { createReadStream } from 'node:fs'
import { mkdir, open, realpath, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { NotFoundError } from '../../../common/index.ts'
import { isLog, mergeFolder, openForWriting, Snapshot } from '../../../files/index.ts'
import { type Entry, extractArchive, listFolder } from '../../../files/projects/index.ts'
import { CHECKPOINT_FOLDER } from '../records.ts'
import type { FolderState } from './calls.ts'
import { byPath, changedPaths } from './merge-core.ts'

/** The folder in which the ranks of one node save their checkpoints. */
export class CheckpointFolder {
  readonly path: string
  #last: FolderState = { entries: [], open: [] }

  constructor(jobFolder: string) {
    this.path = join(jobFolder, CHECKPOINT_FOLDER)
  }

  /** Replaces the folder's content with that of an archive, or empties it. */
  async restore(archive: string | undefined): Promise<Entry[]> {
    await rm(this.path, { recursive: true, force: true })
    await mkdir(this.path, { recursive: true })
    if (archive !== undefined) await extractArchive(createReadStream(archive, { highWaterMark: 2 ** 20 }), this.path)
    this.#last = { entries: await listFolder(this.path), open: [] }
    return this.#last.entries
  }

  /**
   * Makes the folder equal to a snapshot while the script runs. It keeps this node's logs, and what has changed since the snapshot.
   *
   * @param listing - the folder's entries when the snapshot was taken
   * @returns that listing with the changes that were made here
   */
  async merge(archive: string, listing: readonly Entry[]): Promise<Entry[]> {
    const { files } = await Snapshot.read([archive])
    const entries = byPath(listing)
    const paths = [...entries.keys(), ...files.keys()].filter(path => !(isLog(path) && entries.has(path) && files.has(path)))
    await mergeFolder(this.path, entries, new Map(paths.map(path => [path, files.get(path)])), 'local')
    return [...entries.values()]
  }

  async scan(): Promise<FolderState> {
    const entries = await listFolder(this.path)
    // Looking through all processes is costly, and a file that was opened for writing has usually changed.
    const mayBeOpen = this.#last.open.length > 0 || changedPaths(this.#last.entries, entries).length > 0
    this.#last = { entries, open: mayBeOpen ? await this.#openForWriting() : [] }
    return this.#last
  }

  /** Reads part of a file. It returns fewer bytes if the file ends first. @throws NotFoundError unless the last scan found the file */
  async read(path: string, offset: number, length: number): Promise<Uint8Array> {
    const isListed = this.#last.entries.some(entry => entry.path === path && entry.type === 'file')
    if (!isListed) throw new NotFoundError(`${path} is not in the checkpoint folder`)
    const file = await open(join(this.path, path))
    try {
      const { buffer, bytesRead } = await file.read(new Uint8Array(length), 0, length, offset)
      return buffer.subarray(0, bytesRead)
    } finally {
      await file.close()
    }
  }

  async #openForWriting(): Promise<string[]> {
    const prefix = `${await realpath(this.path)}/`
    return [...(await openForWriting(path => path.startsWith(prefix) && !isLog(path)))].map(path => path.slice(prefix.length))
  }
}
