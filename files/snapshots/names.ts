/**
 * The names of the snapshots of a script's files.
 *
 * The file `snapshots/ID-PARENT.safetensors` holds what has changed since the snapshot `PARENT`, and `snapshots/ID.safetensors` holds
 * everything. A snapshot's chain is its own file with those of its ancestors, so the names alone tell which files are still needed.
 */

/** Captures the id and the parent's id. Ids sort by age. */
export const SNAPSHOT_FILE = /^snapshots\/(\d{16}[0-9a-f]{4})(?:-(\d{16}[0-9a-f]{4}))?\.safetensors$/

export function snapshotFile(id: string, parent?: string): string {
  return `snapshots/${id}${parent === undefined ? '' : `-${parent}`}.safetensors`
}

/** Returns the id of the snapshot that a job's file holds, if any. */
export function snapshotOf(file: string): string | undefined {
  return SNAPSHOT_FILE.exec(file)?.[1]
}

/** Returns the chain of the newest snapshot that is complete among these files, oldest first. It is empty if there is none. */
export function snapshotChain(files: Iterable<string>): string[] {
  const chains = new Map<string, string[]>()
  let newest: string[] = []
  for (const file of [...files].sort()) {
    const [, own, parent] = SNAPSHOT_FILE.exec(file) ?? []
    const ancestors = parent === undefined ? [] : chains.get(parent)
    if (own === undefined || ancestors === undefined) continue
    newest = [...ancestors, file]
    chains.set(own, newest)
  }
  return newest
}

/** Returns the second half of an id's 16 digits, which follows the generation. Under `mesh run` it counts the snapshots of the whole job. */
export function countOf(id: string): number {
  return Number(id.slice(8, 16))
}
