/** Sorts the files that the original has read although they have not travelled: results of earlier jobs may follow, and the others are private. */
import { createReadStream, existsSync } from 'node:fs'
import { dirname, join, relative } from 'node:path'
import {
  deliveredEntries,
  type Entry,
  entryAt,
  hasSecretContent,
  isPrivateName,
  isSameVersion,
  type Journal,
  listFolder,
  PROJECT_FILE,
  type PrivateFolder,
  REPLACED_FILES,
  readReceipts
} from '../projects/index.ts'
import { digestOf, type Snapshot } from '../snapshots/snapshot.ts'
import type { Stored } from '../snapshots/stored.ts'
import type { Change } from './written-files.ts'

/** A larger file is compared by its size and its beginning. */
const MAX_HASHED_BYTES = 2 ** 24
/** The other trainers learn of this many results, and of the files of this many run folders. */
const MAX_AVAILABLE = { files: 2000, runs: 20 }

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
  take(snapshot: Snapshot): Promise<Read[]> {
    const files = [...this.#journal.opened.keys()].slice(this.#seen)
    this.#seen = this.#journal.opened.size
    return this.#describe(files, snapshot)
  }

  /** Returns those of some paths in the project that are results. */
  async resultsAmong(paths: readonly string[], snapshot: Snapshot): Promise<Read[]> {
    const files = paths.flatMap(path => (path.split('/').includes('..') ? [] : join(this.#folder.cwd, path)))
    return (await this.#describe(files, snapshot)).filter(({ isResult }) => isResult)
  }

  /** Returns the results from before a time that the script could still read: the newest first, and those in run folders last. */
  async available(snapshot: Snapshot, before: number): Promise<Read[]> {
    const { cwd, project } = this.#folder
    const newest = (entries: Entry[]) => entries.sort((a, b) => b.modified - a.modified).map(({ path }) => path)
    const delivered = [...(await deliveredEntries(project)).values()].flat().filter(({ type }) => type === 'file')
    const paths = [...new Set(newest(delivered))].slice(0, MAX_AVAILABLE.files)
    const hidden = [...this.#journal.hidden.keys()].flatMap(file => entryAt(project, relative(cwd, file)) ?? [])
    const runs = newest(hidden.filter(({ path, type }) => type === 'folder' && isInRunFolder(project, `${path}/model`)))
    for (const run of runs.slice(0, MAX_AVAILABLE.runs)) {
      if (paths.length >= MAX_AVAILABLE.files) break
      // A folder that cannot be read has nothing for the script either.
      const entries = await listFolder(join(project, run), ({ path }) => path !== REPLACED_FILES).catch(() => [])
      for (const { path, modified } of entries) if (modified < before) paths.push(join(run, path))
    }
    const isUntouched = (file: string): boolean => existsSync(file) && !this.#journal.rewritten.has(file)
    return (await this.resultsAmong(paths.slice(0, MAX_AVAILABLE.files), snapshot)).filter(({ entry }) =>
      isUntouched(join(cwd, entry.path))
    )
  }

  async #describe(opened: readonly string[], snapshot: Snapshot): Promise<Read[]> {
    const { cwd, project, shared } = this.#folder
    const isLent = (file: string): boolean =>
      file.length > cwd.length && (this.#journal.borrowed.has(file) || (!this.#journal.given.has(file) && isLent(dirname(file))))
    const files = opened.filter(isLent)
    const receipts = files.length === 0 ? [] : await readReceipts(project)
    return files.flatMap(own => {
      const path = own.slice(cwd.length + 1)
      const [file, entry] = [join(project, path), entryAt(project, path)]
      if (entry?.type !== 'file' || shared.some(folder => `${file}/`.startsWith(`${folder}/`))) return []
      if (path.split('/').some(isPrivateName) || hasSecretContent(file, entry)) return []
      if (snapshot.files.get(`project/${path}`)?.entry.isResumed) return []
      const deliveries = receipts.flatMap(({ files }) => files.get(path) ?? [])
      const isLatest = deliveries.some(({ local, version }) => isSameVersion(entry, local) && !version.isPrepared)
      // A job may only have added lines to a file of the user's.
      const isWhollyOfJobs = deliveries.some(({ added }) => added === undefined || added.at === 0)
      return { entry, file, offset: 0, isResult: (isLatest && isWhollyOfJobs) || isInRunFolder(project, path) }
    })
  }
}

/** Returns a result as a snapshot has it. */
export function asEarlier({ entry, file }: Read): Change {
  return { entry: { ...entry, path: `earlier/${entry.path}` }, file, offset: 0, isText: false }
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
