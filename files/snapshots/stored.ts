/** Reads the content of a version, which may lie in several archives or in an object. */
import { closeSync, openSync, readSync } from 'node:fs'
import { open } from 'node:fs/promises'
import { MalformedError } from '../../common/index.ts'
import type { Entry } from '../projects/entry.ts'
import { endTurnIfDue, SMALL_FILE_BYTES } from '../projects/turns.ts'
import { isObject } from './names.ts'

/** `writeFile` writes at most this much at once. */
const CHUNK_BYTES = 2 ** 19

/** A version of a file, a folder or a link. */
export interface Version extends Entry {
  /** A file's quick digest, and a random name that tells it from other versions of the same size and time. */
  digest?: string | undefined
  revision?: string | undefined
  /** When its folder had last been modified. A snapshot has no entry for a folder that the script was given. */
  folderModified?: number | undefined
  /** When the job's earlier versions were modified. A file with one of these times is not the user's work. */
  earlier?: number[]
  /** It is set if the job has only appended to the file. Its own bytes begin at `at`. With `isNew`, the script had found no content. */
  appended?: { at: number; isNew: boolean }
  /** It is set if an earlier job of the run has written this version. */
  isResumed?: true
  /** It is set for large data that the script has made before its first step, as it will again wherever that is missing. */
  isPrepared?: true
  /** It is set for a copy of a file that has not travelled. Only a delivery on its own machine has it. */
  isWithheld?: true
  /** It is set if a script on another machine than the user's has found nothing at this path, or in this folder only the `seen` names. */
  isUnseen?: true
  seen?: string[]
  /** It is set for an unseen file that the script has tried to read or update, so that it lacks whatever the user's has. */
  isPartial?: true
  /** It is set if the script has this version open or mapped. Another trainer whose script does too gets it in the same inode. */
  isInUse?: true
  /** For a file that the script has mapped for writing: the only step after which it is known to have had this content. */
  mappedAt?: number | undefined
  /** It is set for a folder that an argument names. */
  isNamed?: true
  /** The absolute paths in a text that are valid only for its trainer, each with what the user's project gets in its place. */
  paths?: [string, string][]
  /** For a file that grows with the training: the step after which it was saved. */
  step?: number
  /** For a record of working/undo-log.ts that has no content: what was at its path. A number is the length of a file that has grown. */
  was?: 'absent' | 'unknown' | number | undefined
  /** For a record of working/outside-logs.ts. */
  lengths?: LogLengths
}

export interface LogLengths {
  /** The length before the job's steps, and the last step after which the log still had it. */
  first: [step: number, bytes: number]
  /** The length at each of the latest checkpoints, with a digest of those bytes. */
  at: [step: number, bytes: number, digest: string][]
  /** It is set if another program has appended to the log too. */
  isContested?: true
}

export interface Extent {
  file: string
  offset: number
  bytes: number
}

/** A version, and where its content is. */
export interface Stored {
  entry: Version
  file: string
  offset: number
  /** The first bytes of a file that has grown, if they are elsewhere. The rest is at `offset`. */
  head?: readonly Extent[] | undefined
  /** It is set for an object that may still be a hard link to the script's own file. */
  isScriptsFile?: true | undefined
}

/** Returns where a range of a version's bytes is. */
export function extentsOf({ entry, file, offset, head = [] }: Stored, start = 0, end = entry.bytes): Extent[] {
  let position = 0
  return [...head, { file, offset, bytes: Number.POSITIVE_INFINITY }].flatMap(extent => {
    const [from, to] = [Math.max(0, start - position), Math.min(extent.bytes, end - position)]
    position += extent.bytes
    return from < to ? { file: extent.file, offset: extent.offset + from, bytes: to - from } : []
  })
}

/** An object has this path until it is durable. */
export function pendingPathOf(object: string): string {
  return `${object}.part`
}

/** Calls `use` with the present path of a file that may be an object. */
export function withPresentPath<T>(file: string, use: (path: string) => Promise<T>): Promise<T> {
  return isObject(file) ? use(pendingPathOf(file)).catch(() => use(file)) : use(file)
}

export function isSmall({ entry, file, head }: Stored): boolean {
  return entry.bytes <= SMALL_FILE_BYTES && head === undefined && !isObject(file)
}

/** Returns the content of a version that {@link isSmall}. */
export function readSmall({ entry, file, offset }: Stored): Buffer {
  const content = Buffer.allocUnsafe(entry.bytes)
  if (entry.bytes === 0) return content
  const source = openSync(file, 'r')
  try {
    if (readSync(source, content, 0, entry.bytes, offset) === entry.bytes) return content
    throw new MalformedError(`${file} changed while it was copied; try again`)
  } finally {
    closeSync(source)
  }
}

export async function* readStored(stored: Stored, start = 0, end = stored.entry.bytes): AsyncGenerator<Uint8Array> {
  for await (const chunk of readForCopy(stored, start, end)) yield Buffer.from(chunk)
}

/**
 * Like {@link readStored}, but each chunk is valid only until the next is requested, because with a new buffer for each, the garbage
 * collector takes longer than the copy.
 */
export async function* readForCopy(stored: Stored, start = 0, end = stored.entry.bytes): AsyncGenerator<Uint8Array> {
  if (isSmall(stored)) {
    await endTurnIfDue()
    if (end > start) yield readSmall(stored).subarray(start, end)
    return
  }
  const chunk = Buffer.allocUnsafe(Math.max(0, Math.min(end - start, CHUNK_BYTES)))
  for (const { file, offset, bytes } of extentsOf(stored, start, end)) {
    const source = await withPresentPath(file, path => open(path))
    try {
      for (let done = 0; done < bytes;) {
        const { bytesRead } = await source.read(chunk, 0, Math.min(chunk.length, bytes - done), offset + done)
        if (bytesRead === 0) throw new MalformedError(`${file} changed while it was copied; try again`)
        done += bytesRead
        yield chunk.subarray(0, bytesRead)
      }
    } finally {
      await source.close()
    }
  }
}

export function withDefaultMode(stored: Stored, mode: number | undefined): Stored {
  return stored.entry.mode === undefined ? { ...stored, entry: { ...stored.entry, mode } } : stored
}
