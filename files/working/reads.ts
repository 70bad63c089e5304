/** Sorts the files that the original has read although they have not travelled: results of earlier jobs may follow, and the others are private. */
import { createReadStream, existsSync } from 'node:fs'
import { dirname, join } from 'node:path'
import {
  entryAt,
  isPrivateName,
  isSameVersion,
  type Journal,
  PROJECT_FILE,
  type PrivateFolder,
  REPLACED_FILES,
  readReceipts
} from '../projects/index.ts'
import { digestOf, type Snapshot } from '../snapshots/snapshot.ts'
import type { Stored } from '../snapshots/stored.ts'

/** A larger file is compared by its size and its beginning. */
const MAX_HASHED_BYTES = 2 ** 24

/** A file in the user's project. Its entry has the path there. */
export interface Read extends Stored {
  isResult: boolean
}

export class Reads {
  readonly #journal: Journal
  readonly #folder: PrivateFolder
  #seen = 0

  constructor(journal: Journal, folder: PrivateFolder) {
    this.#journal = journal
    this.#folder = folder
  }

  /** Returns the reads since the last call. The journal must have been read. */
  async take(snapshot: Snapshot): Promise<Read[]> {
    const { cwd, project, shared } = this.#folder
    const isLent = (file: string): boolean =>
      file.length > cwd.length && (this.#journal.borrowed.has(file) || (!this.#journal.given.has(file) && isLent(dirname(file))))
    const files = [...this.#journal.opened.keys()].slice(this.#seen).filter(isLent)
    this.#seen = this.#journal.opened.size
    const receipts = files.length === 0 ? [] : await readReceipts(project)
    return files.flatMap(own => {
      const path = own.slice(cwd.length + 1)
      const [file, entry] = [join(project, path), entryAt(project, path)]
      if (entry?.type !== 'file' || shared.some(folder => `${file}/`.startsWith(`${folder}/`))) return []
      if (path.split('/').some(isPrivateName) || snapshot.files.get(`project/${path}`)?.entry.isResumed) return []
      const deliveries = receipts.flatMap(({ files }) => files.get(path) ?? [])
      const isLatest = deliveries.some(({ local, version }) => isSameVersion(entry, local) && !version.isPrepared)
      // A job may only have added lines to a file of the user's.
      const isWhollyOfJobs = deliveries.some(({ added }) => added === undefined || added.at === 0)
      return { entry, file, offset: 0, isResult: (isLatest && isWhollyOfJobs) || isInRunFolder(project, path) }
    })
  }
}

/** Returns a text by which two machines can compare a file, or undefined if this one cannot read it. */
export async function fingerprintOf(file: string, bytes: number): Promise<string | undefined> {
  const digest = await digestOf(createReadStream(file, { end: MAX_HASHED_BYTES })).catch(() => undefined)
  return digest && `${bytes} ${digest.slice(0, 12)}`
}

function isInRunFolder(project: string, path: string): boolean {
  const parent = dirname(path)
  if (parent === '.' || parent.endsWith(`/${REPLACED_FILES}`)) return false
  return existsSync(join(project, parent, 'model', PROJECT_FILE)) || isInRunFolder(project, parent)
}
