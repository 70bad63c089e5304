/**
 * Finds how a script's folders differ from their base, which describes each file when it last matched the snapshot.
 *
 * A file has changed if its size, mode, modification time or sampled digest has. If only its inode or its status change time differs, its
 * content is compared with the saved version. A write through a memory map may change none of these, which mapped-files.ts handles.
 */
import { randomBytes } from 'node:crypto'
import { dirname } from 'node:path'
import { setImmediate as nextTurn } from 'node:timers/promises'
import { holds, isSameRevision } from '../merge/plan-core.ts'
import { hasUsualMode } from '../projects/attributes.ts'
import { isSameContent, parentsOf } from '../projects/entry.ts'
import { ENTRIES_PER_TURN, entryOf, HELD, isSameTime } from '../projects/index.ts'
import { isSameStamp, MAX_DIGESTED_BYTES, stampOf, statusOf } from '../projects/status.ts'
import { endTurnIfDue } from '../projects/turns.ts'
import { startsWith } from '../snapshots/compare.ts'
import { isObject } from '../snapshots/names.ts'
import type { Stored } from '../snapshots/stored.ts'
import { hasEarlierBytes, withAppendHint } from './appended.ts'
import type { Checkout } from './checkout.ts'
import { isWithheld } from './private-copies.ts'
import { type Change, type Changes, isText } from './written-files.ts'

/** It reads little, because `mesh run` polls it. @param written - all that is in the folders and was not given */
export async function findChanges(checkout: Checkout, written: readonly Stored[]): Promise<Changes> {
  const { journal, snapshot, bases } = checkout
  const changed: Change[] = []
  const differing = new Set<Stored>()
  for (const [i, stored] of written.entries()) {
    if ((i + 1) % ENTRIES_PER_TURN === 0) await nextTurn()
    if (checkout.unsaved.has(stored.file) || (await hasChanged(checkout, stored))) differing.add(stored)
  }
  // All names of a file are saved together, so that a merge can link them. A link from elsewhere is gradmesh's own.
  const linked = new Map<Stored, string>()
  for (const [inode, names] of Map.groupBy(written, ({ entry }) => entry.inode)) {
    if (inode === undefined || names.length === 1 || !names.some(name => differing.has(name))) continue
    const id = randomBytes(8).toString('hex')
    for (const name of names) linked.set(name, id)
  }
  for (const stored of [...new Set([...differing, ...linked.keys()])].sort((a, b) => (a.entry.path < b.entry.path ? -1 : 1))) {
    const inode = linked.get(stored)
    if (stored.entry.type === 'file') checkout.noteShellAppend(stored.entry.path, stored.file)
    const entry = { ...(inode === undefined ? withAppendHint(stored, journal, snapshot) : stored.entry), inode }
    // An attached script flushes such a file after each step.
    const isAppendedBySteps = journal.held.get(stored.file) === HELD.appending
    changed.push({ ...stored, entry, isText: isAppendedBySteps || (await isText(stored)) })
  }
  const nonFolders = new Set(changed.flatMap(({ entry }) => (entry.type === 'folder' ? [] : entry.path)))
  // A link that has taken the place of a folder may lead to files of the same names.
  const isDisplaced = (path: string): boolean => parentsOf(path).some(parent => nonFolders.has(parent))
  const wasHere = (path: string): boolean => bases.has(path) || checkout.unsaved.has(checkout.fileOf(path))
  const present = new Set(written.map(({ entry }) => entry.path))
  // The earlier version of a file that now has to stay here would pass for the present one.
  const isOutdated = (path: string): boolean =>
    !present.has(path) && !snapshot.files.get(path)!.entry.isResumed && isWithheld(journal, checkout.fileOf(path))
  const isRemoved = (path: string): boolean =>
    isDisplaced(path) || isOutdated(path) || (wasHere(path) && entryOf(checkout.fileOf(path)) === undefined)
  return { changed, removed: [...snapshot.working.keys()].filter(isRemoved) }
}

async function hasChanged(checkout: Checkout, { entry, file }: Stored): Promise<boolean> {
  const { journal, snapshot, bases } = checkout
  const [base, saved] = [bases.get(entry.path), snapshot.files.get(entry.path)]
  if (entry.type === 'file' && ![base?.local, saved?.entry].some(known => isSameTime(entry.modified, known?.modified))) return true
  const knownMode = base?.local.mode ?? (saved && (saved.entry.mode ?? checkout.defaultModeOf(file, saved.entry)))
  if (entry.type !== 'link' && entry.mode !== (knownMode ?? entry.mode)) return true
  // What is no result has no digest, because it may be a whole data set.
  if (saved === undefined && base?.local.digest === undefined) return !isSameContent(entry, base?.local)
  const local = { ...statusOf(file, entry, base?.local), appendedAt: journal.appended.get(file) }
  if (saved === undefined || !holds(base, saved.entry, local)) return !isSameContent(local, base?.local)
  // A program has set the file's time back.
  const isTouched = base?.local.stamp !== undefined && isSameContent(local, base.local) && !isSameStamp(local.stamp, base.local.stamp)
  // The node may have replaced the archive with a later one, and the file is then saved once more.
  if (isTouched && entry.bytes > MAX_DIGESTED_BYTES && !(await startsWith(file, saved).catch(() => false))) return true
  bases.set(entry.path, { version: saved.entry, local })
  return false
}

/** Makes a change into a version for a snapshot, for which it checks the hints against the content. */
export async function asVersion(checkout: Checkout, change: Change): Promise<Change> {
  const { inputs, snapshot, bases } = checkout
  const { appended, ...found } = change.entry
  const revision = randomBytes(4).toString('hex')
  const entry = { ...found, mode: savedModeOf(checkout, change), folderModified: entryOf(dirname(change.file))?.modified }
  if (entry.type !== 'file') return { ...change, entry, status: { ...found, stamp: stampOf(change.file) } }
  await endTurnIfDue()
  const status = statusOf(change.file, found)
  const [base, saved] = [bases.get(entry.path), snapshot.files.get(entry.path)]
  const hadSaved = base?.local.stamp !== undefined && isSameRevision(base.version, saved?.entry)
  const mayHaveGrown = saved?.entry.type === 'file' && saved.entry.bytes < entry.bytes && !isObject(saved.file)
  const hasGrown = mayHaveGrown && (await startsWith(change.file, saved))
  const goesOn = hasGrown && appended?.at === saved.entry.appended?.at
  const isAppended = appended !== undefined && (goesOn || (await hasEarlierBytes(change.file, appended.at, inputs, saved, hadSaved)))
  return { ...change, status, hasGrown, entry: { ...entry, digest: status.digest, revision, ...(isAppended && { appended }) } }
}

/** The user's umask decides for what the script has made in the ordinary way, because the node's may differ. */
function savedModeOf({ journal, snapshot, inputs }: Checkout, { entry, file }: Change): number | undefined {
  // The copies of `--share` do not have the modes of the user's files.
  if (inputs.isShared(file) && entry.mode === journal.modes.get(file)) return undefined
  const hadMode = journal.modes.has(file) || snapshot.files.get(entry.path)?.entry.mode !== undefined
  return !hadMode && hasUsualMode(entry) ? undefined : entry.mode
}

/** Returns new versions of the saved folders that have only got another time. */
export function touchedFolders({ snapshot, fileOf }: Checkout, { changed, removed }: Changes): Stored[] {
  const taken = new Set([...removed, ...changed.map(({ entry }) => entry.path)])
  return [...snapshot.working].flatMap(([path, { entry }]) => {
    const now = entry.type === 'folder' && !taken.has(path) ? entryOf(fileOf(path)) : undefined
    const isTouched = now?.type === 'folder' && !isSameTime(now.modified, entry.modified)
    return isTouched ? { entry: { ...entry, modified: now.modified }, file: '', offset: 0 } : []
  })
}
