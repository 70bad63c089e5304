/**
 * Reads the cache of the Hugging Face Hub. A model has the folder `models--OWNER--NAME` there, in which `snapshots/COMMIT` has the files of
 * one revision, and `refs/BRANCH` has the hash of a commit.
 */
import { existsSync, readdirSync, readFileSync } from 'node:fs'
import { homedir } from 'node:os'
import { join, relative } from 'node:path'

export interface Snapshot {
  /** The name that `from_pretrained` takes. */
  name: string
  /** The model's folder in the cache. */
  repository: string
  commit: string
}

/** Returns the cache's folder by the rules of `huggingface_hub`. */
export function hubCacheOf(env: NodeJS.ProcessEnv): string {
  const home = env['HF_HOME'] || join(env['XDG_CACHE_HOME'] || '~/.cache', 'huggingface')
  const cache = env['HF_HUB_CACHE'] || env['HUGGINGFACE_HUB_CACHE'] || join(home, 'hub')
  return cache.replace(/^~(?=\/|$)/, () => env['HOME'] ?? homedir())
}

/** Whether a text has the form `[OWNER/]NAME[@REVISION]`. */
export function isHubName(text: string): boolean {
  return /^(\w[\w.-]*\/)?\w[\w.-]*(@\w[\w.-]*(\/\w[\w.-]*)*)?$/.test(text)
}

/** Returns the folder of a model's snapshot. Without a revision it is that of `main`, or else the only one that the cache has. */
export function findSnapshot(cache: string, reference: string): string | undefined {
  const [name = '', revision] = reference.split('@')
  const repository = join(cache, `models--${name.replace('/', '--')}`)
  const snapshots = join(repository, 'snapshots')
  if (!existsSync(snapshots)) return undefined
  const commits = readdirSync(snapshots)
  const wanted = revision ?? 'main'
  let commit = commits.find(commit => commit === wanted || refsOf({ repository, commit }).includes(wanted))
  if (revision === undefined && commits.length === 1) commit = commits[0]
  return commit && join(snapshots, commit)
}

/** Returns undefined unless the path is that of a model's snapshot. */
export function parseSnapshot(path: string): Snapshot | undefined {
  const [, repository, name, commit] = /^(.*\/models--([\w.-]+))\/snapshots\/([0-9a-f]{40})$/.exec(path) ?? []
  return repository === undefined ? undefined : { name: name!.replace('--', '/'), repository, commit: commit! }
}

/** Returns the branches and tags that lead to a snapshot. */
export function refsOf({ repository, commit }: Pick<Snapshot, 'repository' | 'commit'>): string[] {
  const folder = join(repository, 'refs')
  if (!existsSync(folder)) return []
  return readdirSync(folder, { recursive: true, withFileTypes: true })
    .filter(entry => entry.isFile())
    .map(entry => join(entry.parentPath, entry.name))
    .filter(path => readFileSync(path, 'utf8').trim() === commit)
    .map(path => relative(folder, path))
    .sort()
}
