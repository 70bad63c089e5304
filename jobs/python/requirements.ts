/**
 * Packs the value of `--requirements` into an archive. That has either a pip requirements file with the local files that it names, or
 * the list of an interpreter's packages with the sources of the editable ones, and for another machine's node the wheels of the private
 * ones.
 */
import { createReadStream } from 'node:fs'
import { mkdtemp, readdir, readFile, realpath, rm, stat } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { basename, dirname, isAbsolute, join, relative, resolve } from 'node:path'
import { Readable } from 'node:stream'
import { InvalidParametersError, TooLargeError } from '../../common/index.ts'
import { bytes } from '../../common/text/index.ts'
import type { Entry } from '../../files/projects/index.ts'
import {
  AUTO_REQUIREMENTS,
  archiveOf,
  extractArchive,
  listFolder,
  listProject,
  MAX_PROJECT_BYTES,
  REQUIREMENTS_FILE,
  readArchiveIndex,
  totalBytes
} from '../../files/projects/index.ts'
import { writeAtomically } from '../../system/disk/index.ts'
import { describeLeftFiles, listSource } from './editable.ts'
import { type Description, describeInterpreter, type JobPython, packWheels, readDependencies } from './interpreter.ts'
import { chooseEnclosed, enclosedPathOf, type Installed, type Manifest, type Source } from './packages-core.ts'

/** The name of the requirements file in its archive. */
export const MAIN_FILE = '.requirements.txt'
/** The name of the {@link Manifest} that an archive has instead. */
export const MANIFEST_FILE = '.packages.json'
export const MANIFEST_VERSION = 1
/** This file has the path in the job's project of each source folder that is a part of it, by that folder's path in the archive. */
const PROJECT_FOLDERS_FILE = '.project-folders.json'
/** Begins a comment with a requirement that is left to each node. Its file then never replaces a node's PyTorch. */
export const KEPT = '# kept: '
/** Begins the packages that a lock takes from one index. python/gradmesh_engine/tools/packages/projects.py writes it. */
export const LOCKED = '# locked:'
/** All entries get this time, so that an archive's hash depends only on the content. A wheel cannot hold a time before 1980. */
const MODIFIED = Date.UTC(2000, 0)

const OPTION = /^(-[rcfe]|--requirement|--constraint|--find-links|--editable)[\s=]*(?:"([^"]+)"|'([^']+)'|(\S+))/
const NESTED = /^-(r|c|-requirement|-constraint)$/
const FIND_LINKS = /^-(f|-find-links)$/
/** Matches a requirement that pip takes for a path, up to its extras or markers. */
const PATH = /^(\.[^\s;[]*|[^\s;[@]*\/[^\s;[]*|[^\s;[@]+\.(?:whl|zip|tar\.gz))/

/** Collects the entries of an archive, each with the file or the text that is its content. */
class Contents {
  readonly #entries = new Map<string, Entry & { from: string | Buffer }>()
  readonly #projectFolders: Record<string, string> = {}

  get bytes(): number {
    return totalBytes([...this.#entries.values()])
  }

  add({ mode: _mode, inode: _inode, isSparse: _isSparse, ...entry }: Entry, from: string | Buffer): void {
    this.#entries.set(entry.path, { ...entry, modified: MODIFIED, from })
  }

  addText(path: string, text: Buffer): void {
    this.add({ path, type: 'file', bytes: text.length, modified: 0 }, text)
  }

  /** @param path - the name of `folder` in the archive */
  addFolder(path: string, folder: string, entries: readonly Entry[]): void {
    for (const entry of entries) this.add({ ...entry, path: join(path, entry.path) }, join(folder, entry.path))
  }

  /** Notes where a folder of sources is in the job's project, if it is there. */
  async placeInProject(path: string, folder: string, project: string | undefined): Promise<void> {
    // The project of a resumed run may be gone.
    const top = project && (await realpath(project).catch(() => undefined))
    const inside = top && relative(top, await realpath(folder))
    if (inside === undefined || inside.split('/')[0] === '..') return
    this.#projectFolders[path] = inside
    this.addText(PROJECT_FOLDERS_FILE, Buffer.from(JSON.stringify(this.#projectFolders)))
  }

  archive(): AsyncIterable<Uint8Array> {
    const entries = [...this.#entries.values()].map(({ from: _, ...entry }) => entry)
    return archiveOf(entries, ({ path }) => {
      const { from } = this.#entries.get(path)!
      return typeof from === 'string' ? createReadStream(from) : Readable.from([from])
    })
  }
}

export interface RequirementsOptions {
  signal?: AbortSignal | undefined
  /** Receives one for each editable package that leaves files behind. */
  warnings?: string[]
  /** The folder of the job's project. */
  project?: string | undefined
  /** Whether `auto` also packs the packages that are not public, because no node has this interpreter. */
  enclosesWheels?: boolean
}

/**
 * Returns the archive of a job's requirements. The relative paths in a file count from its folder.
 *
 * @param path - a file, the archive of an earlier run, or `auto` for the packages of `python`
 * @throws InvalidParametersError or TooLargeError that names the file
 */
export async function packRequirements(
  path: string,
  python: JobPython = { python: 'python3', env: {} },
  options: RequirementsOptions = {}
): Promise<AsyncIterable<Uint8Array>> {
  if (path === AUTO_REQUIREMENTS) return await packInterpreter(python, options)
  const { signal, project } = options
  const main = isAbsolute(path) ? await stat(path).catch(() => undefined) : undefined
  if (!main?.isFile()) throw new InvalidParametersError(`--requirements: there is no file at ${path}; check the path`)
  if (path.endsWith(`/${REQUIREMENTS_FILE}`)) return createReadStream(path)
  const root = dirname(path)
  const isPipFile = !/(\.toml|\.py|\/uv\.lock|\.py\.lock)$/.test(path)
  const text = isPipFile ? await readFile(path) : Buffer.from(withOwnTorch(await readDependencies(python, path, signal)))
  const contents = new Contents()
  const visited = new Set<string>()
  const visit = async (file: string, content: Buffer): Promise<void> => {
    for (const { named, option } of pathsIn(String(content)).filter(({ named }) => !isAbsolute(named))) {
      const isNested = NESTED.test(option)
      const isIndex = FIND_LINKS.test(option)
      const absolute = resolve(isNested || isIndex ? dirname(file) : root, named)
      const inside = relative(root, absolute)
      const found = await stat(absolute).catch(() => undefined)
      if (found === undefined) throw new InvalidParametersError(`${file} names ${named}, but ${absolute} does not exist; check the path`)
      if (inside.split('/')[0] === '..') {
        throw new InvalidParametersError(`${file} names ${named}, which is outside ${root} and would not travel; move it there`)
      }
      if (found.isDirectory()) {
        // Git usually ignores wheels, so only a package's sources follow the rules of a project.
        contents.addFolder(inside, absolute, await (isIndex ? listFolder(absolute) : listProject(absolute)))
        if (!isIndex) await contents.placeInProject(inside, absolute, project)
      } else if (!visited.has(inside)) {
        visited.add(inside)
        contents.add({ path: inside, type: 'file', bytes: found.size, modified: 0 }, absolute)
        if (isNested) await visit(absolute, await readFile(absolute))
      }
    }
  }
  contents.addText(MAIN_FILE, text)
  await visit(path, text)
  const size = contents.bytes
  if (size > MAX_PROJECT_BYTES) {
    throw new TooLargeError(
      `the files that ${path} names have ${bytes(size)}, but at most ${bytes(MAX_PROJECT_BYTES)} travel with a job; ` +
        'name them by a URL, or by an absolute path that every node has'
    )
  }
  return contents.archive()
}

/**
 * Rewrites an archive of requirements, so that the packages of the job's own project have the job's code. After `--resume`, either the
 * requirements or the code can be the earlier run's.
 *
 * @param code - the project's folder with its shared paths, or the archive that the job gets in its place
 */
export async function alignWithProject(
  path: string,
  code: { project: string; shared?: string[] | undefined } | { archive: string }
): Promise<void> {
  if (!(await readArchiveIndex(path)).entries.some(entry => entry.path === PROJECT_FOLDERS_FILE)) return
  const scratch = await mkdtemp(join(dirname(path), '.aligning-'))
  try {
    const own = join(scratch, 'requirements')
    const contents = new Contents()
    contents.addFolder('', own, await extractArchive(createReadStream(path), own))
    const project = 'archive' in code ? join(scratch, 'project') : code.project
    const entries = await ('archive' in code ? extractArchive(createReadStream(code.archive), project) : listProject(project, code))
    const folders: Record<string, string> = JSON.parse(await readFile(join(own, PROJECT_FOLDERS_FILE), 'utf8'))
    for (const [name, inside] of Object.entries(folders)) {
      const prefix = inside && `${inside}/`
      for (const entry of entries.filter(({ path }) => path.startsWith(prefix)))
        contents.add({ ...entry, path: join(name, entry.path.slice(prefix.length)) }, join(project, entry.path))
    }
    await writeAtomically(path, contents.archive(), { mode: 0o600 })
  } finally {
    await rm(scratch, { recursive: true, force: true })
  }
}

/** Leaves Python and PyTorch to each node. A project's files name the versions of whichever machine they were written on. */
function withOwnTorch(lines: readonly string[]): string {
  const own = lines.flatMap(line => {
    const [, given = '', marker = ''] = /^([\w.-]*)[^;]*(;.*)?/.exec(line)!
    const name = given.toLowerCase().replaceAll(/[_.]/g, '-')
    // pip chooses the release of these that fits the node's PyTorch.
    if (name === 'torchvision' || name === 'torchaudio') return [KEPT + line, `${name} ${marker}`]
    return name === 'python' || name === 'torch' ? KEPT + line : line
  })
  return `${[`${KEPT}torch`, ...own].join('\n')}\n`
}

/** Returns the packages of an interpreter. @param place - returns the editable ones as a job's archive has them */
export async function manifestOf(
  { platform, installed, sources, indexes }: Description,
  place: (source: Source & { folder: string }, index: number) => Promise<Source | undefined>
): Promise<Manifest> {
  const placed: Source[] = []
  for (const [index, source] of sources.entries()) placed.push(...[(await place(source, index)) ?? []].flat())
  return { platform, distributions: installed.map(({ metadata: _, ...listed }) => listed), sources: placed, indexes }
}

/** Returns a source with the paths that it has if `folder` is at `path`. */
export function movedSource({ roots, modules, name, isCompiled, extendsTorch, glibc }: Source, folder: string, path: string): Source {
  const move = (absolute: string): string => join(path, relative(folder, absolute))
  const moved = Object.fromEntries(Object.entries(modules).map(([module, file]) => [module, move(file)]))
  return { roots: roots.map(move), modules: moved, name, isCompiled, extendsTorch, glibc }
}

async function packInterpreter(python: JobPython, options: RequirementsOptions): Promise<AsyncIterable<Uint8Array>> {
  const { signal, warnings = [], project, enclosesWheels } = options
  const contents = new Contents()
  const place = async (source: Source & { folder: string }, index: number): Promise<Source> => {
    const path = `${index}/${basename(source.folder)}`
    const { entries, left } = await listSource(source)
    contents.addFolder(path, source.folder, entries)
    await contents.placeInProject(path, source.folder, project)
    if (left.length > 0) warnings.push(describeLeftFiles(source.folder, left))
    if (source.metadata === undefined) return movedSource(source, source.folder, path)
    const metadata = `${index}/${basename(source.metadata)}`
    contents.addFolder(metadata, source.metadata, await listFolder(source.metadata))
    return { ...movedSource(source, source.folder, path), metadata }
  }
  const description = await describeInterpreter(python, signal)
  const manifest = await manifestOf(description, place)
  const enclosed = enclosesWheels ? chooseEnclosed(description.installed, MAX_PROJECT_BYTES) : []
  if (enclosed.length > 0) {
    await addWheels(contents, python, enclosed, signal)
    manifest.enclosed = enclosed.map(({ name }) => name)
  }
  contents.addText(MANIFEST_FILE, Buffer.from(JSON.stringify({ version: MANIFEST_VERSION, ...manifest })))
  return contents.archive()
}

async function addWheels(contents: Contents, python: JobPython, packages: Installed[], signal: AbortSignal | undefined): Promise<void> {
  const scratch = await mkdtemp(join(tmpdir(), 'gradmesh-wheels-'))
  try {
    const wheels = packages.map(found => ({ metadata: found.metadata, path: join(scratch, enclosedPathOf(found)) }))
    await packWheels(python, wheels, signal)
    for (const { path } of wheels) contents.addText(relative(scratch, path), await readFile(path))
  } finally {
    await rm(scratch, { recursive: true, force: true })
  }
}

/**
 * Describes what a requirements file names by absolute paths, which does not travel: the lines of included files, and the size and the time
 * of each package.
 */
export async function describeOutsideFiles(file: string, visited = new Set<string>()): Promise<string[]> {
  const text = await readFile(file, 'utf8')
  const found = text.split('\n').filter(Boolean)
  visited.add(file)
  for (const { named, option } of pathsIn(text)) {
    const path = resolve(dirname(file), named)
    const entry = await stat(path).catch(() => undefined)
    if (NESTED.test(option)) {
      if (entry?.isFile() && !visited.has(path)) found.push(...(await describeOutsideFiles(path, visited)))
    } else if (entry !== undefined && isAbsolute(named)) {
      for (const name of entry.isDirectory() && FIND_LINKS.test(option) ? (await readdir(path)).sort() : ['']) {
        const own = await stat(join(path, name)).catch(() => undefined)
        if (own?.isFile()) found.push(`${join(path, name)} ${own.size} ${own.mtimeMs}`)
      }
    }
  }
  return found
}

/** Returns the paths in a requirements file, each with the option that it follows. */
function pathsIn(text: string): { named: string; option: string }[] {
  const lines = text.replace(/\\\r?\n/g, '').split('\n')
  return lines.flatMap(whole => {
    const line = whole.replace(/(^|\s)#.*/s, '').trim()
    const [, option = '', ...values] = OPTION.exec(line) ?? []
    const value = /file:\/\/(\/[^\s;#]*)/.exec(line)?.[1] ?? (line.startsWith('-') ? values.find(Boolean) : PATH.exec(line)?.[1])
    const isPath = value !== undefined && !/^[a-z][\w+]*:|^~|\$\{/i.test(value)
    return isPath ? [{ named: value.replace(/\[.*\]$/, ''), option }] : []
  })
}
