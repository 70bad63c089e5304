/**
 * Keeps what a script writes in its project: it copies the files into snapshots, gives them to the job's other nodes, and returns them to
 * the user. Attached scripts and `mesh run` share it. See docs/internals/files.md.
 *
 * @packageDocumentation
 * @example
 * const id = await first.save()
 * await second.update(id)
 */
export { isLog } from './logs.ts'
export { openForWriting } from './open-files.ts'
export { isSameVersion, placeFile } from './place.ts'
export * from './results.ts'
export { MAX_SNAPSHOT_BYTES, Snapshot } from './snapshot.ts'
export { type SnapshotStore, WorkingFolder } from './working-folder.ts'
