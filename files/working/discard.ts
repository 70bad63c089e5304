/** Undoes what a stopped script has done since the snapshot that its folders hold. Its logs stay, and so does what no snapshot may have. */
import { merge } from '../merge/merge.ts'
import { entryOf } from '../projects/index.ts'
import { isLog } from '../snapshots/logs.ts'
import type { Stored } from '../snapshots/stored.ts'
import { hasEarlierBytes } from './appended.ts'
import type { Checkout } from './checkout.ts'
import type { Changes } from './written-files.ts'

/**
 * @param deleted - the paths in the project of the given files that the script has deleted
 * @param stays - selects the changes that are not undone
 */
export async function discardChanges(
  checkout: Checkout,
  { changed }: Changes,
  deleted: readonly string[],
  stays = ({ entry }: Stored): boolean => isLog(entry.path)
): Promise<void> {
  const { inputs, leftOut, journal, fileOf } = checkout
  const { working, files } = checkout.snapshot
  const unsaved = changed.filter(change => !stays(change) && !leftOut.reasons.has(change.file))
  const missing = [...working.keys()].filter(path => entryOf(fileOf(path)) === undefined)
  const [given, saved] = [new Map<string, Stored | undefined>(), new Map<string, Stored>()]
  for (const path of [...unsaved.map(({ entry }) => entry.path), ...missing, ...deleted.map(own => `project/${own}`)]) {
    if (working.has(path)) saved.set(path, working.get(path)!)
    else given.set(path, files.has(path.replace(/^project/, 'deleted')) ? undefined : await inputs.sourceOf(fileOf(path)))
  }
  for (const { entry, file } of unsaved) {
    const [stored, at] = [saved.get(entry.path), journal.appended.get(file)]
    if (stored === undefined || entry.type !== 'file') continue
    const isAppended = stored.entry.appended && at !== undefined && (await hasEarlierBytes(file, at, inputs, stored, false))
    if (!isAppended) checkout.discarded.add(entry.path)
  }
  try {
    // A given file may be in a folder that the snapshot has, and the other way round.
    await merge(checkout, new Map([...saved].filter(([path, { entry }]) => entry.type === 'folder' && entryOf(fileOf(path)))), 'job')
    await checkout.mergeInputs(given, 'job')
    await checkout.merge(saved, 'job')
  } finally {
    checkout.discarded.clear()
  }
}
