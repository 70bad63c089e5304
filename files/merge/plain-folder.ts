import { mkdir, open, realpath } from 'node:fs/promises'
import { basename, join } from 'node:path'
import { NotFoundError } from '../../common/index.ts'
import type { Status } from '../projects/entry.ts'
import { type Entry, entryAt, isSameVersion, isSecretName, listFolder } from '../projects/index.ts'
import { statusOf } from '../projects/status.ts'
import { commonBytes } from '../snapshots/compare.ts'
import { isLog } from '../snapshots/logs.ts'
import { openForWriting } from '../snapshots/open-files.ts'
import { placeFile } from '../snapshots/place.ts'
import { Snapshot } from '../snapshots/snapshot.ts'
import { SecretResults } from '../working/secret-results.ts'
import { withFolderTimes } from './folder-times.ts'
import { byPath, changedPaths } from './listings-core.ts'
import { type JobFiles, merge, removeEntry, type Target } from './merge.ts'
import type { Local } from './plan-core.ts'

export interface FolderState {
  /** The files among them have digests. */
  entries: Status[]
  /** The files that a process has open for writing. */
  open: string[]
}

/** A folder that borrows nothing and has no journal, as the target of a merge. `GRADMESH_CHECKPOINT_DIR` is one on each node. */
export class PlainFolder {
  readonly path: string
  #last: FolderState = { entries: [], open: [] }
  /** What the last scan has found, so that the next reads only the files that may have changed. */
  #statuses = new Map<string, Status>()
  readonly #secrets = new SecretResults()
  readonly #withheld = new Set<string>()
  readonly #onSecret: (path: string) => void

  /** @param onSecret - it is called once for each secret, which no listing has */
  constructor(path: string, onSecret: (path: string) => void = () => {}) {
    this.path = path
    this.#onSecret = onSecret
  }

  /** Makes the folder equal to an archive, or empties it. It writes only the files that differ. */
  async restore(archive: string | undefined): Promise<Status[]> {
    const { files } = await Snapshot.read(archive === undefined ? [] : [archive])
    await mkdir(this.path, { recursive: true })
    const present = byPath(await listFolder(this.path, undefined, Number.POSITIVE_INFINITY))
    const wanted = new Map([...present.keys(), ...files.keys()].map(path => [path, files.get(path)]))
    await withFolderTimes(this.path, files, () => this.#merge(new Map(), wanted, 'job'))
    this.#last = { entries: await this.#list(), open: [] }
    return this.#last.entries
  }

  /**
   * Brings the folder up to an archive while the script runs. It keeps this node's logs, and what has changed since the archive was made.
   *
   * @param listing - the folder's entries at that time
   * @returns that listing with the changes that were made here
   */
  async merge(archive: string, listing: readonly Status[]): Promise<Status[]> {
    const { files } = await Snapshot.read([archive])
    const bases = byPath(listing)
    const paths = [...bases.keys(), ...files.keys()].filter(path => !(isLog(path) && bases.has(path) && files.has(path)))
    await this.#merge(bases, new Map(paths.map(path => [path, files.get(path)])), 'local')
    return [...bases.values()]
  }

  async scan(): Promise<FolderState> {
    const entries = await this.#list()
    // Looking through all processes is costly, and a file that was opened for writing has usually changed.
    const mayBeOpen = this.#last.open.length > 0 || changedPaths(this.#last.entries, entries).length > 0
    this.#last = { entries, open: mayBeOpen ? await this.#openForWriting() : [] }
    return this.#last
  }

  /** Reads part of a file. It returns fewer bytes if the file ends first. @throws NotFoundError unless the last scan found the file */
  async read(path: string, offset: number, length: number): Promise<Uint8Array> {
    if (this.#statuses.get(path)?.type !== 'file') throw new NotFoundError(`${path} is not in the checkpoint folder`)
    const file = await open(join(this.path, path))
    try {
      const { buffer, bytesRead } = await file.read(new Uint8Array(length), 0, length, offset)
      return buffer.subarray(0, bytesRead)
    } finally {
      await file.close()
    }
  }

  async #list(): Promise<Status[]> {
    const statuses = new Map<string, Status>()
    await listFolder(this.path, async entry => {
      const isSecret = isSecretName(basename(entry.path)) || (await this.#secrets.has(join(this.path, entry.path), entry))
      if (!isSecret) statuses.set(entry.path, this.#statusOf(entry))
      else if (!this.#withheld.has(entry.path)) {
        this.#withheld.add(entry.path)
        this.#onSecret(entry.path)
      }
      return !isSecret
    })
    this.#statuses = statuses
    return Array.from(statuses.values(), listed)
  }

  #statusOf(entry: Entry): Status {
    return statusOf(join(this.path, entry.path), entry, this.#statuses.get(entry.path))
  }

  /** @param bases - they get the changes that are made here */
  #merge(bases: Map<string, Status>, files: JobFiles, winner: 'job' | 'local'): Promise<void> {
    const fileOf = (path: string) => join(this.path, path)
    const entryOf = (path: string) => entryAt(this.path, path)
    const observe: Target['observe'] = async (path, stored) => {
      const [base, entry] = [bases.get(path), entryOf(path)]
      const local: Local | undefined = entry && this.#statusOf(entry)
      // A power cut can damage a file without changing its size or its time.
      if (winner === 'job' && local?.type === 'file' && isSameVersion(local, stored?.entry))
        local.commonBytes = await commonBytes(fileOf(path), stored!)
      return { base: base && { local: base, version: base }, local }
    }
    const perform: Target['perform'] = async (action, stored, { local }) => {
      const { path } = action
      if (action.type === 'replace') {
        await placeFile(this.path, path, stored!)
        bases.set(path, listed(this.#statusOf(entryOf(path) ?? stored!.entry)))
      }
      if (action.type === 'remove') await removeEntry(fileOf(path), local!, action)
      // A folder that stays for its new files counts as new itself.
      if (action.type === 'remove' || (stored === undefined && local?.type === 'folder')) bases.delete(path)
    }
    return merge({ fileOf, entryOf, observe, perform }, files, winner)
  }

  async #openForWriting(): Promise<string[]> {
    const prefix = `${await realpath(this.path)}/`
    return [...(await openForWriting(path => path.startsWith(prefix) && !isLog(path)))].map(path => path.slice(prefix.length))
  }
}

/** Leaves out what has a meaning only on this node. */
function listed({ stamp: _stamp, isRacy: _isRacy, inode: _inode, digest, ...entry }: Status): Status {
  return digest === undefined ? entry : { ...entry, digest }
}
