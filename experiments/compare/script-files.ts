/**
 * Finds the files on which the runs of a script depend, so that only a change of one of them repeats a run.
 *
 * All runs depend on the Python files that the script's text leads to, and on the files that its arguments name. A simulated run also
 * records each file of the project that Python has opened, such as a configuration. A real run on this machine takes that list from the
 * steps that were timed before it, and a run on a mesh has none.
 */
import { createHash } from 'node:crypto'
import { readFileSync, type Stats, statSync } from 'node:fs'
import { basename, dirname, relative, resolve } from 'node:path'
import { listPythonFiles, projectFolder } from '../../files/projects/index.ts'
import type { Experiment, RunResult, RunSpec } from './types.ts'

export type OpenedFiles = NonNullable<RunResult['opened']>

/** A larger file is known by its size and its time of modification. */
const MAX_HASHED_BYTES = 2 ** 20
const IMPORT = /(?:^|[;:])[ \t]*(?:from[ \t]+[\p{L}\p{N}_.]+[ \t]+)?import\b[ \t]*(?:\([^)]*\)|(?:\\\r?\n|[^\n#;])*)/gmu
/** A file's name, as in a command that the script starts. */
const PYTHON_FILE = /[\p{L}\p{N}_-]+(?=\.py\b)/gu
const NAME = /[\p{L}\p{N}_]+/gu
/** With these, the text does not show what is imported. */
const IMPORTS_BY_NAME = /\b(importlib|__import__|runpy|pkgutil|hydra|jsonargparse|LightningCLI|trust_remote_code)\b|(?<!\.)\bexec\(/

/** Returns a digest of the Python files that the script may import, and of the files that its arguments name. */
export async function scriptDigest({ script, project, mode, args = [], strategies }: Experiment): Promise<string> {
  const folder = projectFolder(resolve(), script!, project)
  const given = [...args, ...strategies.flatMap(variant => variant.args ?? [])]
  const named = given.map(argument => argument.slice(argument.indexOf('=') + 1)).filter(name => statusOf(resolve(folder, name))?.isFile())
  const code = importedFiles(script!, await listPythonFiles(folder), mode === 'real').map(path => relative(folder, path))
  return digestOf(folder, [...new Set([...code, ...named])].sort())
}

/**
 * Follows the imports in a script's text. A module counts wherever it is in the project, because the script may extend `sys.path`.
 *
 * @param mustBeComplete - whether to return all files if the text does not show what is imported
 */
function importedFiles(script: string, all: readonly string[], mustBeComplete: boolean): readonly string[] {
  const byModule = Map.groupBy(all, path =>
    /^__(init|main)__\.py$/.test(basename(path)) ? basename(dirname(path)) : basename(path, '.py')
  )
  const found = new Set(script.endsWith('.py') ? [resolve(script)] : script.match(NAME)!.flatMap(name => byModule.get(name) ?? []))
  // The loop also visits the files that it adds.
  for (const path of found) {
    const text = statusOf(path)?.isFile() ? readFileSync(path, 'utf8').replace(/^\uFEFF/, '') : ''
    if (mustBeComplete && IMPORTS_BY_NAME.test(text)) return all
    const names = [...((text.match(IMPORT) ?? []).join(' ').match(NAME) ?? []), ...(text.match(PYTHON_FILE) ?? [])]
    for (const name of names) for (const file of byModule.get(name) ?? []) found.add(file)
  }
  return [...found]
}

/** @param began - the time in ms since 1970 at which the script started. A file that has changed since then matches no digest. */
export function openedFilesOf({ model, project }: RunSpec, paths: string[], began: number): OpenedFiles {
  const folder = projectFolder(resolve(), model, project)
  const digest = digestOf(folder, paths)
  const times = paths.map(path => statusOf(resolve(folder, path))?.ctimeMs ?? 0)
  return { paths, digest: times.some(time => time > began && Math.floor(time) <= Date.now()) ? 'changed during the run' : digest }
}

export function isUnchanged({ model, project }: RunSpec, opened: OpenedFiles | undefined): boolean {
  return opened === undefined || opened.digest === digestOf(projectFolder(resolve(), model, project), opened.paths)
}

function digestOf(folder: string, paths: readonly string[]): string {
  const hash = createHash('sha256')
  for (const path of paths) {
    const found = statusOf(resolve(folder, path))
    hash.update(`${path}\0${found?.isFile() ? found.size : 'missing'}\0`)
    if (found?.isFile()) hash.update(found.size > MAX_HASHED_BYTES ? String(found.mtimeMs) : readFileSync(resolve(folder, path)))
  }
  return hash.digest('hex')
}

function statusOf(path: string): Stats | undefined {
  try {
    return statSync(path)
  } catch {
    // An argument need not be a valid path.
    return undefined
  }
}
