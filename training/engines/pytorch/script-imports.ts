/** Finds out from their text whether a script, or a file of its project that it imports, imports gradmesh. */
import { readFile } from 'node:fs/promises'
import { posix } from 'node:path'
import { unreadable } from '../../../files/projects/index.ts'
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
    for (const { level, path } of importsIn(code)) {
      if (level === 0 && path[0] === 'gradmesh') return true
      for (const found of filesOf(level === 0 ? roots : [posix.join(file, '../'.repeat(level))], path)) reached.add(found)
    }
  }
  return false
}
