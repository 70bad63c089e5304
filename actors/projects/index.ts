/**
 * Takes a user's Python project to the nodes: its files, its environment variables and its requirements. `mesh run` and `mesh train` share
 * it. See docs/train/projects.md.
 *
 * @packageDocumentation
 * @example
 * const entries = await listProject('/srv/project')
 * await writeAtomically(join(folder, PROJECT_FILE), archiveOfFolder('/srv/project', entries))
 */
export { type ArchiveIndex, archiveOf, archiveOfFolder, type Entry, extractArchive, readArchiveIndex } from './archive.ts'
export { type ProjectCopy, unpackProject, warnOfStaleFiles, withLocalPaths } from './copy.ts'
export * from './environment.ts'
export { JobProcess, type JobProcessInit } from './job-process.ts'
export { ENTRIES_PER_TURN, entryAt, listFolder, totalBytes, unreadable } from './listing.ts'
export { mirrorProject, openPrivateFolder, withMirroredPath } from './mirror.ts'
export * from './options.ts'
export { checkScriptTravels, describeProject, isPrivateName, listProject, listPythonFiles } from './project.ts'
export { packRequirements } from './requirements.ts'
export { jobEnvironment } from './secrets.ts'
export type { Log } from './warnings.ts'
