/**
 * Decides whether one node's unsaved files are a whole checkpoint. A part of a sharded one must not be saved without the rest.
 *
 * When a node dies or a rank is killed, the script resumes from the last snapshot. A node that has written the latest checkpoints by itself
 * first saves its newer one. In `GRADMESH_CHECKPOINT_DIR` only the node of rank 0 does so, and in the project any such node.
 */

/** The paths that each node has written for one save, without logs. */
export type Written = readonly (readonly string[])[]

/** The ranks may finish a checkpoint at different times, so that two snapshots each have a part. */
export const REMEMBERED_SAVES = 2

/** Returns what the names of successive checkpoints have in common. */
export function withoutNumbers(path: string): string {
  return path.replace(/\d+/g, '0')
}

/**
 * Whether some files have a counterpart for each one that all earlier saves had. Shards differ only in their numbers, so they are counted.
 *
 * @param shrunkTo - the number of ranks, and so of shards, of a script that has had more
 */
export function hasUsualFiles(paths: readonly string[], earlier: readonly (readonly string[])[], shrunkTo?: number): boolean {
  const present = Map.groupBy(paths, withoutNumbers)
  const saves = earlier.map(some => Map.groupBy(some, withoutNumbers))
  const countIn = (files: Map<string, string[]>, name: string): number => files.get(name)?.length ?? 0
  return [...(saves[0]?.keys() ?? [])].every(
    name => countIn(present, name) === shrunkTo || saves.some(save => countIn(save, name) <= countIn(present, name))
  )
}

/**
 * Returns a node's files in the latest saves if no other node has added to them, and otherwise undefined.
 *
 * @param unsaved - what the nodes were last seen to have written since
 */
export function savesOfSoleWriter(node: number, saves: readonly Written[], unsaved: Written): string[][] | undefined {
  const hasAll = (written: Written): boolean => {
    const own = new Set(written[node])
    return written.every(paths => paths.every(path => own.has(path)))
  }
  // Until the first save, only rank 0 can be expected to write everything.
  const isSole = saves.length === 0 ? node === 0 && hasAll(unsaved) : saves.every(hasAll)
  return isSole ? saves.map(written => written[node]?.map(withoutNumbers) ?? []) : undefined
}

/** @param saves - the result of {@link savesOfSoleWriter} */
export function isWholeSave(paths: readonly string[], saves: string[][] | undefined): boolean {
  if (saves === undefined || paths.length === 0) return false
  // A single save may have had the script's settings too.
  return saves.length < REMEMBERED_SAVES || hasUsualFiles(paths, saves)
}
