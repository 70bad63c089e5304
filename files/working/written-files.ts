/** Finds the files that a script has written on one node. Whatever has changed in the job's own folders is the script's. */
import { existsSync, lstatSync, readdirSync } from 'node:fs'
import { basename, dirname, join } from 'node:path'
import { setImmediate as nextTurn } from 'node:timers/promises'
import { copyEntry } from '../projects/attributes.ts'
import { replaceLink } from '../projects/borrowing.ts'
import type { Status } from '../projects/entry.ts'
import {
  ENTRIES_PER_TURN,
  type Entry,
  entryAt,
  IgnoreRules,
  isBorrowed,
  isPrivateName,
  isSecretName,
  type Journal,
  MESH_IGNORE,
  parentsOf
} from '../projects/index.ts'
import { COARSE_TIME_MS, readPart } from '../projects/status.ts'
import { endTurnIfDue } from '../projects/turns.ts'
import { databaseOf } from '../snapshots/databases.ts'
import { isLog } from '../snapshots/logs.ts'
import type { NewVersion } from '../snapshots/snapshot.ts'
import type { Stored } from '../snapshots/stored.ts'
import { isWithheld } from './private-copies.ts'
import { SecretResults } from './secret-results.ts'

export const LISTED = `${MESH_IGNORE} lists it`
export const SECRET = 'it has a secret'
export const PRIVATE_NAME = 'such a name never travels'
export const PRIVATE_COPY = 'it has the content of a file that has not travelled, which --share would send'
/** Python's bytecode, and the temporary files of place.ts. Nobody misses them. */
const UNMENTIONED = /^(__pycache__|\.gradmesh-.*\.part|\.nfs[0-9a-f]{16,})$/
/** A file is taken for text if it has no null byte among this many. */
const SNIFFED_BYTES = 4096

/** A file that differs from the latest snapshot. */
export interface Change extends NewVersion {
  /** Whether it is a log or another text, of which a part is better than nothing. */
  isText: boolean
  /** It becomes the file's base once a snapshot has the change. */
  status?: Status
  /** Whether the file has grown from the snapshot's version, all of which it still has. */
  hasGrown?: boolean
}

export interface Changes {
  changed: Change[]
  removed: string[]
}

/** Is told of a file that no snapshot may have. There is no reason if the user need not know. */
type LeaveOut = (file: string, reason?: string) => void

/** Returns whether an entry, which has a snapshot's path, is no result of the script. */
type IsGiven = (file: string, entry: Entry) => Promise<boolean>

export async function isText({ entry, file }: Stored): Promise<boolean> {
  if (entry.type !== 'file' || entry.bytes === 0 || isLog(entry.path)) return entry.type === 'file' && isLog(entry.path)
  // A file that cannot be read is reported when it is copied.
  await endTurnIfDue()
  return readPart(file, SNIFFED_BYTES)?.includes(0) === false
}

export class WrittenFiles {
  readonly #journal: Journal
  readonly #isGiven: IsGiven
  readonly #rules = new IgnoreRules()
  /** The names in each folder that are not borrowed, so that a data set of links is listed only once. */
  readonly #listings = new Map<string, { changedAt: number; names: string[] }>()
  readonly #secrets = new SecretResults()

  private constructor(journal: Journal, isGiven: IsGiven) {
    this.#isGiven = isGiven
    this.#journal = journal
  }

  static async open(journal: Journal, isGiven: IsGiven): Promise<WrittenFiles> {
    const written = new WrittenFiles(journal, isGiven)
    await journal.read()
    const folders = [...journal.given.keys()].flatMap(file => (basename(file) === MESH_IGNORE ? dirname(file) : []))
    for (const folder of folders.sort()) await written.#rules.read(folder)
    return written
  }

  /** Whether a path in the project stays on its node because it is a download, a cache, a secret, or a copy of a private file. */
  async isLocal(file: string, entry: Entry): Promise<boolean> {
    return this.#isUnwanted(file, entry) || isWithheld(this.#journal, file, entry) || (await this.#secrets.has(file, entry))
  }

  /** Whether the script has made a name that never travels on the way to a path in the project. That is never the user's own `.git`. */
  hasPrivateName(cwd: string, path: string): boolean {
    const outermost = [...parentsOf(path), path].find(own => isPrivateName(basename(own)))
    return outermost !== undefined && this.#journal.given.get(join(cwd, outermost)) !== 0
  }

  async isSecret(file: string, entry: Entry): Promise<boolean> {
    return entry.path.split('/').some(isSecretName) || (await this.#secrets.has(file, entry))
  }

  /**
   * Returns what the job has written in a folder, including what snapshots have put there.
   *
   * @param top - the first part of the returned paths
   * @param leaveOut - without it, downloads, caches and secrets are returned too
   */
  async find(root: string, top: string, leaveOut?: LeaveOut): Promise<Stored[]> {
    const found: Stored[] = []
    let visited = 0
    const visit = async (own: string): Promise<'borrowed' | undefined> => {
      if (++visited % ENTRIES_PER_TURN === 0) await nextTurn()
      const [file, entry] = [join(root, own), entryAt(root, own)]
      if (entry === undefined) return void (own.includes('\uFFFD') && leaveOut?.(file, 'the name is not UTF-8'))
      if (isBorrowed(entry.target)) return leaveOut && (await this.#copyIfMoved(file, entry.target!)) ? await visit(own) : 'borrowed'
      // SQLite makes the index of a log again.
      if (own.endsWith('-shm') && databaseOf(file) !== undefined) return
      if (own !== '' && !(await this.#isGiven(file, { ...entry, path: join(top, own) }))) {
        if (leaveOut && top !== 'output' && isPrivateName(basename(own))) return void leaveOut(file, PRIVATE_NAME)
        if (leaveOut && this.#isUnwanted(file, entry)) return void leaveOut(file, this.#isCache(file, own) ? undefined : LISTED)
        if (leaveOut && (await this.isSecret(file, { ...entry, path: basename(own) }))) return void leaveOut(file, SECRET)
        found.push({ entry: { ...entry, path: join(top, own) }, file, offset: 0 })
      }
      if (entry.type !== 'folder') return
      // Replacing a borrowed link keeps the folder's time of modification.
      const changedAt = lstatSync(file, { throwIfNoEntry: false })?.ctimeMs ?? 0
      const [known, isSettled] = [this.#listings.get(file), Date.now() - changedAt > COARSE_TIME_MS]
      const listed = known?.changedAt === changedAt ? known.names : namesIn(file, leaveOut)
      const names: string[] = []
      for (const name of listed) if ((await visit(join(own, name))) !== 'borrowed') names.push(name)
      if (isSettled && names.length < listed.length) this.#listings.set(file, { changedAt, names })
    }
    await this.#journal.read()
    await visit('')
    return found
  }

  #isUnwanted(file: string, { path, type }: Entry): boolean {
    return this.#isCache(file, path) || this.#rules.ignores(file, type === 'folder')
  }

  #isCache(file: string, path: string): boolean {
    // Each process of `map` in Hugging Face's datasets adds its number to the name.
    return path.split('/').includes('.cache') || this.#journal.cached.has(file.replace(/_\d+_of_\d+(?=\.arrow$)/, ''))
  }

  /** A script that renames a borrowed file, or its folder, has made a file with that content. */
  async #copyIfMoved(link: string, target: string): Promise<boolean> {
    const work = dirname(this.#journal.path)
    if (this.#journal.borrowed.has(link) || join(target).startsWith(`${work}/`) || !existsSync(link)) return false
    // The script may have just replaced a linked folder with a folder of links.
    await this.#journal.read()
    if (this.#journal.borrowed.has(link)) return false
    const temporary = join(work, crypto.randomUUID())
    await copyEntry(target, temporary)
    replaceLink(link, temporary)
    return true
  }
}

function namesIn(folder: string, leaveOut?: LeaveOut): string[] {
  try {
    return readdirSync(folder).filter(name => !UNMENTIONED.test(name))
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code === 'EACCES') leaveOut?.(folder, 'it cannot be read')
    return []
  }
}
