/** Chooses the files of a user's project that travel with a job. */
import { statSync } from 'node:fs'
import { realpath, stat } from 'node:fs/promises'
import { homedir } from 'node:os'
import { basename, dirname, isAbsolute, join, normalize, relative } from 'node:path'
import { contains, InvalidParametersError, TooLargeError } from '../../common/index.ts'
import { bytes, counted } from '../../common/text/index.ts'
import type { Entry } from './entry.ts'
import { isSameVersion, parentsOf } from './entry.ts'
import { ifReachable, listFolder, MAX_ENTRIES, named, totalBytes, unreadable } from './listing.ts'
import { isOpaqueFolder, isPrivateName, PROJECT_FILES } from './never-sent.ts'
import { deliveredEntries, readReceipts } from './receipts.ts'
import { IgnoreRules } from './rules.ts'
import { ENV_FILE, hasSecretContent } from './secret-files.ts'
import { DOWNLOADS, outlineOfResults } from './usual-names.ts'

export const MAX_PROJECT_BYTES = 100_000_000

/** Smaller results always travel, because a trainer that lacks one has to start its script again. */
const MIN_LEFT_BYTES = 1_000_000

const ADVICE = 'send data with --share PATH, list what the job does not need in .gitignore, or name a smaller folder with --project'

export interface ProjectOptions {
  /** The absolute paths that reach the nodes in another way. */
  shared?: readonly string[] | undefined
  /** Whether the job has a trainer on this machine, which sends the others those results of earlier jobs that its script reads. */
  hasOriginal?: boolean | undefined
}

/**
 * Returns what travels, the line that tells the user so, and the outermost entries that stay although `.meshignore` does not list them.
 *
 * @throws TooLargeError that names the largest part of the folder, or InvalidParametersError if the folder cannot be read
 */
export async function surveyProject(
  folder: string,
  { shared = [], hasOriginal }: ProjectOptions = {}
): Promise<{ entries: Entry[]; summary: string; unsent: Entry[]; envFiles: string[] }> {
  const found = isAbsolute(folder) ? await stat(folder).catch(() => undefined) : undefined
  if (!found?.isDirectory()) {
    throw new InvalidParametersError(`the project must be the absolute path of a folder, but there is none at ${folder}`)
  }
  if (contains(await realpath(folder), await realpath(homedir()).catch(homedir))) {
    throw new InvalidParametersError(
      `the project ${folder} would send your home folder to other machines; move the script into a folder of its own, and run the command there`
    )
  }
  const delivered = await deliveredEntries(folder)
  const isResult = (entry: Entry): boolean =>
    entry.path.split('/').includes(PROJECT_FILES, 1) || delivered.get(entry.path)?.some(other => isSameVersion(entry, other)) === true
  const [rules, ownRules] = [await IgnoreRules.ofProject(folder), new IgnoreRules()]
  await ownRules.read(folder)
  // An earlier job's copy of a file that did not travel stays too, under any name.
  const versions = (await readReceipts(folder)).flatMap(({ files }) => [...files.values()])
  const withheld = Map.groupBy(
    versions.flatMap(({ version, local }) => (version.isWithheld ? local : [])),
    ({ path }) => path
  )

  const ignored: Entry[] = []
  const secrets: string[] = []
  const envFiles: string[] = []
  let count = 0
  const travels = async (entry: Entry): Promise<boolean> => {
    const [path, isFolder] = [join(folder, entry.path), entry.type === 'folder']
    if (!isFolder && ENV_FILE.test(basename(path))) envFiles.push(entry.path)
    if (isPrivateName(basename(path)) || shared.includes(path) || (isFolder && isOpaqueFolder(path))) return false
    if (rules.ignores(path, isFolder) || withheld.get(entry.path)?.some(other => isSameVersion(entry, other))) {
      ignored.push(entry)
      return false
    }
    if (hasSecretContent(path, entry)) {
      secrets.push(entry.path)
      return false
    }
    if (!isResult(entry) && ++count > MAX_ENTRIES)
      throw new TooLargeError(`${folder} has more than ${MAX_ENTRIES} files, such as ${entry.path}; ${ADVICE}`)
    if (isFolder) await Promise.all([rules.read(path), ownRules.read(path)])
    return true
  }
  const all = await listFolder(folder, travels, Number.POSITIVE_INFINITY).catch(unreadable)
  const prepared = hasOriginal ? new Set(versions.flatMap(({ version, local }) => (version.isPrepared ? local.path : []))) : undefined
  // Each trainer needs its own data, and the folder of a script has no code that has not travelled.
  const isNeeded = ({ path }: Entry) => prepared?.has(path) || DOWNLOADS.test(path.split('/')[0]!) || path.endsWith('.py')
  const canFollow = (part: Entry[]) => prepared !== undefined && totalBytes(part) >= MIN_LEFT_BYTES && !part.some(isNeeded)
  const { kept, left } = withoutResults(all, isResult, canFollow)
  checkSize(folder, kept)

  const mayName = ({ path, type }: Entry) =>
    !shared.includes(join(folder, path)) && !ownRules.ignores(join(folder, path), type === 'folder')
  const entries = [...kept, ...(await outlineOfResults(folder, [...ignored, ...left], mayName))]
  const files = counted(entries.filter(({ type }) => type === 'file').length, 'file')
  // Without an original, a script that continues from its last checkpoint would start anew.
  const sent = new Set(entries.map(({ path }) => path))
  const behind = [...left, ...ignored.filter(entry => isResult(entry) && !sent.has(entry.path))].map(({ path }) => path)
  const stay = hasOriginal
    ? '; these earlier results follow only if the script reads them'
    : '; the script can read these earlier results on this machine, and --share would send them to the others'
  const note = behind.length === 0 ? '' : `${stay}: ${named(behind)}`
  const without = secrets.length === 0 ? '' : `, without the secrets in ${named(secrets)}`
  const unsent = [...ignored, ...left].filter(mayName)
  if (!envFiles.includes('.env')) envFiles.push(...nearestEnvFile(folder))
  return { entries, unsent, envFiles, summary: `project: ${files} (${bytes(totalBytes(entries))}) from ${folder}${without}${note}` }
}

/** Returns the `.env` above a project that python-dotenv would find, if there is one. */
function nearestEnvFile(project: string): string[] {
  const files = parentsOf(project).map(parent => `${parent}/.env`)
  const nearest = files.findLast(file => ifReachable(() => statSync(file))?.isFile())
  return nearest === undefined ? [] : [relative(project, nearest)]
}

/** Returns only the entries of {@link surveyProject}. */
export async function listProject(folder: string, options?: ProjectOptions): Promise<Entry[]> {
  return (await surveyProject(folder, options)).entries
}

function checkSize(folder: string, entries: Entry[]): void {
  const size = totalBytes(entries)
  if (size <= MAX_PROJECT_BYTES) return
  const parts = [...Map.groupBy(entries, ({ path }) => path.split('/')[0]!)].map(([name, own]) => ({ name, size: totalBytes(own) }))
  const largest = parts.reduce((a, b) => (b.size > a.size ? b : a))
  throw new TooLargeError(
    `${folder} has ${bytes(size)}, of which ${largest.name} has ${bytes(largest.size)}, ` +
      `but at most ${bytes(MAX_PROJECT_BYTES)} travel with a job; ${ADVICE}`
  )
}

/** @throws InvalidParametersError unless the script, whose path is relative to the project, is among the project's entries */
export async function checkScriptTravels(project: string, script: string, entries: readonly Entry[]): Promise<void> {
  if (entries.some(({ path, type }) => path === normalize(script) && type === 'file')) return
  const found = await stat(join(project, script)).catch(() => undefined)
  if (!found?.isFile()) throw new InvalidParametersError(`there is no script at ${join(project, script)}; check the path`)
  throw new InvalidParametersError(
    `${join(project, script)} would not travel with the job, because it is ignored, a link, or outside ${project}; ` +
      `name another folder with --project, or add !${script} to .meshignore`
  )
}

/** Returns the paths of the Python files that travel with a project, in a fixed order. */
export async function listPythonFiles(project: string, options?: ProjectOptions): Promise<string[]> {
  return (await listProject(project, options))
    .flatMap(({ type, path }) => (type === 'file' && path.endsWith('.py') ? join(project, path) : []))
    .sort()
}

/**
 * Leaves out the results of earlier jobs that can follow when a script reads them, and others until the project fits, the largest first. All
 * results below one name at the top of the project go together, because a script could mistake a part of a download or of a checkpoint
 * for the whole.
 *
 * @returns the remaining entries, and the outermost of the others
 */
function withoutResults(entries: Entry[], isResult: (entry: Entry) => boolean, canFollow: (part: Entry[]) => boolean) {
  const parts = [...Map.groupBy(entries.filter(isResult), ({ path }) => path.split('/')[0]).values()]
  const size = entries.length > MAX_ENTRIES ? (part: Entry[]) => part.length : totalBytes
  const left = new Set<string>()
  let kept = entries
  for (const part of parts.sort((a, b) => Number(canFollow(b)) - Number(canFollow(a)) || size(b) - size(a))) {
    if (!canFollow(part) && kept.length <= MAX_ENTRIES && totalBytes(kept) <= MAX_PROJECT_BYTES) break
    for (const { path } of part) left.add(path)
    // A folder is listed before its content, and stays if any of that does.
    for (const { path } of entries.toReversed()) if (!left.has(path)) left.delete(dirname(path))
    kept = entries.filter(({ path }) => !left.has(path))
  }
  return { kept, left: entries.filter(({ path }) => left.has(path) && !left.has(dirname(path))) }
}
