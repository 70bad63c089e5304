/**
 * Keeps what a script writes in its project: it copies the files into snapshots, gives them to the job's other nodes, and returns them to
 * the user. Attached scripts and `mesh run` share it. See docs/internals/files.md.
 *
 * @packageDocumentation
 * @example
 * const id = await first.save()
 * await second.update(id)
 */

export { type MadePaths, pairByDigits, pairPaths } from './aliases.ts'
export type { Destination } from './delivery.ts'
export { copyFromNode } from './local-copy.ts'
export { isLog } from './logs.ts'
export { deliveryOf, hasProject, scriptFolders } from './node-delivery.ts'
export { openForWriting } from './open-files.ts'
export { placeFile } from './place.ts'
export { fingerprintOf, type Read } from './reads.ts'
export * from './results.ts'
export { MAX_SNAPSHOT_BYTES, Snapshot } from './snapshot.ts'
export { locationOf } from './surroundings.ts'
export { unpackedFiles } from './unpacked.ts'
export { type Difference, type SaveOptions, type SnapshotStore, WorkingFolder } from './working-folder.ts'
