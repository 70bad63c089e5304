/** Decides what a snapshot holds, given that each node has its own checkpoint folder. */
import type { Entry } from '../../../files/projects/index.ts'
import { isLog } from '../../../files/snapshots/logs.ts'

/** The entries of a snapshot by path, each with the index of the node to copy it from. */
export type Holders = ReadonlyMap<string, number>

/** Whether an entry has the same content as before. A folder's time changes with every temporary file, so it does not count. */
export function isUnchanged(before: Entry | undefined, after: Entry | undefined): boolean {
  if (before === undefined || after === undefined || before.type !== after.type) return false
  return after.type === 'folder' || (before.bytes === after.bytes && before.modified === after.modified && before.target === after.target)
}

/** Returns the paths that differ between two listings of one folder, without those of logs. */
export function changedPaths(before: readonly Entry[], after: readonly Entry[]): string[] {
  const [old, current] = [byPath(before), byPath(after)]
  return [...new Set([...old.keys(), ...current.keys()])].filter(path => !isLog(path) && !isUnchanged(old.get(path), current.get(path)))
}

/**
 * Applies what each node has changed since the last snapshot, as if all nodes shared one folder. What one node has deleted is deleted, with
 * the files that other nodes had put into it. If several nodes have written the same path, the first of them wins.
 *
 * @param before - each node's listing at the last snapshot
 * @param after - each node's listing now
 */
export function mergeChanges(holders: Holders, before: readonly Entry[][], after: readonly Entry[][]): Holders {
  const current = after.map(byPath)
  const deleted = new Set(before.flatMap((entries, node) => entries.map(({ path }) => path).filter(path => !current[node]!.has(path))))
  const merged = new Map([...holders].filter(([path]) => !withParents(path).some(part => deleted.has(part))))
  for (let node = after.length - 1; node >= 0; node--) {
    const old = byPath(before[node]!)
    for (const entry of after[node]!) if (!isUnchanged(old.get(entry.path), entry)) merged.set(entry.path, node)
  }
  return merged
}

export function byPath(entries: readonly Entry[]): Map<string, Entry> {
  return new Map(entries.map(entry => [entry.path, entry]))
}

/** Returns `a`, `a/b` and `a/b/c` for `a/b/c`. */
function withParents(path: string): string[] {
  const parts = path.split('/')
  return parts.map((_, i) => parts.slice(0, i + 1).join('/'))
}
