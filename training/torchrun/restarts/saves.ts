import type { ScriptRecord } from '../records.ts'
import { type Disk, newestBinary, resumptionOf } from './arguments-core.ts'
import { withoutNumbers } from './writers-core.ts'

/** A script may write its settings and then fail, but after this many saves or this long it is past its start. */
const START_SAVES = 3
const START_MS = 600_000

/** The files of rank 0's node. */
export interface OwnFiles {
  disk(starts: number, shrunkTo: number | undefined): Disk
  /** Whether a process of the script has read a file that it had not written. */
  wasRead(path: string): boolean
}

/** Tells which snapshots of one attempt have a checkpoint that the script would continue from. */
export class Saves {
  readonly #restartArgs: string[] | undefined
  readonly #files: OwnFiles
  readonly #starts: number
  readonly #startedAt = performance.now()
  /** The files that the attempt has found, with their times. */
  readonly #found: Map<string, number>
  readonly #foundAt: number
  #checkpointAt: number | undefined
  #binaryAt: number | undefined
  #count = 0
  #hasSavedBinary = false
  #hasSavedCheckpoint = false

  constructor(
    { restartArgs }: ScriptRecord['spec'],
    files: OwnFiles,
    { restarts, shrunkTo }: { restarts: number; shrunkTo?: number | undefined }
  ) {
    this.#restartArgs = restartArgs
    this.#files = files
    this.#starts = restarts + 1
    const disk = files.disk(restarts, shrunkTo)
    this.#found = new Map(disk.saved().map(({ path, modified }) => [path, modified]))
    this.#foundAt = [...this.#found.values()].reduce((a, b) => Math.max(a, b), 0)
    this.#checkpointAt = this.#timeOfCheckpoint(disk)
    this.#binaryAt = newestBinary(disk.saved())?.modified
  }

  get hasSavedCheckpoint(): boolean {
    return this.#hasSavedCheckpoint
  }

  get isPastStart(): boolean {
    return this.#hasSavedBinary || this.#count >= START_SAVES || performance.now() - this.#startedAt > START_MS
  }

  /** Says what a new snapshot has added. A `binary` file may be a checkpoint, but nothing says that the script would load it. */
  judge(hasMoreThanLogs: boolean, shrunkTo: number | undefined): 'checkpoint' | 'binary' | 'other' {
    const disk = this.#files.disk(this.#starts, shrunkTo)
    const [checkpointAt, binaryAt] = [this.#timeOfCheckpoint(disk), newestBinary(disk.saved())?.modified]
    const isCheckpoint = checkpointAt !== undefined && checkpointAt !== this.#checkpointAt
    const isBinary = binaryAt !== undefined && binaryAt !== this.#binaryAt
    this.#checkpointAt = checkpointAt
    this.#binaryAt = binaryAt
    if (hasMoreThanLogs) this.#count++
    this.#hasSavedBinary ||= isBinary
    this.#hasSavedCheckpoint ||= isCheckpoint && checkpointAt > this.#foundAt
    if (isCheckpoint) return 'checkpoint'
    return isBinary && this.#restartArgs === undefined ? 'binary' : 'other'
  }

  #timeOfCheckpoint(disk: Disk): number | undefined {
    if (this.#restartArgs !== undefined) {
      const resumption = resumptionOf(this.#restartArgs, disk)
      return resumption.args === undefined || resumption.isDoubtful ? undefined : resumption.savedAt
    }
    // A script resumes by itself if it has loaded a file of an earlier attempt, and now saves one like it.
    const loaded = new Set([...this.#found.keys()].filter(path => this.#files.wasRead(path)).map(withoutNumbers))
    const successors = disk.saved().filter(({ path, modified }) => loaded.has(withoutNumbers(path)) && modified !== this.#found.get(path))
    if (newestBinary(disk.saved()) !== undefined) return newestBinary(successors)?.modified
    return successors.toSorted((a, b) => b.modified - a.modified)[0]?.modified
  }
}
