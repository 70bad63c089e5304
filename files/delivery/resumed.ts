/** Gives the files of an earlier run to the job that resumes it. */
import { existsSync } from 'node:fs'
import { join } from 'node:path'
import { type Entry, entryOf, listFolder, unreadable } from '../projects/index.ts'
import { quickDigestOf } from '../projects/status.ts'
import { commitObjects, MIN_OBJECT_BYTES } from '../snapshots/objects.ts'
import { LARGE_FILE_BYTES } from '../snapshots/place.ts'
import { type NewVersion, Snapshot } from '../snapshots/snapshot.ts'
import { isText } from '../working/written-files.ts'
import { RUN_FOLDERS } from './results.ts'

/**
 * Makes a run's files the first snapshot of a job. Large ones become objects, so a node that has kept them from the earlier job links to
 * those and fetches nothing.
 *
 * @param tops - the run's folders that count
 * @param elsewhere - further files of the script by their paths in the project, each with the place where it is now
 * @returns the names of the new files in the job's folder
 */
export async function packSnapshot(
  run: string,
  folder: string,
  tops: readonly (keyof typeof RUN_FOLDERS)[],
  elsewhere: ReadonlyMap<string, string | undefined> = new Map()
): Promise<string[]> {
  const found = new Map<string, { file: string; entry: Entry }>()
  for (const [path, file] of elsewhere) {
    const entry = file === undefined ? undefined : entryOf(file)
    if (entry !== undefined) found.set(`project/${path}`, { file: file!, entry })
  }
  for (const top of tops) {
    const root = join(run, RUN_FOLDERS[top])
    for (const entry of existsSync(root) ? await listFolder(root, undefined, Number.POSITIVE_INFINITY).catch(unreadable) : [])
      found.set(`${top}/${entry.path}`, { file: join(root, entry.path), entry })
  }
  const names = Map.groupBy(found.values(), ({ entry }) => entry.inode)
  const changed: NewVersion[] = []
  for (const [path, { file, entry }] of found) {
    // A link from outside the run's files is gradmesh's own.
    const inode = names.get(entry.inode)!.length > 1 ? entry.inode : undefined
    const version: NewVersion = { entry: { ...entry, path, inode, isResumed: true }, file, offset: 0 }
    if (entry.bytes >= LARGE_FILE_BYTES) version.entry.digest = quickDigestOf(file, entry.bytes)
    // The user may edit the run's file, so the object is no link to it.
    if (entry.bytes >= MIN_OBJECT_BYTES && (entry.isSparse || !(await isText(version)))) version.storage = 'copy'
    changed.push(version)
  }
  if (changed.length === 0) return []
  const { name } = await Snapshot.EMPTY.write({ folder, generation: 0 }, { changed, removed: [] }).catch(unreadable)
  return [...(await commitObjects(folder, name, async object => object)), name]
}
