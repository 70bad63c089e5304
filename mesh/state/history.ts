// While a node writes to its folder, it stores a new mark every second, and then sends it to its peers. They show it the last one whenever
// it connects. A folder that lacks such a mark has gone back in time.
import { randomBytes } from 'node:crypto'
import { statSync, utimesSync } from 'node:fs'
import { checkFormatVersion } from '../../common/index.ts'
import type { KeyValue } from './store.ts'

const KEY = 'history'
const FORMAT_VERSION = 1
/** Marks from before this many runs are taken to be part of the history. */
const MAX_RUNS = 32

/** A point in the history of a state folder. It is on the folder's disk before any other node hears of it. */
export interface Mark {
  /** When the run began, in milliseconds since 1970. It increases from run to run, even if the clock is set back. */
  started: number
  /** A random id of the run. */
  run: string
  /** Counts the marks of the run. It is 0 until another node has been given one. */
  step: number
}

/**
 * Why a folder may lack votes that its node has cast. It is `copied` if it is a copy of a folder that was in use, and `outdated` if another
 * node has seen a mark that it does not have.
 */
export type Behind = 'copied' | 'outdated'

interface Stored {
  format: number
  /** The last mark of each run, the current run last. */
  runs: Mark[]
  /** Marks of runs that began before this time say nothing about the folder. */
  horizon: number
  behind?: Behind | undefined
  /** The creation time of the database file. It is only stored while the folder is in use. */
  born?: string | undefined
}

/** Records the runs of a state folder, so that one that has gone back in time can be recognized. See docs/internals/durable-actors.md. */
export class History {
  readonly #store: KeyValue
  readonly #file: string
  #stored: Stored

  /** Begins a run. @param file - the database that `store` is in */
  constructor(store: KeyValue, file: string) {
    this.#store = store
    this.#file = file
    const bytes = store.get(KEY)
    const last: Stored =
      bytes === undefined ? { format: FORMAT_VERSION, runs: [], horizon: 0 } : JSON.parse(new TextDecoder().decode(bytes))
    checkFormatVersion(`the history in ${file}`, last.format, FORMAT_VERSION)
    const born = creationTime(file)
    const isCopy = last.born !== undefined && born !== undefined && born !== last.born
    const started = Math.max(Date.now(), (last.runs.at(-1)?.started ?? 0) + 1)
    const known = last.runs.filter(({ step }) => step > 0)
    const runs = [...known.slice(1 - MAX_RUNS), { started, run: randomBytes(9).toString('base64url'), step: 0 }]
    const horizon = known.length < MAX_RUNS ? last.horizon : Math.max(last.horizon, runs[0]!.started)
    this.#stored = last
    this.#write({ runs, horizon, born, behind: last.behind ?? (isCopy ? 'copied' : undefined) })
  }

  /** The latest mark of the current run. */
  get mark(): Mark {
    return this.#stored.runs.at(-1)!
  }

  get behind(): Behind | undefined {
    return this.#stored.behind
  }

  /** Stores the next mark. @throws the database's error */
  advance(): void {
    const { runs, born = creationTime(this.#file) } = this.#stored
    this.#write({ runs: runs.with(-1, { ...this.mark, step: this.mark.step + 1 }), born })
  }

  /** Whether the folder has everything that its node had stored at `mark`. */
  contains({ started, run, step }: Mark): boolean {
    const { runs, horizon } = this.#stored
    return started < horizon || runs.some(own => own.run === run && own.step >= step)
  }

  /** Whether the folder has taken part in a mesh in a run that began after `mark`'s. */
  hasVotedAfter({ started }: Mark): boolean {
    return this.#stored.runs.some(own => own.started > started && own.step > 0)
  }

  /** Notes that the folder is outdated. That holds for this run even if it cannot be stored. @throws the database's error */
  fallBehind(): void {
    this.#stored = { ...this.#stored, behind: 'outdated' }
    this.#write({})
  }

  /** Takes the operator's word that a copied folder is the latest one. A member can still prove otherwise. @throws the database's error */
  trust(): void {
    this.#write({ behind: undefined })
  }

  /** Notes that the folder again has all that its node may have voted for. @throws the database's error */
  catchUp(): void {
    this.#write({ behind: undefined, horizon: this.mark.started })
  }

  /** Notes that the folder was closed, after which it may be moved to another disk. @throws the database's error */
  close(): void {
    this.#write({ born: undefined })
  }

  #write(change: Partial<Stored>): void {
    const next = { ...this.#stored, ...change }
    this.#store.put(KEY, new TextEncoder().encode(JSON.stringify(next)))
    this.#stored = next
  }
}

/**
 * Returns when a file was created, which renaming it keeps and copying it does not. Returns undefined if the file system does not tell.
 * Inode numbers would not do: a restored file often gets the number of the deleted one, and some file systems assign new ones at each mount.
 */
function creationTime(file: string): string | undefined {
  try {
    // Without a creation time, Node.js reports 0 or the time of the last change. Touching the file tells the latter apart.
    utimesSync(file, new Date(), new Date())
    const { birthtimeNs, ctimeNs } = statSync(file, { bigint: true })
    return birthtimeNs === 0n || birthtimeNs === ctimeNs ? undefined : String(birthtimeNs)
  } catch {
    // A file that cannot be examined is not known to be a copy.
    return undefined
  }
}
