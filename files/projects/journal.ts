/**
 * The journal of a job's private folder, to which the job's workers and scripts on one node append. python/gradmesh_engine/files/journal.py
 * is the other side. A record has a kind, a value and an absolute path, with spaces between them, and ends with a null byte.
 */
import { appendFileSync, createReadStream, lstatSync } from 'node:fs'
import { buffer } from 'node:stream/consumers'
import { quickDigestOf, stampOf } from './status.ts'

/** Of these kinds the latest record counts, and of the others the first. */
const CHANGING: RecordKind[] = ['given', 'bases', 'modes', 'held', 'saved', 'starting', 'stepping', 'opened', 'withheld']
/** Each kind is a map of the journal, except for `rebased`. */
type RecordKind = Exclude<keyof Journal, 'path' | 'add' | 'read'> | 'rebased'

export const HELD = { closed: 0, binary: 1, text: 2, appending: 3 } as const

/** What a given file was like. See status.ts. */
export interface InputBase {
  bytes: number
  stamp: string
  digest: string | undefined
}

/** Notes that what is at a path is no result of the script. A file needs a digest if its source may change. */
export function noteGiven(note: Journal['add'], path: string, { needsDigest = false } = {}): void {
  const found = lstatSync(path)
  note('given', path, found.isDirectory() ? 0 : found.mtimeMs)
  if (!found.isSymbolicLink()) note('modes', path, found.mode & 0o777)
  if (found.isFile()) note('bases', path, [found.size, stampOf(path), needsDigest ? quickDigestOf(path, found.size) : ''].join())
}

export function journalRecord(kind: RecordKind, path: string, value: number | string = 0): string {
  return `${kind} ${value} ${path}\0`
}

/** Has a value for each kind and path, as of the last {@link read}. */
export class Journal {
  /** What the script has not made: submitted entries and copies of others, each with its time of modification. */
  readonly given = new Map<string, number>()
  readonly bases = new Map<string, InputBase>()
  readonly modes = new Map<string, number>()
  /** The copies of and links to what has not travelled, each with the time at which the original was modified, or 0 if it is not watched. */
  readonly borrowed = new Map<string, number>()
  /** Folders that are links because they have too many files. */
  readonly unexpanded = new Map<string, number>()
  /** Files that the script has opened for appending, each with the size that it had before. A `rebased` record corrects that. */
  readonly appended = new Map<string, number>()
  /** Files that the script has written in another way, or has removed. */
  readonly rewritten = new Map<string, number>()
  /** What the script has removed, and what it has renamed with all that is below it. They are complete only if the journal is `watched`. */
  readonly removed = new Map<string, number>()
  readonly moved = new Map<string, number>()
  readonly watched = new Map<string, number>()
  /** Files that the script has mapped for writing. Such a write need not change a file's times. */
  readonly mapped = new Map<string, number>()
  /** Shared files that the script has got a copy of, while one of its processes goes on reading the original. */
  readonly stale = new Map<string, number>()
  /** Files that the script has opened for their content when they did not exist. */
  readonly sought = new Map<string, number>()
  /** What the script has written outside its project. */
  readonly outside = new Map<string, number>()
  /** Those that an attached script's main trainer keeps open to add to them. Python may not have written out what it has added. */
  readonly growing = new Map<string, number>()
  /** The main trainer's logs among them, each with its size before the steps, and with the last step after which it had that. */
  readonly extended = new Map<string, number>()
  readonly unextended = new Map<string, number>()
  /** The logs to which another program has appended too. */
  readonly contested = new Map<string, number>()
  /** Those of these paths that are at a place which an argument names, and such places if they did not exist at the start. */
  readonly named = new Map<string, number>()
  /** Files in the project that the script has opened for their content, each with the time at which a process first did. */
  readonly opened = new Map<string, number>()
  /** Files that a library has written as a cache. */
  readonly cached = new Map<string, number>()
  /** Files that an attached script keeps open for writing between its steps, each with one of {@link HELD}. */
  readonly held = new Map<string, number>()
  /** Large files of which a snapshot on this node has a version, each with its time, and the journal with the time of the last save. */
  readonly saved = new Map<string, number>()
  /** The files and folders that have had a version of the job's snapshots on this node. */
  readonly tracked = new Map<string, number>()
  /** The trainers in a shared folder, each with its process id while its script starts, and then with 0. */
  readonly starting = new Map<string, number>()
  /** The private folder, with the time at which an attached script has last reached its steps there. */
  readonly stepping = new Map<string, number>()
  /** The files and folders that the user's code has made at the top of the temporary folder. */
  readonly temporary = new Map<string, number>()
  /** The links that lead from a script's own name for a file or folder to the job's. */
  readonly aliases = new Map<string, number>()
  /** What gradmesh has made in the user's project. The script's listings leave it out. */
  readonly hidden = new Map<string, number>()
  /** The paths that an attached script has looked for in vain before its epochs. */
  readonly missed = new Map<string, number>()
  /** The folders that it has listed by then. */
  readonly listed = new Map<string, number>()
  /** What the script has needed by then of the user's files that have stayed behind. */
  readonly needed = new Map<string, number>()
  /** Those of these files that the script has removed at any time, although this machine has never had them. */
  readonly discarded = new Map<string, number>()
  /** The user's files that the job had removed when this trainer became the main one. */
  readonly gone = new Map<string, number>()
  /** The files such as `.env` that the script has read, or has missed at its start, also outside its project. */
  readonly settings = new Map<string, number>()
  /** What a program's command has named, if its borrowed files were too large to copy. */
  readonly linked = new Map<string, number>()
  /** The commands of the script that may append to files. Each has its text in place of a path. */
  readonly commands = new Map<string, number>()
  /** The script's copies of files that have not travelled, each with its time of modification. No snapshot has them. */
  readonly withheld = new Map<string, number>()
  /** The submitted links that lead nowhere on another machine than the user's. */
  readonly dangling = new Map<string, number>()
  readonly path: string
  #bytes = 0

  constructor(path: string) {
    this.path = path
  }

  readonly add = (kind: RecordKind, path: string, value: number | string = 0): void => {
    appendFileSync(this.path, journalRecord(kind, path, value))
    this.#set(kind, path, value)
  }

  async read(): Promise<void> {
    const start = this.#bytes
    const added = await buffer(createReadStream(this.path, { start }))
    const complete = added.subarray(0, added.lastIndexOf(0) + 1)
    this.#bytes = start + complete.length
    for (const record of String(complete).split('\0')) {
      const [, name, value, path = ''] = /^(\w+) (\S+) (.+)$/s.exec(record) ?? []
      const kind = name as RecordKind
      // A power cut can leave a part of a record.
      if (kind === 'rebased' || this[kind] instanceof Map) this.#set(kind, path, value!)
    }
  }

  #set(kind: RecordKind, path: string, value: number | string): void {
    if (kind === 'bases') {
      const [bytes, stamp = '', digest] = String(value).split(',')
      this.bases.set(path, { bytes: Number(bytes), stamp, digest: digest || undefined })
    } else if (kind === 'rebased') this.appended.set(path, Number(value))
    else if (!this[kind].has(path) || CHANGING.includes(kind)) this[kind].set(path, Number(value))
  }
}
