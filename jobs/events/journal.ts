import { EventEmitter, once } from 'node:events'
import { createReadStream } from 'node:fs'
import { appendFile, stat } from 'node:fs/promises'
import { dirname } from 'node:path'
import pLimit from 'p-limit'
import { checkFormatVersion, type Logger, silentLogger } from '../../common/index.ts'
import { makeFolder } from '../../mesh/index.ts'
import { type JobEvent, restoreNaN } from '../types.ts'

/** One event that this node recorded for a job. Entries are numbered from 1. */
export interface JournalEntry {
  n: number
  /** Milliseconds since 1970 by this node's clock. */
  time: number
  event: JobEvent
}

export interface ReadOptions {
  live: boolean
  /** The reader has the metrics, values and printed lines up to the first entry of this time, so they need not be read from the file. */
  since?: number
  signal?: AbortSignal
}

/** Captures the number and the time of a line. Most lines can be skipped by these, which is far cheaper than parsing them. */
const LINE_START = /^\{"version":\d+,"n":(\d+),"time":(\d+),/
const FREQUENT_EVENT = /"event":\{"type":"(metrics|values)"|"printed":\{/

/** The format version of a line. Each line has its own, because several releases may have appended to one file. */
const VERSION = 1
/** The limit on entries in memory. Older entries are only in the file. */
const MAX_ENTRIES = 20_000
/** The number of entries that stay in memory after the journal is closed. */
const MAX_ENTRIES_WHEN_CLOSED = 1000
/** How much of the end of its file a journal loads. That is about as many entries as it keeps in memory. */
const LOADED_BYTES = 8 * 2 ** 20
/** The limit on text that is buffered while the disk cannot be written. Beyond it the oldest text is dropped. */
const MAX_UNWRITTEN_CHARS = 2 ** 20

/** Records the events that this node's trainers and coordinator report for one job in a file of JSON lines, and streams them to readers. */
export class Journal {
  readonly #path: string
  readonly #logger: Logger
  readonly #entries: JournalEntry[] = []
  /** Emits `change` when an entry is added and when the journal is closed. */
  readonly #changes = new EventEmitter().setMaxListeners(0)
  readonly #writes = pLimit(1)
  #unwritten = ''
  /** Whether the file may end in a partial line. The next write then starts with a newline, so that its first entry stays readable. */
  #mayEndMidLine = true
  #failing = false
  #count = 0
  /** The file is loaded on first use, because a node keeps many ended jobs that nobody looks at. */
  #loaded: Promise<void> | undefined
  #closed = false

  constructor(path: string, logger: Logger = silentLogger) {
    this.#path = path
    this.#logger = logger
    try {
      makeFolder(dirname(path))
    } catch {
      // A journal works from memory if its file is unusable, and `#write` logs that.
    }
  }

  /** Adds an event. It is written to disk asynchronously. */
  add(event: JobEvent): void {
    this.#loaded = this.#open().then(() => {
      const entry = { n: ++this.#count, time: Date.now(), event }
      this.#keep(entry)
      this.#unwritten += JSON.stringify({ version: VERSION, ...entry }) + '\n'
      if (this.#writes.pendingCount === 0) void this.#writes(() => this.#write())
      this.#changes.emit('change')
    })
  }

  /** Resolves once all events added so far have been written, or the write has failed. */
  async flush(): Promise<void> {
    await this.#loaded
    await this.#writes(() => this.#write())
  }

  /** Flushes the journal and ends all live readers. Call it after the last event. */
  async close(): Promise<void> {
    await this.flush()
    this.#closed = true
    this.#entries.splice(0, Math.max(0, this.#entries.length - MAX_ENTRIES_WHEN_CLOSED))
    this.#changes.emit('change')
  }

  /** Undoes {@link close} for later readers. */
  reopen(): void {
    this.#closed = false
  }

  /** Frees the memory of a closed journal. Later readers get all entries from the file. */
  release(): void {
    if (this.#closed && this.#unwritten === '') this.#entries.length = 0
  }

  /**
   * Yields all entries in order, with one `undefined` between the history and the live entries. It ends when the journal is closed, or
   * after the history if `live` is false.
   */
  async *read(options: ReadOptions): AsyncGenerator<JournalEntry | undefined> {
    await this.#open()
    await this.flush()
    let next = 1
    let past = true
    let { since = 0 } = options
    /** A reader that falls behind the entries in memory continues in the file where it has left it. */
    const position = { byte: 0 }
    const isSkipped = (line: string): boolean => {
      const [, n, time] = LINE_START.exec(line) ?? []
      if (Number(time) >= since) since = 0
      return Number(n) < next || (Number(time) < since && FREQUENT_EVENT.test(line))
    }
    for (;;) {
      const first = this.#entries[0]?.n ?? this.#count + 1
      if (next < first) {
        for await (const entry of this.#readFile(position, isSkipped)) {
          if (entry.n >= first) break
          if (entry.n < next) continue
          yield entry
          next = entry.n + 1
        }
        next = Math.max(next, first)
      }
      while (next <= this.#count) {
        const entry = this.#entries[next - (this.#entries[0]?.n ?? 0)]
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
      // This rejects only when the signal is aborted, which the next round notices.
      await once(this.#changes, 'change', { signal: options.signal }).catch(() => {})
    }
  }

  #keep(entry: JournalEntry): void {
    // Entries are indexed by number, so memory must hold a contiguous range. A full disk may have left a gap in the file.
    if (this.#entries.length > 0 && this.#entries.at(-1)!.n !== entry.n - 1) this.#entries.length = 0
    this.#entries.push(entry)
    if (this.#entries.length > MAX_ENTRIES) this.#entries.splice(0, MAX_ENTRIES / 4)
  }

  #open(): Promise<void> {
    // A new job has no file yet.
    this.#loaded ??= this.#load().catch(() => {})
    return this.#loaded
  }

  async #load(): Promise<void> {
    const { size } = await stat(this.#path)
    for await (const entry of this.#readFile({ byte: Math.max(0, size - LOADED_BYTES) })) {
      // A write that failed partway was repeated, so the file may contain an entry twice.
      if (entry.n <= this.#count) continue
      this.#count = entry.n
      this.#keep(entry)
    }
  }

  /**
   * Yields the entries that begin at or after `position`, and moves that past each chunk whose entries have all been taken. It reads in
   * chunks, so that it does not block the event loop.
   */
  async *#readFile(position: { byte: number }, isSkipped?: (line: string) => boolean): AsyncGenerator<JournalEntry> {
    let rest = Buffer.alloc(0)
    let warned = false
    try {
      for await (const chunk of createReadStream(this.#path, { start: position.byte })) {
        const bytes = Buffer.concat([rest, chunk])
        const end = bytes.lastIndexOf('\n') + 1
        rest = bytes.subarray(end)
        for (const line of bytes.toString('utf8', 0, end).split('\n')) {
          const stored = isSkipped?.(line) ? undefined : parsed(line)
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
        position.byte += end
      }
    } catch (error) {
      this.#logger.warn(`cannot read the earlier events of a job: ${(error as Error).message}`)
    }
  }

  async #write(): Promise<void> {
    const text = this.#unwritten
    if (text === '') return
    this.#unwritten = ''
    try {
      await appendFile(this.#path, this.#mayEndMidLine ? `\n${text}` : text)
      this.#mayEndMidLine = false
      this.#failing = false
    } catch (error) {
      if (!this.#failing) this.#logger.warn(`cannot write the events of a job, so they wait in memory: ${(error as Error).message}`)
      this.#failing = true
      this.#mayEndMidLine = true
      this.#unwritten = (text + this.#unwritten).slice(-MAX_UNWRITTEN_CHARS)
    }
  }
}

/** Parses one line of the file. Returns undefined if the line is empty or truncated. */
function parsed(line: string): (JournalEntry & { version?: unknown }) | undefined {
  if (line === '') return undefined
  try {
    const entry = JSON.parse(line)
    return Number.isSafeInteger(entry.n) ? entry : undefined
  } catch {
    return undefined
  }
}
