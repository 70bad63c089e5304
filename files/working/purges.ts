/** Tells a script's deletions from those of somebody who clears a node's disk, which must not reach the user's project. */
import { basename, dirname, join } from 'node:path'
import type { Journal } from '../projects/index.ts'
import { entryOf, targetOf } from '../projects/listing.ts'
import { processesIn } from '../snapshots/open-files.ts'

/** The audit hook touches this file in the private folder when the script starts a program. */
const PROGRAM_MARKER = 'program'
/** A program that was started this long before the last snapshot may have deleted a file and ended since. */
const PROGRAM_MS = 3_600_000
/** SQLite deletes these itself. */
const DATABASE_FILE = /-(wal|shm|journal)$/

export class Purges {
  readonly #journal: Journal
  /** The files that native code has written, and may delete as well. */
  readonly #native = new Set<string>()
  #checkedAt = Date.now()

  constructor(journal: Journal) {
    this.#journal = journal
  }

  noteWritten(file: string): void {
    if (!this.#journal.rewritten.has(file) && !this.#journal.appended.has(file)) this.#native.add(file)
  }

  /** Returns those of some missing files that neither the script nor one of its programs can have deleted. */
  async among(missing: readonly string[]): Promise<Set<string>> {
    const { removed, moved, watched, path } = this.#journal
    const since = this.#checkedAt - PROGRAM_MS
    this.#checkedAt = Date.now()
    // The hook writes its record before the file goes.
    if (missing.length > 0) await this.#journal.read()
    const isMoved = (file: string): boolean => file !== '/' && (moved.has(file) || isMoved(dirname(file)))
    const unexplained = missing.filter(file => !(this.#native.has(file) || removed.has(file) || isMoved(file) || DATABASE_FILE.test(file)))
    if (unexplained.length === 0 || watched.size === 0) return new Set()
    const startedAt = entryOf(join(dirname(path), PROGRAM_MARKER))?.modified
    const isProgram = (pid: string): boolean => !basename(targetOf(`/proc/${pid}/exe`) ?? '').startsWith('python')
    const mayBeOfProgram = startedAt !== undefined && (startedAt > since || processesIn(dirname(path)).some(isProgram))
    return new Set(mayBeOfProgram ? [] : unexplained)
  }
}
