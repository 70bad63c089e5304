import { createReadStream } from 'node:fs'
import { appendFile, stat } from 'node:fs/promises'
import { dirname } from 'node:path'
import { checkFormatVersion, type Logger, silentLogger } from '../../../../common/index.ts'
import { makeFolder } from '../../../../mesh/index.ts'
import { type JobEvent, restoreNaN } from '../../service-types.ts'

/** One event of this node's share of a job, numbered from 1. */
export interface JournalEntry {
  n: number
  /** Milliseconds since 1970 by this node's clock. */
  time: number
  event: JobEvent
}

/** The format version of a line. Each line has its own, because several releases may have appended to one file. */
const VERSION = 1
/** Entries kept in memory; older ones are in the file alone. */
const MAX_MEMORY = 20_000
/** Of those, entries that stay in memory once no more are added. */
const MAX_CLOSED = 1000
/** Bytes at the end of its file that a journal begins from: about as many entries as it keeps in memory. */
const RECENT = 8 * 2 ** 20
/** Characters that wait for a disk that cannot be written; of more the oldest are lost. */
const MAX_WAITING = 2 ** 20

/** What one node's trainers and job actors reported about one job: a file of JSON lines, and whoever follows it. */
export class Journal {
  readonly #path: string
  readonly #logger: Logger
  readonly #entries: JournalEntry[] = []
  readonly #listeners = new Set<() => void>()
  #waiting = ''
  #scheduled = false
  /** Whether the file may end in the middle of a line, which must not swallow the next one. */
  #cut = true
  #failing = false
  #writing: Promise<void> = Promise.resolve()
  #count = 0
  #loaded: Promise<void>
  #closed = false

  constructor(path: string, logger: Logger = silentLogger) {
    this.#path = path
    this.#logger = logger
    // Without its file a journal still serves whoever follows; the node must not end over it.
    this.#loaded = this.#load().catch(() => {})
  }

  /** Adds an event; it is on disk a moment later. */
  add(event: JobEvent): void {
    this.#loaded = this.#loaded.then(() => {
      const entry = { n: ++this.#count, time: Date.now(), event }
      this.#keep(entry)
      this.#waiting += JSON.stringify({ version: VERSION, ...entry }) + '\n'
      this.#schedule()
      for (const listener of this.#listeners) listener()
    })
  }

  /** Resolves once everything added so far is written, or cannot be. */
  async flush(): Promise<void> {
    await this.#loaded
    if (this.#waiting !== '') this.#schedule()
    await this.#writing
  }

  /** Writes what was added. No more will be: readers come to their end. */
  async close(): Promise<void> {
    await this.flush()
    this.#closed = true
    this.#entries.splice(0, Math.max(0, this.#entries.length - MAX_CLOSED))
    for (const listener of this.#listeners) listener()
  }

  /**
   * Entries in order, those of the past first; `undefined` marks the moment where the past ends. Ends when the journal is closed,
   * or at that mark unless `live`.
   */
  async *read(options: { live: boolean; signal?: AbortSignal }): AsyncGenerator<JournalEntry | undefined> {
    await this.flush()
    let next = 1
    let past = true
    for (;;) {
      const first = this.#entries[0]?.n ?? this.#count + 1
      if (next < first) {
        for await (const entry of this.#readFile()) {
          if (entry.n >= first) break
          if (entry.n < next) continue
          yield entry
          next = entry.n + 1
        }
        next = Math.max(next, first)
      }
      while (next <= this.#count) {
        const entry = this.#entries[next - this.#entries[0]!.n]
        if (entry === undefined) break
        next++
        yield entry
      }
      if (next <= this.#count) continue
      if (past) {
        past = false
        yield undefined
        if (!options.live) return
        continue
      }
      if (this.#closed || options.signal?.aborted) return
      await this.#change(options.signal)
    }
  }

  #change(signal?: AbortSignal): Promise<void> {
    return new Promise(resolve => {
      const done = () => {
        this.#listeners.delete(done)
        signal?.removeEventListener('abort', done)
        resolve()
      }
      this.#listeners.add(done)
      signal?.addEventListener('abort', done)
    })
  }

  #keep(entry: JournalEntry): void {
    // Behind a gap, which a full disk may have left, memory begins anew: entries are found by their numbers.
    if (this.#entries.length > 0 && this.#entries.at(-1)!.n !== entry.n - 1) this.#entries.length = 0
    this.#entries.push(entry)
    if (this.#entries.length > MAX_MEMORY) this.#entries.splice(0, MAX_MEMORY / 4)
  }

  async #load(): Promise<void> {
    makeFolder(dirname(this.#path))
    const { size } = await stat(this.#path)
    for await (const entry of this.#readFile(Math.max(0, size - RECENT))) {
      // What was written in part was written again.
      if (entry.n <= this.#count) continue
      this.#count = entry.n
      this.#keep(entry)
    }
  }

  /** Entries of the file, from the first that begins behind `start`. Chunk by chunk, so that the node does other work in between. */
  async *#readFile(start = 0): AsyncGenerator<JournalEntry> {
    let rest = ''
    let warned = false
    try {
      for await (const chunk of createReadStream(this.#path, { start, encoding: 'utf8' })) {
        const lines = (rest + chunk).split('\n')
        rest = lines.pop()!
        for (const line of lines) {
          const stored = parsed(line)
          if (stored === undefined) continue
          const { version, n, time } = stored
          let event: JobEvent
          try {
            checkFormatVersion(`an event in ${this.#path}`, version, VERSION)
            event = restoreNaN(stored.event)
          } catch (error) {
            // The entry keeps its number, so that new entries do not reuse it, and the reader learns that something is missing.
            event = { type: 'log', level: warned ? 'debug' : 'warn', message: (error as Error).message, node: '' }
            warned = true
          }
          yield { n, time, event }
        }
      }
    } catch (error) {
      this.#logger.warn(`past events of a job are left out: ${(error as Error).message}`)
    }
  }

  #schedule(): void {
    if (this.#scheduled) return
    this.#scheduled = true
    this.#writing = this.#writing.then(() => this.#write())
  }

  async #write(): Promise<void> {
    const text = this.#waiting
    this.#waiting = ''
    this.#scheduled = false
    try {
      await appendFile(this.#path, this.#cut ? `\n${text}` : text)
      this.#cut = false
      this.#failing = false
    } catch (error) {
      if (!this.#failing) this.#logger.warn(`events of a job wait in memory until they can be written: ${(error as Error).message}`)
      this.#failing = true
      this.#cut = true
      this.#waiting = (text + this.#waiting).slice(-MAX_WAITING)
    }
  }
}

/** Undefined for a line that was cut short, and for an empty one. */
function parsed(line: string): (JournalEntry & { version?: unknown }) | undefined {
  if (line === '') return undefined
  try {
    const entry = JSON.parse(line)
    return Number.isSafeInteger(entry.n) ? entry : undefined
  } catch {
    return undefined
  }
}
