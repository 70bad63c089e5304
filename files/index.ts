/**
 * Keeps what a script writes in its project: it copies the files into snapshots, gives them to the job's other nodes, and returns them to
 * the user. Attached scripts and `mesh run` share it. See docs/internals/files.md.
 *
 * @packageDocumentation
 * @example
 * const id = await first.save()
 * await second.update(id)
 */

export * from './delivery/delivered-files.ts'
export type { Destination } from './delivery/delivery.ts'
export { copyFromNode } from './delivery/local-copy.ts'
export { hasProject, scriptFolders } from './delivery/node-delivery.ts'
export * from './delivery/results.ts'
export { packSnapshot } from './delivery/resumed.ts'
export { snapshotAmong, type UnpackedFile, unpackedFiles } from './delivery/unpacked.ts'
export { byPath, changedPaths, type Holders, mergeChanges } from './merge/listings-core.ts'
export { type FolderState, PlainFolder } from './merge/plain-folder.ts'
export { isSameContent } from './projects/entry.ts'
export { startsWith } from './snapshots/compare.ts'
export { isLog } from './snapshots/logs.ts'
export { openForWriting } from './snapshots/open-files.ts'
export { LARGE_FILE_BYTES } from './snapshots/place.ts'
export { MAX_SNAPSHOT_BYTES, Snapshot } from './snapshots/snapshot.ts'
export type { Version } from './snapshots/stored.ts'
export { type MadePaths, pairByDigits, pairPaths } from './working/aliases.ts'
export type { OutsidePlace } from './working/outside.ts'
export { fingerprintOf, type Read } from './working/reads.ts'
export type { Difference, SaveOptions, SnapshotStore } from './working/snapshot-writer.ts'
export { REMEMBERED_CHECKPOINTS } from './working/undo-log.ts'
export { WorkingFolder } from './working/working-folder.ts'
