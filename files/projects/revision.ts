/** Records which version of its Git repository a job's code comes from. */
import { lstat, readFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { git } from './git.ts'
import { listPythonFiles } from './project.ts'

/** An upload has no repository, so the client puts the revision into this file at its root. */
export const REVISION_FILE = '.gradmesh-revision.json'

const MAX_READ_BYTES = 16e6

export interface Revision {
  /** The hash of the commit that was checked out. */
  commit: string
  /** Whether a tracked file of the project differed from that commit, or a Python file that travelled was not tracked. */
  hasChanges: boolean
}

/** Returns the revision of the code that a specification of any kind names on this machine, unless Git does not track that code. */
export async function revisionOf(spec: object): Promise<Revision | undefined> {
  const { model, project, share } = spec as { model?: unknown; project?: unknown; share?: string[] }
  const name = typeof model === 'string' ? model : ''
  // A resumed run that keeps its packed code keeps its revision too.
  if (/\/model\/[^/]+\.json$/.test(name)) return await readRevision(join(name, '../../config.json'))
  if (typeof project === 'string') return await askGit(project, () => listPythonFiles(project, { shared: share }))
  const file = /^(\/.+\.py)(:[^:/]*)?$/s.exec(name)?.[1]
  return file === undefined ? undefined : await askGit(dirname(file), async () => [file])
}

/** Reads the field `revision` of a JSON file. */
export async function readRevision(path: string): Promise<Revision | undefined> {
  try {
    const found = await lstat(path)
    return found.isFile() && found.size <= MAX_READ_BYTES ? asRevision(JSON.parse(await readFile(path, 'utf8')).revision) : undefined
  } catch {
    // The file may be missing, and a job does not need a revision.
    return undefined
  }
}

export function asRevision(stored: unknown): Revision | undefined {
  const { commit, hasChanges } = (stored ?? {}) as Partial<Revision>
  return typeof commit === 'string' && /^[0-9a-f]{40,64}$/.test(commit) && typeof hasChanges === 'boolean'
    ? { commit, hasChanges }
    : undefined
}

/** @param listCode - returns the files that must be tracked; other untracked ones are usually results */
async function askGit(folder: string, listCode: () => Promise<string[]>): Promise<Revision | undefined> {
  try {
    const listed = await git(folder, 'ls-files', '-z', '--recurse-submodules')
    if (listed === '') return undefined
    const [commit, status, code] = await Promise.all([
      git(folder, 'rev-parse', 'HEAD'),
      git(folder, 'status', '--porcelain', '-uno', '--', '.'),
      listCode()
    ])
    const tracked = new Set(listed.split('\0').map(path => join(folder, path)))
    return asRevision({ commit: commit.trim(), hasChanges: status !== '' || code.some(path => !tracked.has(path)) })
  } catch {
    // There is no Git, no repository or no commit. The submission itself reports a project that cannot be read.
    return undefined
  }
}
