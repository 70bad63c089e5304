/**
 * Takes a user's Python project to the nodes: its files and their private copies. `mesh run` and `mesh train` share it.
 * See docs/train/projects.md.
 *
 * @packageDocumentation
 * @example
 * const entries = await listProject('/srv/project')
 * await writeAtomically(join(folder, PROJECT_FILE), archiveOfFolder('/srv/project', entries))
 */
export {
  type ArchiveIndex,
  archiveOf,
  archiveOfFolder,
  extractArchive,
  extractOnce,
  headerOf,
  readArchiveIndex,
  readIndex
} from './archive.ts'
export { hasUsualMode } from './attributes.ts'
export { borrow, childrenOf, isBorrowed, ownFolders } from './borrowing.ts'
export { commitOf } from './commit.ts'
export { type Entry, isSameTime, isSameVersion, parentsOf } from './entry.ts'
export { describeSettings, envFilesSought, type FileSetting, settingsIn, settingsMissed, settingsMissingIn } from './env-files.ts'
export { HELD, Journal } from './journal.ts'
export {
  contentDigestOf,
  type Detail,
  describeLeftBehind,
  describeOtherFiles,
  differencesFrom,
  type LeftBehind,
  shareFlagsFor,
  withoutListed
} from './left-behind.ts'
export {
  ENTRIES_PER_TURN,
  entryAt,
  entryOf,
  listFolder,
  named,
  namedOrOutlined,
  outline,
  targetOf,
  totalBytes,
  unreadable
} from './listing.ts'
export { isPrivateName, OUTSIDE_FILES, PROJECT_FILES, REPLACED_FILES } from './never-sent.ts'
export * from './options.ts'
export { emptyPlaces, moveWithPlaces, placesOf, releasePlace } from './places.ts'
export * from './private-folder.ts'
export { checkScriptTravels, listProject, listPythonFiles, MAX_PROJECT_BYTES, type ProjectOptions, surveyProject } from './project.ts'
export * from './receipts.ts'
export { asRevision, REVISION_FILE, readRevision, revisionOf } from './revision.ts'
export { IgnoreRules, MESH_IGNORE, RUN_GITIGNORE } from './rules.ts'
export { hasSecretContent, isSecretName } from './secret-files.ts'
export { captureShell, describesMachine, digestOfVariable, isNamedIn, keyOfVariable } from './shell-variables.ts'
export { DOWNLOADS, NUMBERED_RUN } from './usual-names.ts'
export { type Log, warnOnce } from './warnings.ts'
