/** Decides which of a script's changed files a snapshot can take. */
import { accessSync, constants } from 'node:fs'
import { entryOf, isSameVersion } from '../projects/index.ts'
import { isWholeDatabase } from '../snapshots/databases.ts'
import { openForWriting, type Use } from '../snapshots/open-files.ts'
import type { Change } from './written-files.ts'

export function canRead({ entry, file }: Change): boolean {
  try {
    if (entry.type === 'file') accessSync(file, constants.R_OK)
    return true
  } catch (error) {
    // A file that has just been deleted makes the snapshot start again.
    return (error as NodeJS.ErrnoException).code !== 'EACCES'
  }
}

/** Whether a file still has the content with which it was found. A text may have grown. */
export function isIntact({ entry, file, isText }: Change): boolean {
  const now = entryOf(file)
  return entry.type !== 'file' || isSameVersion(entry, now) || (isText && now !== undefined && now.bytes > entry.bytes)
}

/** Returns the files that are being written. Such a file must not replace a whole one. */
export async function beingWritten(changes: readonly Change[], inUse: ReadonlyMap<string, Use>): Promise<string[]> {
  const files = new Set(changes.flatMap(({ entry, file, isText }) => (entry.type === 'file' && !isText ? file : [])))
  const open = files.size === 0 ? files : await openForWriting(path => files.has(path))
  return changes.flatMap(({ file }) => ((open.has(file) || inUse.get(file) === 'mapped') && !isWholeDatabase(file) ? file : []))
}
