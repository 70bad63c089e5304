/**
 * Keeps the content id of a large file in a hidden file beside it, so that the file is hashed only once.
 *
 * A note has the form `BYTES MODIFIED ID . INODE`. A stored one may lack the inode.
 */
import type { Stats } from 'node:fs'
import { readFile, stat, writeFile } from 'node:fs/promises'

/** A smaller file has no note. */
const MIN_NOTED_BYTES = 2 ** 20

export interface HashNote {
  cid: string
  /** Whether the file still has the size and the time with which it was hashed. */
  isCurrent: boolean
  /** Whether it is the same inode. If the note is not current, somebody has then written to the file in place, or has set its time. */
  isSameFile: boolean
}

export function hashNoteOf(path: string): string {
  return path.replace(/[^/]+$/, '.$&.cid')
}

/** Returns undefined if the file has no valid note. @param found - the file's present status */
export async function readHashNote(path: string, found: Stats): Promise<HashNote | undefined> {
  const [bytes, modified, cid, end, inode] = (await readFile(hashNoteOf(path), 'utf8').catch(() => '')).split(' ')
  if (cid === undefined || end !== '.') return undefined
  return { cid, isCurrent: bytes === String(found.size) && modified === String(found.mtimeMs), isSameFile: inode === String(found.ino) }
}

/** @param hashed - the file's status when it was hashed; by default, its present one */
export async function writeHashNote(path: string, cid: string, hashed?: Stats): Promise<void> {
  const { size, mtimeMs, ino } = hashed ?? (await stat(path))
  if (size < MIN_NOTED_BYTES) return
  // If the note cannot be written, the file is hashed again next time.
  await writeFile(hashNoteOf(path), `${size} ${mtimeMs} ${cid} . ${ino}`).catch(() => {})
}
