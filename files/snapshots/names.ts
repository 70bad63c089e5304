/**
 * The names of the snapshots of a script's files.
 *
 * The file `snapshots/ID-PARENT.safetensors` holds what has changed since the snapshot `PARENT`, and `snapshots/ID.safetensors` holds
 * everything. A snapshot's chain is its own file with those of its ancestors, so the names alone tell which files are still needed.
 *
 * An archive that refers to content elsewhere ends in `.N.safetensors`, and has the N objects `snapshots/ID--K.object`. Those sort before it.
 *
 * Modes, hard links and holes are optional fields of an archive. Nodes read and send holes as zeros, so a sparse file takes as long as a
 * full one.
 *
 * Of a file that has only grown, as a log does, an archive has the new bytes. A binary file of at least 8 MiB becomes an object, and the
 * archive has a copy of any other.
 */

/** Captures the id, and for an archive its parent's id and the number of its objects. Ids sort by age. */
export const SNAPSHOT_FILE = /^snapshots\/(\d{16}[0-9a-f]{4})(?:(?:-(\d{16}[0-9a-f]{4}))?(?:\.(\d{1,3}))?\.safetensors|--\d{1,3}\.object)$/

export function snapshotFile(id: string, parent?: string, objects?: number): string {
  return `snapshots/${id}${parent === undefined ? '' : `-${parent}`}${objects === undefined ? '' : `.${objects}`}.safetensors`
}

export function isObject(path: string): boolean {
  return /\/\d{16}[0-9a-f]{4}--\d+\.object$/.test(path)
}

/** Returns the names of the objects that belong to a job's file. */
export function objectsOf(file: string): string[] {
  const [, id, , count = 0] = SNAPSHOT_FILE.exec(file) ?? []
  return Array.from({ length: Number(count) }, (_, index) => `snapshots/${id}--${index}.object`)
}

/** Returns the id of the snapshot that a job's file holds, if any. */
export function snapshotOf(file: string): string | undefined {
  return SNAPSHOT_FILE.exec(file)?.[1]
}

/** Returns the chain of the newest snapshot that is complete among these files, oldest first. It is empty if there is none. */
export function snapshotChain(files: Iterable<string>): string[] {
  const chains = new Map<string, string[]>()
  let newest: string[] = []
  const present = new Set(files)
  for (const file of [...present].sort()) {
    const [, own, parent] = SNAPSHOT_FILE.exec(file) ?? []
    const ancestors = parent === undefined ? [] : chains.get(parent)
    if (own === undefined || ancestors === undefined || isObject(file)) continue
    const objects = objectsOf(file)
    if (!objects.every(object => present.has(object))) continue
    newest = [...ancestors, ...objects, file]
    chains.set(own, newest)
  }
  return newest
}

/** Returns the second half of an id's 16 digits, which follows the generation. Under `mesh run` it counts the snapshots of the whole job. */
export function countOf(id: string): number {
  return Number(id.slice(8, 16))
}
