/**
 * The files of `--share` on one machine: what a shared path holds, its manifest, a copy of it, and how a job's code finds that copy.
 * jobs/shared takes the copies to the nodes. See docs/train/share.md.
 *
 * @packageDocumentation
 * @example
 * const { files } = await listShared(resolveShared('data', { cwd: process.cwd(), env: process.env }))
 */
export { parseSnapshot, refsOf } from './hub.ts'
export { explainUnreadable, listShared, type SourceFile, type SourceListing } from './listing.ts'
export * from './manifest.ts'
export * from './paths.ts'
export { hubVariables, writePlaces } from './placement.ts'
export { SourceTree, versionOfFiles } from './source.ts'
export { FileTree, removeTree } from './tree.ts'
