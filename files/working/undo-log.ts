/**
 * Lets a job that returns to a checkpoint take its files along, so that the repeated steps do not append or count anything twice.
 *
 * When a path first changes after the checkpoint of step N, the snapshot gets a record `undo/N/PATH` of what was there. A large file has no
 * copy, because the script is taken to write it again as a whole.
 */
import { randomBytes } from 'node:crypto'
import { truncate } from 'node:fs/promises'
import { removeEntry } from '../merge/merge.ts'
import { entryOf } from '../projects/index.ts'
import { isWorking, type NewVersion, type Snapshot } from '../snapshots/snapshot.ts'
import type { Stored, Version } from '../snapshots/stored.ts'
import type { Checkout } from './checkout.ts'
import type { Change, Changes } from './written-files.ts'

/** A job can return to this many of its latest checkpoints. */
export const REMEMBERED_CHECKPOINTS = 32
const MAX_COPIED_BYTES = 2 ** 18

/** The steps of the checkpoints to which the job may return, oldest first. */
export interface UndoOptions {
  checkpoints: readonly number[]
  /** Whether the changes are the work of {@link undoAfter}, for the last of those steps. */
  hasReturned?: boolean
}

interface UndoRecord {
  step: number
  path: string
  stored: Stored
}

function recordsIn({ files }: Snapshot): UndoRecord[] {
  return [...files].flatMap(([name, stored]) => {
    const [, step, path] = /^undo\/(\d+)\/(.+)$/s.exec(name) ?? []
    return path === undefined ? [] : { step: Number(step), path: Buffer.from(path, 'base64url').toString(), stored }
  })
}

/** Returns the records that a snapshot with these changes adds, and the names of those that it drops. */
export async function undoRecordsFor(
  checkout: Checkout,
  { changed, removed }: Changes,
  { checkpoints, hasReturned }: UndoOptions
): Promise<{ changed: NewVersion[]; removed: string[] }> {
  const [oldest = 0, step] = [checkpoints[0], checkpoints.at(-1)]
  if (step === undefined) return { changed: [], removed: [] }
  const outdated = recordsIn(checkout.snapshot).filter(record => record.step < oldest || (hasReturned && record.step >= step))
  const changes = new Map<string, Change | undefined>(removed.map(path => [path, undefined]))
  for (const change of changed) changes.set(change.entry.path, change)
  const added: NewVersion[] = []
  for (const [path, change] of hasReturned ? [] : changes) {
    // An archive may have nothing below a link.
    const name = `undo/${step}/${Buffer.from(path).toString('base64url')}`
    const record = isWorking(path) ? await recordOf(checkout, path, change, checkout.snapshot.files.get(name)?.entry) : undefined
    if (record !== undefined) added.push({ ...record, entry: { ...record.entry, path: name }, isCopy: true })
  }
  return { changed: added, removed: outdated.map(({ stored }) => stored.entry.path) }
}

/** @param known - the path's record for the latest checkpoint. It stays, unless it is a length and the file no longer has those bytes. */
async function recordOf(checkout: Checkout, path: string, change: Change | undefined, known?: Version): Promise<Stored | undefined> {
  const note = (was: Version['was']): Stored => ({ entry: { path, type: 'file', bytes: 0, modified: 0, was }, file: '', offset: 0 })
  if (known !== undefined && (typeof known.was !== 'number' || change?.hasGrown)) return undefined
  const saved = checkout.snapshot.files.get(path)
  if (change?.hasGrown) return note(saved!.entry.bytes)
  if (saved === undefined && change?.entry.appended?.at) return note(change.entry.appended.at)
  const before = saved ?? (await checkout.inputs.sourceOf(checkout.fileOf(path)))
  if (before === undefined) return note(checkout.bases.has(path) ? 'unknown' : 'absent')
  const bytes = typeof known?.was === 'number' ? known.was : before.entry.bytes
  // Only the snapshot and the project's archive are sure to keep what the script was given.
  const isKept = saved !== undefined || before.entry.type === 'folder' || before.offset > 0
  if (!isKept || bytes > MAX_COPIED_BYTES) return note('unknown')
  const { type, modified, mode, executable, target, appended } = before.entry
  return { ...before, entry: { path, type, bytes, modified, mode, executable, target, appended } }
}

/** Gives the folders the files that they had at the checkpoint of `step`. Returns the paths that it has changed. */
export async function undoAfter(checkout: Checkout, step: number): Promise<string[]> {
  const { journal, bases, fileOf } = checkout
  const undone = new Set<string>()
  const records = recordsIn(checkout.snapshot).filter(record => record.step >= step)
  // A folder goes after its files.
  for (const { path, stored } of records.sort((a, b) => b.step - a.step || (a.path < b.path ? 1 : -1))) {
    const { was, appended, ...entry } = stored.entry
    const file = fileOf(path)
    const local = entryOf(file)
    // A file that was open when the script began its steps seems new, and emptying it under a memory map would crash the script.
    if (was === 'unknown' || (was === 'absent' && journal.held.get(file) && journal.mapped.has(file))) continue
    undone.add(path)
    if (was === 'absent' && !journal.held.get(file)) {
      journal.add('removed', file)
      if (local !== undefined) await removeEntry(file, local)
      continue
    }
    if (was === undefined) {
      // If the script has the file open or mapped, it must be changed in place.
      const version = { ...stored, entry: { ...entry, path, isInUse: true as const, revision: randomBytes(4).toString('hex') } }
      checkout.mayWriteMaps = true
      await checkout.merge(new Map([[path, version]]), 'job').finally(() => (checkout.mayWriteMaps = false))
      if (appended !== undefined) checkout.noteAppended(file, appended.at)
    } else if (local?.type === 'file') await truncate(file, was === 'absent' ? 0 : Math.min(was, local.bytes))
    // The file now counts as changed, although it has not grown from the job's version.
    bases.delete(path)
    checkout.unsaved.add(file)
  }
  return [...undone]
}
