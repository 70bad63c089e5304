/**
 * The journal of a job's private folder, to which the job's workers and scripts on one node append. python/gradmesh_engine/files/journal.py
 * is the other side. A record has a kind, a number and an absolute path, with spaces between them, and ends with a null byte.
 */
import { appendFileSync, createReadStream } from 'node:fs'
import { buffer } from 'node:stream/consumers'

const KINDS = ['given', 'borrowed', 'unexpanded', 'appended', 'rewritten', 'outside'] as const
export type RecordKind = (typeof KINDS)[number]

export function journalRecord(kind: RecordKind, path: string, value = 0): string {
  return `${kind} ${value} ${path}\0`
}

/** Has the number of the first record for each kind and path, as of the last {@link read}. */
export class Journal {
  /** What the script has not made: submitted entries and copies of others, each with its time of modification. */
  readonly given = new Map<string, number>()
  /** Links whose originals are watched, each with the time at which the original was modified. */
  readonly borrowed = new Map<string, number>()
  /** Folders that are links because they have too many files. */
  readonly unexpanded = new Map<string, number>()
  /** Files that the script has opened for appending, each with the size that it had before. */
  readonly appended = new Map<string, number>()
  /** Files that the script has written in another way, or has removed. */
  readonly rewritten = new Map<string, number>()
  /** What the script has written outside its project. */
  readonly outside = new Map<string, number>()
  readonly path: string
  #bytes = 0

  constructor(path: string) {
    this.path = path
  }

  readonly add = (kind: RecordKind, path: string, value = 0): void => {
    appendFileSync(this.path, journalRecord(kind, path, value))
    if (!this[kind].has(path)) this[kind].set(path, value)
  }

  async read(): Promise<void> {
    const start = this.#bytes
    const added = await buffer(createReadStream(this.path, { start }))
    const complete = added.subarray(0, added.lastIndexOf(0) + 1)
    this.#bytes = start + complete.length
    for (const record of String(complete).split('\0')) {
      const [, name, value, path = ''] = /^(\w+) (\S+) (.+)$/s.exec(record) ?? []
      // A power cut can leave a part of a record.
      const kind = KINDS.find(kind => kind === name)
      if (kind !== undefined && !this[kind].has(path)) this[kind].set(path, Number(value))
    }
  }
}
