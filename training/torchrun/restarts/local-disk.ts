import { isUtf8 } from 'node:buffer'
import { closeSync, openSync, readdirSync, readSync, realpathSync, type Stats, statSync } from 'node:fs'
import { dirname, join, relative, resolve } from 'node:path'
import { isLog, type WorkingFolder } from '../../../files/index.ts'
import { type PrivateFolder, withLocalPaths } from '../../../files/projects/index.ts'
import type { Disk, SavedFile } from './arguments-core.ts'

const SNIFFED_BYTES = 4096
/** A search ends after this many entries, because a folder may hold a data set. */
const MAX_VISITED = 10_000

export interface LocalDiskInit {
  project: PrivateFolder
  checkpointFolder: string
  /** The snapshot that the project holds. */
  entries: WorkingFolder['entries']
  starts: number
  shrunkTo?: number | undefined
  /** Outside the job's folders, a file is the job's if it was modified after this time. */
  since: number
}

/** Looks at a node's files for arguments-core.ts. */
export class LocalDisk implements Disk {
  readonly #init: LocalDiskInit
  readonly #own: SavedFile[]

  constructor(init: LocalDiskInit) {
    const { project, entries, starts } = init
    this.#init = { ...init, checkpointFolder: realPathOf(init.checkpointFolder) }
    const written = entries.filter(({ type, path, bytes }) => type === 'file' && bytes > 0 && !isLog(path))
    const inProject = written.map(({ path, modified, earlier = [], isResumed, appended }) => {
      const isRenewed = isResumed === true || (appended === undefined && earlier.length >= starts)
      return savedFile(join(project.cwd, relative('project', path)), modified, isRenewed)
    })
    this.#own = [...inProject, ...filesAt(this.#init.checkpointFolder)]
  }

  get shrunkTo(): number | undefined {
    return this.#init.shrunkTo
  }

  saved(path?: string): SavedFile[] {
    if (path === undefined) return this.#own
    const { project, checkpointFolder, since } = this.#init
    const place = this.#locate(path)
    const isInJob = [project.cwd, checkpointFolder].some(folder => isWithin(place, folder))
    const files = isInJob ? this.#own.filter(file => isWithin(file.path, place)) : filesAt(place).filter(file => file.modified >= since)
    return files.map(file => ({ ...file, path: relative(place, file.path) }))
  }

  namesIn(folder: string): string[] {
    return namesIn(this.#locate(folder))
  }

  kindOf(path: string): 'text' | 'other' | undefined {
    const place = this.#locate(path)
    const status = statusOf(place)
    if (status === undefined) return undefined
    return status.isFile() && !isBinary(place) ? 'text' : 'other'
  }

  hasEarlierFiles(path?: string): boolean {
    const place = this.#locate(path ?? '')
    const own = new Set(this.saved(path).map(file => resolve(place, file.path)))
    const folders = path === undefined ? new Set([...own].map(dirname)) : [place]
    // The folders at the top of a project are mostly its code and its data.
    const filesIn = (folder: string) => filesAt(folder, folder !== this.#init.project.cwd)
    return [...folders].some(folder => filesIn(folder).some(file => !own.has(file.path) && file.isBinary()))
  }

  #locate(path: string): string {
    const { project, checkpointFolder } = this.#init
    const [local] = withLocalPaths([path], project)
    const place = resolve(
      project.cwd,
      local!.replaceAll('{checkpoint_dir}', () => checkpointFolder)
    )
    const real = realPathOf(place)
    // A link to the user's own file is no result of this job.
    return project.root + real === place && isWithin(place, project.cwd) ? place : real
  }
}

function savedFile(path: string, modified: number, isRenewed = false): SavedFile {
  return { path, modified, isRenewed, isBinary: () => isBinary(path) }
}

function filesAt(root: string, isRecursive = true): SavedFile[] {
  const files: SavedFile[] = []
  const paths = [root]
  for (const path of paths) {
    const status = statusOf(path)
    if (status?.isFile() && status.size > 0 && !isLog(path)) files.push(savedFile(path, status.mtimeMs))
    if (!status?.isDirectory() || !(isRecursive || path === root) || path.endsWith('/__pycache__')) continue
    for (const name of namesIn(path).slice(0, MAX_VISITED - paths.length)) paths.push(join(path, name))
  }
  return files
}

function isBinary(path: string): boolean {
  const read = (): Buffer => {
    const [file, buffer] = [openSync(path, 'r'), Buffer.alloc(SNIFFED_BYTES)]
    try {
      return buffer.subarray(0, readSync(file, buffer))
    } finally {
      closeSync(file)
    }
  }
  const start = ifReadable(read) ?? Buffer.alloc(0)
  // The last character may be cut off.
  return start.includes(0) || ![0, 1, 2, 3].some(cut => isUtf8(start.subarray(0, SNIFFED_BYTES - cut)))
}

const isWithin = (path: string, folder: string): boolean => `${path}/`.startsWith(`${folder}/`)
const namesIn = (folder: string): string[] => ifReadable(() => readdirSync(folder)) ?? []
const statusOf = (path: string): Stats | undefined => ifReadable(() => statSync(path))
const realPathOf = (path: string): string => ifReadable(() => realpathSync(path)) ?? path

function ifReadable<T>(read: () => T): T | undefined {
  try {
    return read()
  } catch {
    // An argument need not be a path, and a script may delete its files at any time.
    return undefined
  }
}
