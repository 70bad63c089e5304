/** Returns a script's files to its user, and gives them to a job that resumes the run. */
import { createHash } from 'node:crypto'
import { constants, createReadStream, existsSync } from 'node:fs'
import { copyFile, mkdir, mkdtemp, rm } from 'node:fs/promises'
import { basename, join } from 'node:path'
import { pipeline } from 'node:stream/promises'
import { NotFoundError } from '../../common/index.ts'
import { counted } from '../../common/text/index.ts'
import { writeAtomically } from '../../disk/index.ts'
import { snapshotChain } from '../jobs/records.ts'
import type { JobFile } from '../jobs/types.ts'
import { type Entry, entryAt, isPrivateName, listFolder, unreadable } from '../projects/index.ts'
import { isSameVersion, mayReplace, placeFile } from './place.ts'
import { Snapshot, type Stored } from './snapshot.ts'

/** The folder of a run that has what the script has written in its project. */
export const PROJECT_FILES = 'project-files'
/** The folders of a run, by the first part of the paths in a snapshot. */
export const RUN_FOLDERS = { project: PROJECT_FILES, output: 'output' } as const
/** A message names this many files. */
const MAX_NAMED = 5

interface Service {
  files(job: string, options: { signal?: AbortSignal | undefined }): Promise<JobFile[]>
  file(job: string, name: string, options: { signal?: AbortSignal | undefined }): AsyncIterable<Uint8Array>
}

/** The user's project, into which a script's files are copied. */
export interface Destination {
  project: string
  /** When the job was submitted, in milliseconds since 1970. A file that the user has changed since then is never replaced. */
  since: number
}

/**
 * Returns the destination of a job's files. A project that the user has not named comes from a job or a run that may be somebody else's,
 * so it counts only if it is the current folder.
 */
export function destinationOf(
  { project }: { project?: string | undefined },
  { cwd, isNamed = false, since = Date.now() }: { cwd: string; isNamed?: boolean; since?: number }
): Destination | undefined {
  return project !== undefined && (isNamed || project === cwd) ? { project, since } : undefined
}

export interface FetchOptions {
  destination?: Destination | undefined
  /** Whether to remove the run's earlier copy of the project's files, of which the script may have deleted some since. */
  replaces?: boolean
  /** The files in the run's folder that have a later version than the snapshot. */
  isNewer?(name: string): boolean
  warn?: ((message: string) => void) | undefined
  signal?: AbortSignal | undefined
}

/** The files that a script has written in its project, by their paths in it. */
export interface ProjectFiles {
  written: string[]
  /** Those that the user's project now has. */
  delivered: string[]
}

/** Writes the newest snapshot of a job into a run's folder, and copies what belongs in the user's project there. */
export async function fetchSnapshot(service: Service, job: string, out: string, options: FetchOptions = {}): Promise<ProjectFiles> {
  const result: ProjectFiles = { written: [], delivered: [] }
  const names = (await service.files(job, options)).map(file => file.name)
  if (snapshotChain(names).length === 0) return result
  await mkdir(out, { recursive: true })
  const scratch = await mkdtemp(join(out, '.snapshot-'))
  try {
    const { files } = await download(service, job, names, scratch, options)
    if (options.replaces) await rm(join(out, PROJECT_FILES), { recursive: true, force: true })
    const inProject: [string, Stored][] = []
    for (const name of [...files.keys()].sort()) {
      const [, top, path = ''] = /^(project|output)\/(.+)$/s.exec(name) ?? []
      if (top === undefined || options.isNewer?.(name)) continue
      await placeFile(join(out, RUN_FOLDERS[top as keyof typeof RUN_FOLDERS]), path, files.get(name)!)
      if (top === 'project') inProject.push([path, files.get(name)!])
    }
    await rm(scratch, { recursive: true })
    result.written = inProject.flatMap(([path, { entry }]) => (entry.type === 'folder' ? [] : path))
    if (options.destination !== undefined)
      result.delivered = await deliver(inProject, join(out, PROJECT_FILES), options.destination, options)
    return result
  } finally {
    await rm(scratch, { recursive: true, force: true })
  }
}

/** Returns the line that tells the user where a script's files are, if it has written any. */
export function describeProjectFiles({ written, delivered }: ProjectFiles, out: string): string[] {
  const copy = `${out.replace(/\/$/, '')}/${PROJECT_FILES}`
  if (delivered.length > 0) return [`the script wrote ${named(delivered)} in the project; ${copy} has a copy`]
  return written.length > 0 ? [`the script wrote ${named(written)}; see ${copy}`] : []
}

/**
 * Packs the files of an earlier run as the first snapshot of the job that resumes it.
 *
 * @param tops - the run's folders that count
 * @returns the names of the new files in the job's folder
 */
export async function packSnapshot(run: string, folder: string, tops: readonly (keyof typeof RUN_FOLDERS)[]): Promise<string[]> {
  const changed: Stored[] = []
  for (const top of tops) {
    const root = join(run, RUN_FOLDERS[top])
    for (const entry of existsSync(root) ? await listFolder(root, undefined, Number.POSITIVE_INFINITY).catch(unreadable) : [])
      changed.push({ entry: { ...entry, path: `${top}/${entry.path}` }, file: join(root, entry.path), offset: 0 })
  }
  if (changed.length === 0) return []
  return [(await Snapshot.EMPTY.write({ folder, generation: 0 }, { changed, removed: [] }).catch(unreadable)).name]
}

/** Lists the first of some paths. */
export function named(paths: readonly string[]): string {
  const others = paths.length > MAX_NAMED ? ` and ${counted(paths.length - MAX_NAMED, 'more file')}` : ''
  return paths.slice(0, MAX_NAMED).join(', ') + others
}

async function download(service: Service, job: string, names: string[], folder: string, options: FetchOptions): Promise<Snapshot> {
  const chain = snapshotChain(names)
  for (const name of chain) {
    const file = join(folder, basename(name))
    try {
      if (!existsSync(file)) await writeAtomically(file, service.file(job, name, options), { flush: 'nothing' })
    } catch (error) {
      if (!(error instanceof NotFoundError)) throw error
      const others = names.filter(other => other !== name)
      if (snapshotChain(others).length === 0) throw error
      options.warn?.("no live node holds the script's latest files, so these are earlier ones; fetch the job again when its nodes are back")
      return await download(service, job, others, folder, options)
    }
  }
  return await Snapshot.read(chain.map(name => join(folder, basename(name))))
}

/** Copies files from a run's folder into the project, and returns the paths of those that the project then has. */
async function deliver(
  files: [string, Stored][],
  from: string,
  { project, since }: Destination,
  { warn }: FetchOptions
): Promise<string[]> {
  const delivered: string[] = []
  const refused = new Map<string, string[]>()
  for (const [path, stored] of files) {
    const { entry } = stored
    const [source, target] = [join(from, path), join(project, path)]
    const copy = async (): Promise<string | undefined> => {
      if (path.split('/').some(isPrivateName)) return 'a job may not write to such a name'
      const local = entryAt(project, path)
      if (local !== undefined && (await hasContent(target, local, source, entry))) return undefined
      if (local !== undefined && !(await mayReplace(target, entry, since))) return 'what is there has changed meanwhile'
      await placeFile(project, path, stored, temporary => copyFile(source, temporary, constants.COPYFILE_FICLONE))
      return undefined
    }
    const problem = await copy().catch((error: NodeJS.ErrnoException) => (error.code ? `writing failed with ${error.code}` : error.message))
    if (entry.type === 'folder') continue
    if (problem === undefined) delivered.push(path)
    else refused.set(problem, [...(refused.get(problem) ?? []), path])
  }
  for (const [problem, paths] of refused) warn?.(`${named(paths)} did not go into ${project}, because ${problem}; see ${from}`)
  return delivered
}

async function hasContent(file: string, local: Entry, source: string, entry: Entry): Promise<boolean> {
  if (isSameVersion(local, entry)) return true
  const digest = async (path: string): Promise<string> => {
    const hash = createHash('sha256')
    await pipeline(createReadStream(path), hash)
    return hash.digest('hex')
  }
  return local.type === 'file' && entry.type === 'file' && local.bytes === entry.bytes && (await digest(file)) === (await digest(source))
}
