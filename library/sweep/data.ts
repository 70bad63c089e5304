/**
 * Notices changes to the data of a sweep on this machine, so that results from different data are never mixed.
 *
 * A model's data is what its URI names. That of a script is every file or folder that its arguments, its code or its configuration files
 * name. Those also name results, which the user's other runs may rewrite at any time, so a path that a trial has written does not count.
 * That is known only afterwards, so a trial's key has the number of changes that `data.json` has recorded, and no digest.
 */
import { createHash } from 'node:crypto'
import { existsSync, readdirSync, readFileSync, type Stats, statSync } from 'node:fs'
import { homedir } from 'node:os'
import { basename, dirname, isAbsolute, join, relative, resolve } from 'node:path'
import { checkFormatVersion, contains } from '../../common/index.ts'
import { parseUri } from '../../datasets/locations.ts'
import { isLog, RUN_FOLDERS } from '../../files/index.ts'
import { type Entry, listFolder, listProject } from '../../files/projects/index.ts'
import type { JobSpec } from '../../node/service-types.ts'
import { PATH_OPTIONS } from '../data-uri.ts'
import { writeRunFile } from '../run-folder.ts'

const FORMAT_VERSION = 1
/** Each trial compares this many entries of a folder. */
const MAX_ENTRIES = 20_000
/** A smaller file is known by its content, and a larger one by its size and its time of modification. */
const MAX_READ_BYTES = 2 ** 20
const CONFIGURATION = /\.(ya?ml|toml|ini|cfg|gin)$|(^|\/)[^/]*(config|setting|param)[^/]*\.json$/
/** Matches a string in Python without its prefix, up to its first placeholder. */
const STRING = /(?<=["'])[^"'\n{%]+/g
const WORD = /[^\s"'=:,[\]{}]+/g
const OF_SYSTEM = /^\/(bin|dev|etc|lib|proc|run|sys|usr)\/|^\/[^/]*$|\/\./

/** The version of each file at a path, by its name there. A single file has the empty name. */
type Files = Record<string, string>

export class SweepData {
  readonly #out: string
  readonly #recorded: Record<string, { changes: number; files: Files }>
  /** The paths that this process has compared with their records. */
  readonly #compared = new Set<string>()
  /** The paths that the files of each project name. */
  readonly #named = new Map<string, string[]>()

  /** @throws MalformedError if a newer release has made the sweep's folder */
  constructor(out: string) {
    this.#out = out
    const { formatVersion = FORMAT_VERSION, paths = {} } = readRecord(this.#file)
    checkFormatVersion(this.#file, formatVersion, FORMAT_VERSION)
    this.#recorded = paths
  }

  /** Returns what a job's key needs to differ from those for earlier data. It is empty if that has never changed. */
  async changesOf(spec: JobSpec, onChange: (file: string) => void): Promise<string[]> {
    const paths = await this.#pathsOf(spec)
    for (const path of paths.filter(path => !this.#compared.has(path))) {
      const files = await this.#list(path)
      const changed = this.#firstChange(path, files, spec)
      if (changed !== undefined) onChange(changed)
      this.#recorded[path] = { changes: (this.#recorded[path]?.changes ?? 0) + Number(changed !== undefined), files }
      this.#compared.add(path)
    }
    return paths.filter(path => this.#recorded[path].changes > 0).map(path => `${path} ${this.#recorded[path].changes}`)
  }

  /** Call it after `changesOf` and before the first submission. */
  save(): void {
    if (this.#compared.size > 0) writeRunFile(this.#file, [JSON.stringify({ formatVersion: FORMAT_VERSION, paths: this.#recorded })])
  }

  /** Returns one of a job's files that has changed since `changesOf`. */
  async changed(spec: JobSpec): Promise<string | undefined> {
    for (const path of (await this.#pathsOf(spec)).filter(path => this.#compared.has(path))) {
      const changed = this.#firstChange(path, await this.#list(path), spec)
      if (changed !== undefined) return changed
    }
    return undefined
  }

  get #file(): string {
    return join(this.#out, 'data.json')
  }

  async #pathsOf({ data, project, scriptArgs = [], share }: JobSpec): Promise<string[]> {
    if (project === undefined) return pathsInUri(data).filter(path => statusOf(path) !== undefined)
    if (!this.#named.has(project)) this.#named.set(project, namesIn(project, await listProject(project, { shared: share })))
    const given = scriptArgs.flatMap(argument => [argument, ...(argument.match(WORD) ?? [])])
    const paths = new Set([...given.map(name => pathOf(name, project)), ...this.#named.get(project)!])
    return [...paths].filter(path => mayBeData(path, project) && !contains(this.#out, path)).sort()
  }

  async #list(path: string): Promise<Files> {
    const status = statusOf(path)
    if (!status?.isDirectory()) return status === undefined ? {} : { '': versionOf(path, status, true) }
    let count = 0
    const counts = ({ path: name }: Entry): boolean =>
      !/^\.|^__pycache__$|\.py$/.test(basename(name)) && !isLog(name) && join(path, name) !== this.#out && ++count <= MAX_ENTRIES
    const files: Files = {}
    for (const { path: name } of await listFolder(path, counts, MAX_ENTRIES).catch(() => [])) {
      const own = statusOf(join(path, name))
      if (own?.isFile()) files[name] = versionOf(join(path, name), own, false)
    }
    return files
  }

  #firstChange(path: string, files: Files, { project }: JobSpec): string | undefined {
    const before = this.#recorded[path]?.files ?? files
    const different = Object.keys({ ...before, ...files }).filter(name => before[name] !== files[name])
    // A folder of results also gets files with names that no trial has used.
    const isResult = (name: string): boolean => project !== undefined && this.#isWritten(name in before ? join(path, name) : path, project)
    const name = different.find(name => !isResult(name))
    return name === undefined ? undefined : join(path, name)
  }

  #isWritten(path: string, project: string): boolean {
    const copy = contains(project, path) ? join(RUN_FOLDERS.project, relative(project, path)) : join(RUN_FOLDERS.outside, path)
    const trials = join(this.#out, 'trials')
    return existsSync(trials) && readdirSync(trials).some(trial => existsSync(join(trials, trial, copy)))
  }
}

/** A damaged record counts as none. */
function readRecord(file: string) {
  try {
    return { ...JSON.parse(readFileSync(file, 'utf8')) }
  } catch {
    return {}
  }
}

/** A glob pattern stands for the folder in which it begins. */
function pathsInUri(uri: string): string[] {
  const { location, options } = parseUri(uri)
  const own = [location, ...location.split(',')].filter(isAbsolute).map(path => path.replace(/\/[^/]*[*?[{].*/s, ''))
  return [...new Set([...own, ...options.flatMap(([name, value]) => (PATH_OPTIONS.includes(name) && value ? pathsInUri(value) : []))])]
}

/** Returns what the strings in a project's code and the words in its configuration files would mean as paths. */
function namesIn(project: string, entries: readonly Entry[]): string[] {
  const paths = entries.flatMap(({ path, type, bytes }) => {
    const pattern = path.endsWith('.py') ? STRING : CONFIGURATION.test(path) ? WORD : undefined
    if (pattern === undefined || type !== 'file' || bytes > MAX_READ_BYTES) return []
    const names = new Set(readFileSync(join(project, path), 'utf8').match(pattern))
    return [...names].flatMap(name => [pathOf(name, project), pathOf(name, dirname(join(project, path)))])
  })
  return [...new Set(paths)].filter(path => statusOf(path) !== undefined)
}

function pathOf(name: string, folder: string): string {
  return resolve(folder, name.replace(/^~(?=\/)/, homedir()).replace(/[^/]*[*?[].*/s, ''))
}

function mayBeData(path: string, project: string): boolean {
  const isGeneral = contains(path, project) || contains(path, homedir()) || path === join(project, 'runs')
  const isOfUser = contains(project, path) || !OF_SYSTEM.test(path)
  return !isGeneral && isOfUser && !path.endsWith('.py') && !isLog(path) && statusOf(path) !== undefined
}

function versionOf(file: string, status: Stats, mayRead: boolean): string {
  if (!(mayRead && status.isFile() && status.size <= MAX_READ_BYTES)) return `${status.size} ${status.mtimeMs}`
  try {
    return createHash('sha256').update(readFileSync(file)).digest('base64url')
  } catch {
    return 'unreadable'
  }
}

function statusOf(path: string): Stats | undefined {
  try {
    return statSync(path, { throwIfNoEntry: false })
  } catch {
    // A string need not be a valid path.
    return undefined
  }
}
