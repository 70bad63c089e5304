/** Finds how a script's folders differ from their base. */
import { randomBytes } from 'node:crypto'
import { setImmediate as nextTurn } from 'node:timers/promises'
import { holds, isSameRevision } from '../merge/plan-core.ts'
import { isSameContent, parentsOf } from '../projects/entry.ts'
import { ENTRIES_PER_TURN, entryOf, HELD, isSameTime } from '../projects/index.ts'
import { isSameStamp, MAX_DIGESTED_BYTES, stampOf, statusOf } from '../projects/status.ts'
import { startsWith } from '../snapshots/compare.ts'
import { isObject } from '../snapshots/names.ts'
import type { Stored } from '../snapshots/stored.ts'
import { hasEarlierBytes, withAppendHint } from './appended.ts'
import type { Checkout } from './checkout.ts'
import { type Change, type Changes, isText } from './written-files.ts'

/** It reads little, because `mesh run` polls it. @param written - all that is in the folders and was not given */
export async function findChanges(checkout: Checkout, written: readonly Stored[]): Promise<Changes> {
  const { journal, snapshot, bases } = checkout
  const changed: Change[] = []
  for (const [i, stored] of written.toSorted((a, b) => (a.entry.path < b.entry.path ? -1 : 1)).entries()) {
    if ((i + 1) % ENTRIES_PER_TURN === 0) await nextTurn()
    if (!checkout.unsaved.has(stored.file) && !(await hasChanged(checkout, stored))) continue
    // An attached script flushes such a file after each step.
    const isAppendedBySteps = journal.held.get(stored.file) === HELD.appending
    changed.push({ ...stored, entry: withAppendHint(stored, journal, snapshot), isText: isAppendedBySteps || (await isText(stored)) })
  }
  const nonFolders = new Set(changed.flatMap(({ entry }) => (entry.type === 'folder' ? [] : entry.path)))
  // A link that has taken the place of a folder may lead to files of the same names.
  const isDisplaced = (path: string): boolean => parentsOf(path).some(parent => nonFolders.has(parent))
  const isRemoved = (path: string): boolean => isDisplaced(path) || (bases.has(path) && entryOf(checkout.fileOf(path)) === undefined)
  return { changed, removed: [...snapshot.working.keys()].filter(isRemoved) }
}

async function hasChanged({ journal, snapshot, bases }: Checkout, { entry, file }: Stored): Promise<boolean> {
  const [base, saved] = [bases.get(entry.path), snapshot.files.get(entry.path)]
  if (entry.type === 'file' && ![base?.local, saved?.entry].some(known => isSameTime(entry.modified, known?.modified))) return true
  // What is no result has no digest, because it may be a whole data set.
  if (saved === undefined && base?.local.digest === undefined) return !isSameContent(entry, base?.local)
  const local = { ...statusOf(file, entry, base?.local), appendedAt: journal.appended.get(file) }
  if (saved === undefined || !holds(base, saved.entry, local)) return !isSameContent(local, base?.local)
  // A program has set the file's time back, or has changed only its permissions.
  const isTouched = base?.local.stamp !== undefined && isSameContent(local, base.local) && !isSameStamp(local.stamp, base.local.stamp)
  if (isTouched && local.executable !== base.local.executable) return true
  // The node may have replaced the archive with a later one, and the file is then saved once more.
  if (isTouched && entry.bytes > MAX_DIGESTED_BYTES && !(await startsWith(file, saved).catch(() => false))) return true
  bases.set(entry.path, { version: saved.entry, local })
  return false
}

/** Makes a change into a version for a snapshot, for which it checks the hints against the content. */
export async function asVersion({ inputs, snapshot, bases }: Checkout, change: Change): Promise<Change> {
  const { appended, ...entry } = change.entry
  if (entry.type !== 'file') return { ...change, status: { ...entry, stamp: stampOf(change.file) } }
  await nextTurn()
  const status = statusOf(change.file, entry)
  const [base, saved] = [bases.get(entry.path), snapshot.files.get(entry.path)]
  const hadSaved = base?.local.stamp !== undefined && isSameRevision(base.version, saved?.entry)
  const mayHaveGrown = saved?.entry.type === 'file' && saved.entry.bytes < entry.bytes && !isObject(saved.file)
  const hasGrown = mayHaveGrown && (await startsWith(change.file, saved))
  const goesOn = hasGrown && appended?.at === saved.entry.appended?.at
  const isAppended = appended !== undefined && (goesOn || (await hasEarlierBytes(change.file, appended.at, inputs, saved, hadSaved)))
  const revision = randomBytes(4).toString('hex')
  return { ...change, status, hasGrown, entry: { ...entry, digest: status.digest, revision, ...(isAppended && { appended }) } }
}
