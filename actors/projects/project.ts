/** Chooses the files of a user's project that travel with a job. */
import { existsSync, readdirSync, statSync } from 'node:fs'
import { readFile, stat } from 'node:fs/promises'
import { basename, dirname, isAbsolute, join, normalize, relative } from 'node:path'
import ignore, { type Ignore } from 'ignore'
import { InvalidParametersError, TooLargeError } from '../../common/index.ts'
import { bytes } from '../../common/text/index.ts'
import type { Entry } from './archive.ts'
import { listFolder, totalBytes, unreadable } from './listing.ts'
import { PROJECT_FILE } from './options.ts'

export const MAX_PROJECT_BYTES = 100_000_000

/** These files have Git's syntax. The second one is for rules that are not to apply to Git, and takes precedence. */
const IGNORE_FILES = ['.gitignore', '.meshignore']
/** What never travels: secrets, the repository itself, and caches. */
const EXCLUDED = /^(\.env(\..*)?|.+\.env|\.envrc|\.ssh|\.aws|\.netrc|\.git|__pycache__|node_modules)$/
const ADVICE = 'list data and results in .gitignore or .meshignore, or name a smaller folder with --project'

export function isPrivateName(name: string): boolean {
  return EXCLUDED.test(name)
}

/** @throws TooLargeError that names the largest part of the folder, or InvalidParametersError if the folder cannot be read */
export async function listProject(folder: string): Promise<Entry[]> {
  const found = isAbsolute(folder) ? await stat(folder).catch(() => undefined) : undefined
  if (!found?.isDirectory()) {
    throw new InvalidParametersError(`the project must be the absolute path of a folder, but there is none at ${folder}`)
  }
  // The rules of each folder, from the repository's root downwards.
  const rules = new Map<string, Ignore>()
  const readRules = async (parent: string, ...defaults: string[]): Promise<void> => {
    const paths = IGNORE_FILES.map(name => join(parent, name)).filter(existsSync)
    const texts = [...defaults, ...(await Promise.all(paths.map(path => readFile(path, 'utf8'))))]
    if (texts.length > 0) rules.set(parent, ignore({ ignorecase: false }).add(texts.flatMap(text => text.split(/\r?\n/))))
  }
  const isIgnored = (path: string, suffix: string): boolean => {
    let ignored = false
    for (const [parent, own] of rules) {
      if (!path.startsWith(join(parent, '/'))) continue
      const result = own.test(relative(parent, path) + suffix)
      ignored = result.ignored || (ignored && !result.unignored)
    }
    return ignored
  }
  for (const parent of parentsInRepository(folder)) await readRules(parent)
  // The repository's rules would leave out every file of a folder that it ignores as a whole.
  if (isIgnored(folder, '/')) rules.clear()
  // The results of earlier jobs go to `runs`.
  await readRules(folder, '/runs/')

  const entries = await listFolder(folder, async ({ path, type }) => {
    const absolute = join(folder, path)
    if (isPrivateName(basename(path)) || isIgnored(absolute, type === 'folder' ? '/' : '')) return false
    if (type !== 'folder') return true
    await readRules(absolute)
    return !isPythonEnvironment(absolute) && !isOwnFolder(absolute)
  }).catch(error => {
    if (error instanceof TooLargeError) throw new TooLargeError(`${error.message}; ${ADVICE}`)
    return unreadable(error)
  })
  const size = totalBytes(entries)
  if (size <= MAX_PROJECT_BYTES) return entries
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

/** Returns the line that tells the user what travels. */
export function describeProject(folder: string, entries: readonly Entry[]): string {
  const count = entries.filter(entry => entry.type === 'file').length
  return `project: ${count} ${count === 1 ? 'file' : 'files'} (${bytes(totalBytes(entries))}) from ${folder}`
}

/** Returns the folders from the root of the Git repository down to the parent of `folder`. There are none outside a repository. */
function parentsInRepository(folder: string): string[] {
  const parents: string[] = []
  for (let at = folder; !existsSync(join(at, '.git')); parents.unshift(at)) {
    if (dirname(at) === at) return []
    at = dirname(at)
  }
  return parents
}

function isPythonEnvironment(folder: string): boolean {
  return existsSync(join(folder, 'pyvenv.cfg')) || existsSync(join(folder, 'conda-meta'))
}

/**
 * Whether gradmesh has made a folder. A node's state folder has its keys. The run folder of a script has a copy of the project, and that of
 * the job which is being submitted has only its metrics.
 */
function isOwnFolder(folder: string): boolean {
  const has = (name: string): boolean => existsSync(join(folder, name))
  if (has('state.sqlite') && ['machine', 'control.token', 'jobs'].some(has)) return true
  if (!has('metrics.jsonl')) return false
  return has(join('model', PROJECT_FILE)) || (readdirSync(folder).length === 1 && statSync(join(folder, 'metrics.jsonl')).size === 0)
}

/** Returns the paths of the Python files that travel with a project, in a fixed order. */
export async function listPythonFiles(project: string): Promise<string[]> {
  return (await listProject(project))
    .flatMap(({ type, path }) => (type === 'file' && path.endsWith('.py') ? join(project, path) : []))
    .sort()
}
