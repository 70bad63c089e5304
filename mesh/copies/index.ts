/**
 * @packageDocumentation
 *
 * Keeps a copy of a state folder from doing harm. A node on an old copy does not vote until it has caught up, and of two processes with
 * one identity only the first is admitted. catch-up.ts and duplicates.ts explain how.
 *
 * @example
 * const unregister = mesh.catchUp.register({ groups: () => [voters], copy: sources => copyReplicas(sources) })
 * if (!mesh.catchUp.isBehind()) acknowledge(write)
 */
export { type CatchUp, CatchUpService, type Source, type StoredVotes } from './catch-up.ts'
export { Duplicates } from './duplicates.ts'
export { Witness } from './witness.ts'
