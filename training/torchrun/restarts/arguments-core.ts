/**
 * Decides whether a script gets the arguments of `--restart-arg`, and which checkpoint they name.
 *
 * - Each path and pattern among them must match something that this job has written. A value is a path if it has an extension, or if it or
 *   its first folder exists. An unchanged text file counts as a configuration once the job has saved a binary file.
 * - A pattern passes over a folder that lacks a file which the two before it have. Files that differ only in a number, such as `rank0.pt`
 *   and `rank1.pt`, are counted. Once a script has saved with fewer ranks, one for each rank is enough.
 * - Without a path, any file but a log counts. Texts that were written once and together may be only settings. They do not count beside
 *   binary files from before the job, or after the script has failed on them with `FileNotFoundError`.
 */
import { hasUsualFiles, REMEMBERED_SAVES } from './writers-core.ts'

/** Texts that a script writes within this time count as written together. */
const TOGETHER_MS = 2000
const PLACEHOLDER = /(?<!\$)\{(newest|name|number|saved):((?:\{checkpoint_dir\}|[^{}])+)\}/g

/** A file that this job has written, and that is neither empty nor a log. */
export interface SavedFile {
  path: string
  modified: number
  /** Whether it has had more versions than the script has had starts, or comes from `--resume`. */
  isRenewed: boolean
  isBinary(): boolean
}

/** The files of rank 0. A path is spelled as in an argument. */
export interface Disk {
  /** The number of ranks that have written the latest of them, if the script has run with more before. */
  shrunkTo?: number | undefined
  /** Returns the job's files at or below a path, relative to that path. Without one, it returns all of them. */
  saved(path?: string): SavedFile[]
  namesIn(folder: string): string[]
  /** Says what is at a path, whoever has made it. */
  kindOf(path: string): 'text' | 'other' | undefined
  /** Whether binary files from before this job are in the folders of those that {@link saved} returns. */
  hasEarlierFiles(path?: string): boolean
}

export type Resumption =
  | {
      args: string[]
      /** When the checkpoint was written. */
      savedAt: number
      /** Whether the script may have saved only its settings. */
      isDoubtful: boolean
    }
  | { args?: undefined; missing: string }

interface Checkpoint {
  path: string
  files: SavedFile[]
  savedAt: number
}

/** The script gets all arguments or none, because a flag and its value may be two. */
export function resumptionOf(restartArgs: readonly string[], disk: Disk): Resumption {
  const named: Checkpoint[] = []
  const missing: string[] = []
  const fill = (form: string, pattern: string): string => {
    const found = newestMatch(pattern, disk, path => partOf(path, form, pattern) !== undefined)
    if (found === undefined) missing.push(pattern)
    else named.push(found)
    return found === undefined ? '' : partOf(found.path, form, pattern)!
  }
  const args = restartArgs.map(argument => {
    if (argument.search(PLACEHOLDER) >= 0) return argument.replace(PLACEHOLDER, (_, form, pattern) => fill(form, pattern))
    const [flag = ''] = /^[^/=]*=|^-.*/.exec(argument) ?? []
    const value = argument.slice(flag.length)
    return namesCheckpoint(value, disk) ? flag + fill('newest', value) : argument
  })
  if (missing.length > 0) return { missing: missing[0]! }
  const checkpoints = named.length > 0 ? named : checkpointAt(undefined, disk)
  if (checkpoints.length === 0) return { missing: 'a checkpoint' }
  return {
    args: args.filter(argument => argument !== ''),
    savedAt: Math.max(...checkpoints.map(({ savedAt }) => savedAt)),
    isDoubtful: checkpoints.every(({ files }) => mayBeSettings(files))
  }
}

export function newestBinary(files: readonly SavedFile[]): SavedFile | undefined {
  return files.toSorted((a, b) => b.modified - a.modified).find(file => file.isBinary())
}

function namesCheckpoint(value: string, disk: Disk): boolean {
  if (value === '' || /:\/\/|\{(?!checkpoint_dir\})/.test(value)) return false
  if (value.includes('*') || disk.saved(value).length > 0) return true
  const kind = disk.kindOf(value)
  // Beside binary checkpoints, a text that the job leaves alone is a configuration for resuming.
  if (kind === 'text') return newestBinary(disk.saved()) === undefined
  if (kind === 'other' || /\.[a-z][a-z\d]*$/.test(value)) return true
  return value.includes('/') && disk.kindOf(value.slice(0, value.indexOf('/') + 1)) !== undefined
}

function newestMatch(pattern: string, disk: Disk, accepts: (path: string) => boolean): Checkpoint | undefined {
  let found = expand(pattern, disk).flatMap(path => checkpointAt(path, disk))
  if (found.length === 0 && disk.kindOf(pattern) === undefined) {
    // Some programs take the name without its extension.
    const files = expand(`${pattern}.*`, disk).flatMap(path => checkpointAt(path, disk))
    if (!/\*|\.[^/]*$/.test(pattern)) found = files.map(checkpoint => ({ ...checkpoint, path: pattern }))
  }
  found = found.filter(({ path }) => accepts(path))
  found.sort((a, b) => b.savedAt - a.savedAt || b.path.localeCompare(a.path, 'en', { numeric: true }))
  const withBinary = found.filter(({ files }) => files.some(file => file.isBinary()))
  const candidates = withBinary.length > 0 ? withBinary : found
  const names = candidates.map(({ files }) => files.map(file => file.path))
  // A snapshot may have been taken between two files of a folder.
  return candidates.find((_, i) => hasUsualFiles(names[i]!, names.slice(i + 1, i + 1 + REMEMBERED_SAVES), disk.shrunkTo))
}

/** Returns one checkpoint or none. */
function checkpointAt(path: string | undefined, disk: Disk): Checkpoint[] {
  const files = disk.saved(path)
  if (files.length === 0 || (mayBeSettings(files) && disk.hasEarlierFiles(path))) return []
  const savedAt = newestBinary(files)?.modified ?? files.reduce((latest, file) => Math.max(latest, file.modified), 0)
  return [{ path: path ?? '', files, savedAt }]
}

/** A file that an argument names has the empty path. */
function mayBeSettings(files: readonly SavedFile[]): boolean {
  const isTogether = (file: SavedFile): boolean => Math.abs(file.modified - files[0]!.modified) < TOGETHER_MS
  return files.every(file => file.path !== '' && !file.isRenewed && isTogether(file) && !file.isBinary())
}

function expand(pattern: string, disk: Disk, parent = ''): string[] {
  const [, folder, part, rest] = /^([^*]*\/|)([^/]*\*[^/]*)(.*)$/s.exec(pattern) ?? []
  if (part === undefined) return [parent + pattern]
  const matcher = matcherOf(part)
  const names = disk.namesIn(parent + folder).filter(name => matcher.test(name) && name.startsWith('.') === part.startsWith('.'))
  return names.flatMap(name => expand(rest!, disk, parent + folder + name))
}

function matcherOf(pattern: string): RegExp {
  return new RegExp(`^${pattern.replace(/[\\^$.+?()[\]{}|]/g, '\\$&').replace(/\*+/g, '([^/]*)')}$`)
}

function partOf(path: string, form: string, pattern: string): string | undefined {
  if (form === 'newest') return path
  if (form === 'saved') return ''
  if (form === 'name') return path.split('/').findLast(name => name !== '')
  const starred = matcherOf(pattern).exec(path)?.slice(1).join('/')
  return starred?.match(/\d+/g)?.at(-1)?.replace(/^0+\B/, '')
}
