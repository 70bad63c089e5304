/** Decides what a snapshot holds, given that each node has its own checkpoint folder. That folder is stored as a single archive. */
import { type Entry, isSameContent, parentsOf } from '../projects/entry.ts'
import { isLog } from '../snapshots/logs.ts'

/** The entries of a snapshot by path, each with the index of the node to copy it from. */
export type Holders = ReadonlyMap<string, number>

/** Returns the paths that differ between two listings of one folder, without those of logs. */
export function changedPaths(before: readonly Entry[], after: readonly Entry[]): string[] {
  const [old, current] = [byPath(before), byPath(after)]
  return [...new Set([...old.keys(), ...current.keys()])].filter(path => !isLog(path) && !isSameContent(old.get(path), current.get(path)))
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
  const merged = new Map([...holders].filter(([path]) => ![...parentsOf(path), path].some(part => deleted.has(part))))
  for (let node = after.length - 1; node >= 0; node--) {
    const old = byPath(before[node]!)
    for (const entry of after[node]!) if (!isSameContent(old.get(entry.path), entry)) merged.set(entry.path, node)
  }
  return merged
}

export function byPath(entries: readonly Entry[]): Map<string, Entry> {
  return new Map(entries.map(entry => [entry.path, entry]))
}
