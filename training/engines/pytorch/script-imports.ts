/** Follows a script's imports through the text of its project's files. */
import { readFile } from 'node:fs/promises'
import { basename, posix, relative } from 'node:path'
import { listProject, unreadable } from '../../../files/projects/index.ts'
import { runsModule } from '../../names/pytorch.ts'

const IMPORT = /(?:^|[;:])[ \t]*(?:from[ \t]+(\.*)[ \t]*([\p{L}\p{N}_.]*)[ \t]+)?import[ \t]+(\([^)]*\)|(?:\\\r?\n|[^\n#;])*)/gmu

export interface Import {
  /** The number of dots before a relative import, or else 0. */
  level: number
  /** The parts of a dotted name. The last one may be an attribute of a module. */
  path: string[]
}

/** Returns the imports in Python code, also those in functions and branches. */
export function importsIn(code: string): Import[] {
  return [...code.replace(/^\uFEFF/, '').matchAll(IMPORT)].flatMap(([, dots = '', from = '', names]) =>
    names!
      .replace(/#.*/g, '')
      .split(',')
      .map(name => ({ level: dots.length, path: `${from}.${/^[\s(\\]*([\p{L}\p{N}_.]*)/u.exec(name)![1]}`.split('.').filter(Boolean) }))
  )
}

/**
 * Whether a script imports gradmesh, directly or through files of its project. The trainers notice other imports when they happen.
 *
 * @param script - its path in the project, or the name of a module or a command
 */
export async function importsGradmesh(
  project: string,
  script: string,
  entries: readonly { type: string; path: string }[]
): Promise<boolean> {
  for await (const code of reachedCode(project, script, entries))
    if (importsIn(code).some(({ level, path }) => level === 0 && path[0] === 'gradmesh')) return true
  return false
}

/**
 * Returns the text of a script and of the project's files that it imports. It is undefined if the project does not have the script, or
 * cannot be read, which the submission reports.
 *
 * @param script.model - the script's absolute path, or the name of a module or a command
 */
export async function readScriptCode(script: {
  model: string
  project: string
  share?: string[] | undefined
}): Promise<string | undefined> {
  const { model, project, share } = script
  const file = runsModule(model) ? basename(model) : relative(project, model)
  const texts: string[] = []
  try {
    for await (const code of reachedCode(project, file, await listProject(project, { shared: share }))) texts.push(code)
  } catch {
    return undefined
  }
  return texts.length === 0 ? undefined : texts.join('\n')
}

async function* reachedCode(project: string, script: string, entries: readonly { type: string; path: string }[]): AsyncGenerator<string> {
  const files = new Set(entries.filter(({ type, path }) => type === 'file' && path.endsWith('.py')).map(({ path }) => path))
  const isFile = !runsModule(script)
  // An editable installation makes the packages in `src` importable.
  const roots = [isFile ? posix.dirname(script) : '.', '.', 'src']
  const filesOf = (folders: string[], path: string[]): string[] =>
    folders
      .flatMap(folder => path.map((_, index) => posix.join(folder, ...path.slice(0, index + 1))))
      .flatMap(module => [`${module}.py`, `${module}/__init__.py`])
      .filter(file => files.has(file))
  const reached = new Set(isFile ? [script] : script.startsWith('-m ') ? filesOf(roots, [...script.slice(3).split('.'), '__main__']) : [])
  for (const file of reached) {
    const code = await readFile(posix.join(project, file), 'utf8').catch(unreadable)
    yield code
    for (const { level, path } of importsIn(code)) {
      for (const found of filesOf(level === 0 ? roots : [posix.join(file, '../'.repeat(level))], path)) reached.add(found)
    }
  }
}
