import { open } from 'node:fs/promises'
import { DatabaseSync, type StatementSync } from 'node:sqlite'
import { checkFormatVersion, InUseError, InvalidParametersError, MalformedError } from '../../common/index.ts'
import { DamagedStateError, STATE_FILE } from './damage.ts'
import { PROBE_BYTES } from './writable.ts'

/** The maximum size of one value. */
const MAX_VALUE_BYTES = 16 * 1024 * 1024

/** The most that SQLite caches. The default of 2 MB is too little for the inner pages of a table with many actors. */
const CACHE_KIB = 16 * 1024

/**
 * The version of the state folder's format, stored as SQLite's `user_version`. SQLite's default of 0 means version 1. Raise it with every
 * release that stores something which the previous one would misread or delete. Version 2 has the ended jobs that retention keeps.
 */
const FORMAT_VERSION = 2

/** SQLite's primary result codes for a lock, for a damaged file, and for a write that the system has refused. */
const BUSY_CODES = [5, 6]
const DAMAGE_CODES = [11, 26]
const WRITE_FAILURE_CODES = [8, 10, 13]

/** A durable map in one namespace. A change is on disk when the call returns, except within {@link Store.deferFlush}. */
export interface KeyValue {
  get(key: string): Uint8Array | undefined
  /** @throws InvalidParametersError when the value is larger than 16 MiB */
  put(key: string, value: Uint8Array): void
  delete(key: string): void
  /** Applies several changes atomically. A value of undefined deletes the key. */
  write(changes: Iterable<[string, Uint8Array | undefined]>): void
  /** All pairs, ordered by key. */
  entries(): [string, Uint8Array][]
  /** The first `limit` keys that are greater than `after` and less than `before`. Keys are ordered by their UTF-8 bytes. */
  keysBetween(after: string, before: string, limit?: number): string[]
}

/**
 * The database in a state folder. SQLite's exclusive mode holds a kernel lock on the file while it is open, so the folder is released
 * however the process exits.
 */
export class Store {
  /** The number of writes since the file was opened. */
  changes = 0
  readonly #database: DatabaseSync
  readonly #get: StatementSync
  readonly #put: StatementSync
  readonly #delete: StatementSync
  readonly #entries: StatementSync
  readonly #keysBetween: StatementSync
  readonly #name: string
  readonly #logFile: string
  /** The last flush that was requested, and the one that has not begun yet. */
  #lastFlush: Promise<unknown> = Promise.resolve()
  #nextFlush: Promise<void> | undefined
  #open = true
  #damaged = false
  #writeFailed = false
  #isLogInDoubt = false

  /**
   * @param name - what messages call the file
   * @throws DamagedStateError if the file is no database or has been cut short
   * @throws InUseError when another process holds `file`
   * @throws MalformedError if a newer release has written `file`, which is then left as it is
   */
  constructor(file: string, name: string = file) {
    this.#name = name
    this.#logFile = `${file}-wal`
    const database = new DatabaseSync(file, { timeout: 0 })
    try {
      database.exec('PRAGMA locking_mode = EXCLUSIVE')
      const version = database.prepare('PRAGMA user_version').get()?.['user_version']
      checkFormatVersion(`the state file ${name}`, version === 0 ? undefined : version, FORMAT_VERSION)
      database.exec('PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL')
      database.exec(`PRAGMA cache_size = -${CACHE_KIB}`)
      database.exec(
        'BEGIN EXCLUSIVE; CREATE TABLE IF NOT EXISTS kv (namespace TEXT, key TEXT, value BLOB, PRIMARY KEY (namespace, key)) WITHOUT ROWID'
      )
      if (version === 0) database.exec('PRAGMA user_version = 1')
      database.exec('COMMIT')
    } catch (error) {
      database.close()
      if (error instanceof MalformedError) throw error
      if (hasCode(error, DAMAGE_CODES)) throw this.#explain(error)
      if (hasCode(error, BUSY_CODES)) throw new InUseError(`the state file ${file} is held by another process`)
      throw new InvalidParametersError(`the state file ${name} cannot be opened: ${(error as Error).message}`, { cause: error })
    }
    this.#database = database
    this.#get = database.prepare('SELECT value FROM kv WHERE namespace = ? AND key = ?')
    this.#put = database.prepare('INSERT INTO kv VALUES (?, ?, ?) ON CONFLICT DO UPDATE SET value = excluded.value')
    this.#delete = database.prepare('DELETE FROM kv WHERE namespace = ? AND key = ?')
    this.#entries = database.prepare('SELECT key, value FROM kv WHERE namespace = ? ORDER BY key')
    this.#keysBetween = database.prepare('SELECT key FROM kv WHERE namespace = ? AND key > ? AND key < ? ORDER BY key LIMIT ?')
  }

  kv(namespace: string): KeyValue {
    const put = (key: string, value: Uint8Array) => {
      if (value.byteLength > MAX_VALUE_BYTES) {
        throw new InvalidParametersError(
          `${namespace}/${key} has ${value.byteLength} bytes; the state folder stores at most ${MAX_VALUE_BYTES} per key`
        )
      }
      this.#put.run(namespace, key, value)
      this.changes++
    }
    const remove = (key: string): void => {
      this.#delete.run(namespace, key)
      this.changes++
    }
    const watched =
      <Arguments extends unknown[], Result>(operation: (...args: Arguments) => Result) =>
      (...args: Arguments): Result => {
        try {
          return operation(...args)
        } catch (error) {
          throw this.#explain(error)
        }
      }
    return {
      get: watched(key => this.#get.get(namespace, key)?.['value'] as Uint8Array | undefined),
      put: watched(put),
      delete: watched(remove),
      write: watched(changes => {
        this.#database.exec('BEGIN IMMEDIATE')
        try {
          for (const [key, value] of changes) {
            if (value === undefined) remove(key)
            else put(key, value)
          }
          this.#database.exec('COMMIT')
        } catch (error) {
          rollBack(this.#database)
          throw error
        }
      }),
      entries: watched(() => this.#entries.all(namespace).map(row => [row['key'] as string, row['value'] as Uint8Array])),
      // SQLite takes a negative limit to mean none.
      keysBetween: watched((after: string, before: string, limit: number = -1) =>
        this.#keysBetween.all(namespace, after, before, limit).map(row => row['key'] as string)
      )
    }
  }

  /**
   * Runs `write` at once, and resolves when its changes are on disk. The event loop does not wait for that, which takes seconds on a busy
   * disk. Meanwhile the changes can be read and survive a crash of the process, but not a power cut.
   *
   * @throws the error of `write`, at once
   */
  deferFlush(write: () => void): Promise<void> {
    if (!this.#open) return Promise.reject(new InvalidParametersError(`the state file ${this.#name} is closed`))
    this.#database.exec('PRAGMA synchronous = NORMAL')
    try {
      write()
    } finally {
      this.#database.exec('PRAGMA synchronous = FULL')
    }
    this.#nextFlush ??= this.#lastFlush.then(() => this.#flushLog())
    // The callers get the error of their own flush.
    this.#lastFlush = this.#nextFlush.catch(() => {})
    return this.#nextFlush
  }

  /** Closing a second descriptor of the database would release its lock, but the write-ahead log has none. */
  async #flushLog(): Promise<void> {
    this.#nextFlush = undefined
    try {
      const log = await open(this.#logFile, 'r+')
      await log.datasync().finally(() => log.close())
    } catch (error) {
      // Closing the database has flushed the log and deleted it.
      if (!this.#open && (error as NodeJS.ErrnoException).code === 'ENOENT') return
      this.#isLogInDoubt = this.#writeFailed = true
    }
    this.#replaceDoubtfulLog()
  }

  /** After a failed flush, another one may succeed without writing anything. A checkpoint writes the changes again, into the database. */
  #replaceDoubtfulLog(): void {
    if (this.#isLogInDoubt) this.#database.exec('PRAGMA wal_checkpoint(TRUNCATE)')
    this.#isLogInDoubt = false
  }

  /** Raises the format version to this release's. */
  markMigrated(): void {
    if (this.#database.prepare('PRAGMA user_version').get()?.['user_version'] === FORMAT_VERSION) return
    this.#database.exec(`PRAGMA user_version = ${FORMAT_VERSION}`)
  }

  isEmpty(): boolean {
    try {
      return this.#database.prepare('SELECT 1 FROM kv LIMIT 1').get() === undefined
    } catch (error) {
      throw this.#explain(error)
    }
  }

  /** Reads every page, and returns the first inconsistency. @throws DamagedStateError if SQLite cannot even do that */
  findDamage(): string | undefined {
    try {
      const verdict = String(this.#database.prepare('PRAGMA quick_check(1)').get()?.['quick_check'])
      return verdict === 'ok' ? undefined : verdict.split('\n').at(-1)
    } catch (error) {
      throw this.#explain(error)
    }
  }

  /** Returns why the database cannot be relied on. After a write has failed, it tries one of its own until that succeeds. */
  fault(): string | undefined {
    if (this.#damaged) return `${STATE_FILE} is damaged`
    if (!this.#writeFailed || !this.#open) return undefined
    try {
      this.#replaceDoubtfulLog()
      const meta = this.kv('meta')
      meta.put('write-test', new Uint8Array(PROBE_BYTES))
      meta.delete('write-test')
      this.#writeFailed = false
      return undefined
    } catch (error) {
      return this.#damaged ? this.fault() : (error as Error).message
    }
  }

  /** Notes what an operation's error says about the file, and returns the error to throw. */
  #explain(error: unknown): unknown {
    if (hasCode(error, WRITE_FAILURE_CODES)) this.#writeFailed = true
    if (!hasCode(error, DAMAGE_CODES)) return error
    this.#damaged = true
    return new DamagedStateError(this.#name, `is damaged (${(error as Error).message})`, { cause: error })
  }

  close(): void {
    if (!this.#open) return
    this.#open = false
    this.#database.close()
  }
}

function rollBack(database: DatabaseSync): void {
  try {
    database.exec('ROLLBACK')
  } catch {
    // If the disk is full, SQLite has already rolled back and refuses to do so again.
  }
}

function hasCode(error: unknown, codes: number[]): boolean {
  const code = (error as { errcode?: number }).errcode
  return code !== undefined && codes.includes(code & 0xff)
}
