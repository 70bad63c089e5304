import { join } from 'node:path'
import { type Entry, entryAt } from '../projects/index.ts'
import { placeFile } from '../snapshots/place.ts'
import { type JobFiles, merge, removeEntry, type Target } from './merge.ts'
import type { Winner } from './plan-core.ts'

/** Merges a job's files into a folder that borrows nothing. @param listing - the base, which gets the changes that are made here */
export function mergeFolder(root: string, listing: Map<string, Entry>, files: JobFiles, winner: Exclude<Winner, 'user'>): Promise<void> {
  const target: Target = {
    fileOf: path => join(root, path),
    entryOf: path => entryAt(root, path),
    async observe(path) {
      const listed = listing.get(path)
      return { base: listed && { local: listed, version: listed }, local: entryAt(root, path) }
    },
    async perform(action, stored, { local }) {
      const { path } = action
      if (action.type === 'replace') {
        await placeFile(root, path, stored!)
        listing.set(path, entryAt(root, path) ?? stored!.entry)
      }
      if (action.type === 'remove') await removeEntry(join(root, path), local!, action)
      // A folder that stays for its new files counts as new itself.
      if (action.type === 'remove' || (stored === undefined && local?.type === 'folder')) listing.delete(path)
    }
  }
  return merge(target, files, winner)
}
