/** Chooses the files of an editable package that travel with a job. */
import { readdir, readFile, stat } from 'node:fs/promises'
import { basename, dirname, extname, join, relative } from 'node:path'
import { TooLargeError } from '../../common/index.ts'
import {
  type Entry,
  hasSecretContent,
  isPrivateName,
  listFolder,
  listProject,
  MAX_PROJECT_BYTES,
  named
} from '../../files/projects/index.ts'
import type { Source } from './packages-core.ts'

const isCode = ({ path }: Entry): boolean => ['.py', '.so'].includes(extname(path))

/**
 * Lists the folder of an editable package as a project, unless it is too large for that. Its Python packages travel even where Git ignores
 * them, because that is usual for generated code and for data, such as _version.py, compiled extensions and vocabularies.
 *
 * @returns the entries, and the paths that stay behind although the package may read them
 */
export async function listSource({ folder, modules }: Source & { folder: string }): Promise<{ entries: Entry[]; left: string[] }> {
  const whole = await listProject(folder).catch(error => {
    if (error instanceof TooLargeError) return []
    throw error
  })
  // Bytecode changes whenever the package is used, and would give each job an environment of its own.
  const entries = new Map(whole.filter(({ path }) => !path.split('/').includes('__pycache__')).map(entry => [entry.path, entry]))
  const own = (await Promise.all(Object.values(modules).map(file => listModule(folder, file)))).flat()
  const left: string[] = []
  let room = MAX_PROJECT_BYTES
  for (const entry of own.toSorted((a, b) => a.bytes - b.bytes)) {
    if (!isCode(entry) && !entries.has(entry.path)) room -= entry.bytes
    if (room >= 0 || isCode(entry) || entries.has(entry.path)) entries.set(entry.path, entry)
    else left.push(entry.path)
  }
  const sorted = [...entries.values()].sort((a, b) => (a.path < b.path ? -1 : 1))
  return { entries: sorted, left: [...left, ...(await mentionedFiles(folder, sorted, own))] }
}

export function describeLeftFiles(folder: string, left: readonly string[]): string {
  return (
    `the editable package in ${folder} travels without ${named(left)}; ` +
    'if it reads them, put them on each node, or add lines such as !NAME to its .meshignore if they are small'
  )
}

async function listModule(folder: string, file: string): Promise<Entry[]> {
  if (!basename(file).startsWith('__init__.'))
    return [{ path: relative(folder, file), type: 'file', bytes: (await stat(file)).size, modified: 0 }]
  const travels = (entry: Entry) => !isPrivateName(basename(entry.path)) && !hasSecretContent(join(dirname(file), entry.path), entry)
  const entries = await listFolder(dirname(file), travels, Number.POSITIVE_INFINITY)
  return entries.map(entry => ({ ...entry, path: join(relative(folder, dirname(file)), entry.path) }))
}

/** Returns the ignored files and folders outside the Python packages whose names are in a string in those packages' code. */
async function mentionedFiles(folder: string, sent: Entry[], own: Entry[]): Promise<string[]> {
  const known = new Set([...sent, ...own].flatMap(({ path }) => path.split('/').map((_, i, parts) => parts.slice(0, i + 1).join('/'))))
  const ignored: string[] = []
  for (const parent of ['', ...sent.flatMap(({ type, path }) => (type === 'folder' ? path : []))]) {
    const names = (await readdir(join(folder, parent))).filter(name => !name.startsWith('.') && !isPrivateName(name))
    ignored.push(...names.map(name => join(parent, name)).filter(path => !known.has(path)))
  }
  if (ignored.length === 0) return []
  const words = new Set<string>()
  for (const { path } of own.filter(({ type, path }) => type === 'file' && path.endsWith('.py'))) {
    const code = await readFile(join(folder, path), 'utf8')
    if (code.includes('__file__')) for (const [word] of code.matchAll(/(?<=["'/])[\w.-]+(?=["'/])/g)) words.add(word)
  }
  return ignored.filter(path => words.has(basename(path)))
}
