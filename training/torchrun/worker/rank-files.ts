import { mkdir, readdir, rm } from 'node:fs/promises'
import { basename, join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import { isLog, openForWriting, type WorkingFolder } from '../../../files/index.ts'
import type { Request, Restored, Writing } from './calls.ts'

/** A search is followed by a pause of this many times its duration, so that a large project costs little. */
const PAUSE_PER_SEARCH = 20
/** A poll reports the previous result if a search takes longer. */
const SEARCH_WAIT_MS = 1000
/** A poll names at most this many files. */
const MAX_WRITTEN = 1000

/** Watches the working folder of one node's ranks for their leader, and the barriers at which they wait for their files. */
export class RankFiles {
  readonly working: WorkingFolder
  /** A rank that waits at a barrier has a file in this folder. See python/gradmesh_engine/files/barriers.py. */
  readonly barriers: string
  readonly #reports: string
  #writing: Writing = 'nothing'
  #written: string[] = []
  /** The binary files that had changed at the last search. */
  #signature = ''
  #search: Promise<void> | undefined
  #searchAt = 0
  readonly #afterSearch: () => Promise<void>

  constructor(working: WorkingFolder, jobFolder: string, afterSearch = async () => {}) {
    this.#afterSearch = afterSearch
    this.working = working
    this.barriers = join(jobFolder, '.barriers')
    this.#reports = join(jobFolder, '.alone')
  }

  /** Returns the file that a rank creates if it would train alone, or fills with another reason to stop. See python/gradmesh_engine/compat/ranks.py. */
  reportOf(rank: number): string {
    return join(this.#reports, String(rank))
  }

  /** With `discards`, the script has been stopped, so that what no snapshot has may be incomplete. */
  async update({ id, discards, inBackground }: Request<'updateFiles'>): Promise<Restored> {
    if (inBackground) await this.working.update(id ?? this.working.awaitedId, { priority: 'background' })
    await this.working.update(id, { changes: discards ? 'discard' : undefined })
    if (discards) {
      for (const folder of [this.barriers, this.#reports]) {
        await rm(folder, { recursive: true, force: true })
        await mkdir(folder)
      }
      this.#writing = 'nothing'
      this.#written = []
    }
    return { id: this.working.snapshot.id }
  }

  async save({ after, isSettled, isLast = false, inBackground }: Request<'saveFiles'>, generation: number): Promise<string | null> {
    await this.#search
    await this.working.journal.read()
    await this.#afterSearch()
    if (inBackground) await this.working.update(after ?? this.working.awaitedId, { priority: 'background' })
    const options = { after, isSettled, isLast, generation, keepsCount: true, awaitsCopies: true }
    const id = inBackground ? (await this.working.take(options))?.id : await this.working.save(options)
    this.#writing = 'nothing'
    this.#written = []
    return id ?? null
  }

  /** @param isUrgent - whether to search now, however long the last search has taken */
  async poll(isUrgent = false): Promise<{ writing: Writing; written: string[]; barriers: string[] }> {
    if (isUrgent || performance.now() >= this.#searchAt) this.#search ??= this.#find()
    await Promise.race([this.#search, sleep(SEARCH_WAIT_MS, undefined, { ref: false })])
    return { writing: this.#writing, written: this.#written, barriers: await readdir(this.barriers) }
  }

  async release(barriers: readonly string[]): Promise<void> {
    for (const name of barriers) await rm(join(this.barriers, basename(name)), { force: true })
  }

  async #find(): Promise<void> {
    const started = performance.now()
    try {
      const { changed, removed } = await this.working.changes()
      await this.#afterSearch()
      const written = changed.filter(({ entry }) => entry.type === 'file' && !entry.appended && !isLog(entry.path))
      this.#written = written.slice(0, MAX_WRITTEN).map(({ entry }) => entry.path)
      const binary = changed.filter(({ entry, isText }) => entry.type === 'file' && !isText)
      const signature = JSON.stringify(binary.map(({ entry }) => entry))
      const files = new Set(binary.map(({ file }) => file))
      if (binary.length === 0) this.#writing = changed.length + removed.length > 0 ? 'text' : 'nothing'
      else if (signature !== this.#signature) this.#writing = 'busy'
      else this.#writing = (await openForWriting(path => files.has(path))).size > 0 ? 'busy' : 'done'
      this.#signature = signature
    } catch {
      // The snapshot that this causes reports the error.
      this.#writing = 'text'
    } finally {
      this.#searchAt = performance.now() + PAUSE_PER_SEARCH * (performance.now() - started)
      this.#search = undefined
    }
  }
}
