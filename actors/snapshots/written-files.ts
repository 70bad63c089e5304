/**
 * Finds the files that a script has written on one node.
 *
 * The project's copy and `job.output_dir` belong to the job, so they are searched. The project's original folder is not: it may hold large
 * data sets, and the user and other jobs write there too. Only the paths in the script's journal count there (see
 * python/gradmesh_engine/files/writes.py).
 */
import { lstatSync, readdirSync } from 'node:fs'
import { open, readFile } from 'node:fs/promises'
import { basename, dirname, join, relative } from 'node:path'
import { setImmediate as nextTurn } from 'node:timers/promises'
import ignore, { type Ignore } from 'ignore'
import { ENTRIES_PER_TURN, type Entry, entryAt, isPrivateName, type ProjectCopy } from '../projects/index.ts'
import { isLog } from './logs.ts'
import { isSameVersion } from './place.ts'
import type { Stored } from './snapshot.ts'

export const OUTSIDE_PROJECT = "it is outside the project's folder"
/** Python's caches, and the temporary files of place.ts. Nobody misses them, so they are not named as left out. */
const UNMENTIONED = /^(__pycache__|\.cache|\.gradmesh-.*\.part|\.nfs[0-9a-f]{16,})$/
/** A file is taken for text if it has no null byte among this many. */
const SNIFFED_BYTES = 4096

/** A file that differs from the latest snapshot. */
export interface Change extends Stored {
  /** Whether it is a log or another text, of which a part is better than nothing. */
  isText: boolean
}

export interface Folders extends ProjectCopy {
  /** The trainer's `job.output_dir`. */
  output?: string | undefined
}

export async function isText({ entry, file }: Stored): Promise<boolean> {
  if (entry.type !== 'file' || entry.bytes === 0 || isLog(entry.path)) return entry.type === 'file' && isLog(entry.path)
  // A file that cannot be read is reported when it is copied.
  const handle = await open(file).catch(() => undefined)
  try {
    const read = await handle?.read({ buffer: Buffer.alloc(SNIFFED_BYTES) })
    return read?.buffer.subarray(0, read.bytesRead).includes(0) === false
  } finally {
    await handle?.close()
  }
}

export class WrittenFiles {
  /** The project's entries as they were submitted, by their paths in a snapshot. */
  readonly submitted: ReadonlyMap<string, Entry>
  readonly #folders: Folders
  readonly #journal: string
  readonly #since: number
  readonly #leaveOut: (path: string, reason: string) => void
  readonly #rules = new Map<string, Ignore>()
  /** The journal's paths in the original folder, each with the number of levels below it that count too. */
  readonly #noted = new Map<string, number>()
  #journalBytes = 0

  /** @param folders - real paths @param since - when the job was submitted */
  constructor(folders: Folders, journal: string, submitted: Entry[], since: number, leaveOut: (path: string, reason: string) => void) {
    this.#folders = folders
    this.#journal = journal
    this.#since = since
    this.#leaveOut = leaveOut
    this.submitted = new Map(submitted.map(entry => [`project/${entry.path}`, entry]))
  }

  async readRules(): Promise<void> {
    for (const { path, type } of this.submitted.values()) {
      if (basename(path) !== '.meshignore' || type !== 'file') continue
      const text = await readFile(join(this.#folders.source, path), 'utf8')
      this.#rules.set(join('project', dirname(path), '/'), ignore({ ignorecase: false }).add(text.split(/\r?\n/)))
    }
  }

  /** Whether the script has written to this path in the original folder, as far as the last search knows. */
  isNoted(file: string): boolean {
    return this.#noted.has(file)
  }

  /** Returns what the script has written, by the paths in a snapshot. It includes what earlier snapshots have put into the job's folders. */
  async find(): Promise<Map<string, Stored>> {
    const { source, cwd, output } = this.#folders
    const found = new Map<string, Stored>()
    let visited = 0
    const visit = async (root: string, prefix: string, own: string, levels: number, isNoted = false): Promise<void> => {
      if (++visited % ENTRIES_PER_TURN === 0) await nextTurn()
      const [path, file] = [join(prefix, own), join(root, own)]
      const entry = entryAt(root, own)
      if (entry === undefined) return own.includes('\uFFFD') ? this.#leaveOut(path, 'the name is not UTF-8') : undefined
      const isOriginal = root === cwd && cwd !== source
      const isOld = isOriginal
        ? !isNoted && (lstatSync(file, { throwIfNoEntry: false })?.ctimeMs ?? 0) < this.#since
        : isSameVersion(entry, this.submitted.get(path))
      const isLinkToOriginal = root === source && entry.target === join(cwd, own)
      if (isLinkToOriginal || (isOld && (isOriginal || entry.type !== 'folder'))) return
      if (own !== '' && !isOld) {
        if (!this.#accepts(path, entry)) return
        if (entry.modified >= (found.get(path)?.entry.modified ?? 0)) found.set(path, { entry: { ...entry, path }, file, offset: 0 })
      }
      if (entry.type !== 'folder' || levels === 0 || (isOriginal && entry.modified < this.#since && levels === 1)) return
      for (const name of this.#namesIn(file, path)) {
        if (!UNMENTIONED.test(name)) await visit(root, prefix, join(own, name), levels - 1)
      }
    }
    await this.readJournal()
    for (const [file, levels] of this.#noted) await visit(cwd, 'project', relative(cwd, file), levels, true)
    await visit(source, 'project', '', Number.POSITIVE_INFINITY)
    if (output !== undefined) await visit(output, 'output', '', Number.POSITIVE_INFINITY)
    return found
  }

  /** Reads the records that have been added. Each has a letter, a path and a null byte. */
  async readJournal(): Promise<void> {
    const { source, cwd } = this.#folders
    const added = (await readFile(this.#journal)).subarray(this.#journalBytes)
    const complete = added.subarray(0, added.lastIndexOf(0) + 1)
    this.#journalBytes += complete.length
    for (const record of String(complete).split('\0').slice(0, -1)) {
      const [kind, file] = [record[0], record.slice(1)]
      if (kind === 'o') this.#leaveOut(file, OUTSIDE_PROJECT)
      if (kind === 'o' || cwd === source || !file.startsWith(join(cwd, '/'))) continue
      // The job's own folder may be inside the project. A stand-in for the project is inside the job's folder instead.
      const jobFolder = join(dirname(this.#journal), '/')
      if (file.startsWith(jobFolder) && !cwd.startsWith(jobFolder)) continue
      const parts = relative(cwd, file).split('/')
      if (parts.some(part => UNMENTIONED.test(part))) continue
      const levels = kind === 't' ? Number.POSITIVE_INFINITY : Number(kind === 'd')
      this.#noted.set(file, Math.max(levels, this.#noted.get(file) ?? 0))
    }
  }

  #namesIn(folder: string, path: string): string[] {
    try {
      return readdirSync(folder)
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code === 'EACCES') this.#leaveOut(path, 'it cannot be read')
      return []
    }
  }

  #accepts(path: string, { type }: Entry): boolean {
    if (!path.startsWith('project/')) return true
    let isIgnored = false
    for (const [folder, rules] of this.#rules) {
      if (!path.startsWith(folder)) continue
      const result = rules.test(path.slice(folder.length) + (type === 'folder' ? '/' : ''))
      isIgnored = result.ignored || (isIgnored && !result.unignored)
    }
    const isPrivate = path.split('/').some(isPrivateName)
    if (isIgnored || isPrivate) this.#leaveOut(path, isIgnored ? '.meshignore lists it' : 'such a name never travels')
    return !isIgnored && !isPrivate
  }
}
