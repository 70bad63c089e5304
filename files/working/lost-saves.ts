/**
 * Remembers the saves that an asynchronous job has lost with a main trainer. Such a job cannot take its files back to a checkpoint, but its
 * script may well write them again, as it does with `last.pt`. So a snapshot gets a record `undo/lost/PATH`, and the job's end checks those.
 */
import { dirname } from 'node:path'
import { parentsOf } from '../projects/entry.ts'
import type { Snapshot } from '../snapshots/snapshot.ts'
import type { Checkout } from './checkout.ts'
import type { Change } from './written-files.ts'

const PREFIX = 'undo/lost/'

/** Tells a version from any later one. An absent file counts as removed once its folder has gone. */
function revisionOf({ files }: Snapshot, path: string): string {
  const entry = files.get(path)?.entry
  return entry === undefined ? `absent ${files.has(dirname(path))}` : (entry.revision ?? entry.type)
}

export function lostRecordOf(snapshot: Snapshot, path: string): Change {
  const name = PREFIX + Buffer.from(path).toString('base64url')
  const entry = { path: name, type: 'folder' as const, bytes: 0, modified: Date.now(), revision: revisionOf(snapshot, path) }
  return { entry, file: '', offset: 0, isText: false }
}

/** Returns the lost saves that the script has neither replaced nor removed, and those for which it has read an earlier version. */
export function stillLost({ snapshot, journal, fileOf }: Checkout): string[] {
  return [...snapshot.files].flatMap(([name, { entry }]) => {
    if (!name.startsWith(PREFIX)) return []
    const path = Buffer.from(name.slice(PREFIX.length), 'base64url').toString()
    const file = fileOf(path)
    const revision = revisionOf(snapshot, path)
    const isRemoved = !snapshot.files.has(path) && [...parentsOf(file), file].some(other => journal.removed.has(other))
    const isReplaced = revision !== entry.revision && revision !== 'absent true'
    const wasMissed = (journal.opened.get(file) ?? 0) >= entry.modified
    return wasMissed || !(isReplaced || isRemoved) ? path : []
  })
}
