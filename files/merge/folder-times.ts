/** Placing a file changes the time of its folder, by which many scripts find their newest checkpoint. */
import { realpath } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { setTime } from '../projects/attributes.ts'
import { isSameTime } from '../projects/entry.ts'
import { entryOf, ifReachable } from '../projects/listing.ts'
import type { Stored } from '../snapshots/stored.ts'

/**
 * Runs a change of a folder, and then gives its subfolders the times that the job's have.
 *
 * @param files - all of the job's files, by their paths in `root`
 * @param isOwn - whether only the job writes to a subfolder that it has made. No other subfolder gets an earlier time than it had.
 */
export async function withFolderTimes<T>(
  root: string,
  files: ReadonlyMap<string, Stored>,
  change: () => Promise<T>,
  isOwn = (_path: string) => true
): Promise<T> {
  const times = new Map<string, number>()
  for (const [path, { entry }] of files) {
    const parent = dirname(path)
    if (entry.type === 'folder') times.set(path, entry.modified)
    if (entry.folderModified !== undefined && parent !== '.' && !files.has(parent))
      times.set(parent, Math.max(entry.folderModified, times.get(parent) ?? 0))
  }
  const before = new Map(Array.from(times.keys(), path => [path, folderTimeOf(join(root, path))]))
  const result = await change()
  for (const [path, time] of times) {
    const [folder, earlier = 0] = [join(root, path), before.get(path)]
    const [now, wanted] = [folderTimeOf(folder), files.has(path) && isOwn(path) ? time : Math.max(time, earlier)]
    if (now === undefined || isSameTime(now, wanted)) continue
    try {
      // A link may lead to a folder that the change has refused to enter.
      if (now !== earlier || (await realpath(folder)).startsWith(`${await realpath(root)}/`)) await setTime(folder, wanted)
    } catch {
      // The folder has just been removed, or is another user's.
    }
  }
  return result
}

function folderTimeOf(folder: string): number | undefined {
  // The change reports a path that cannot be reached.
  const entry = ifReachable(() => entryOf(folder))
  return entry?.type === 'folder' ? entry.modified : undefined
}
