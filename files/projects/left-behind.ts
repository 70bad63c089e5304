/**
 * Describes the files of a project that do not travel, so that a job's other machines can tell when their script has missed one, or has read
 * another copy. The description has no content, only digests, and the names of a few entries in each folder.
 * python/gradmesh_engine/files/left_behind.py reads it too.
 */
import { createHash } from 'node:crypto'
import { createReadStream } from 'node:fs'
import { stat } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { quote } from '../../common/text/index.ts'
import { childrenOf } from './borrowing.ts'
import { type Entry, parentsOf } from './entry.ts'
import type { Journal } from './journal.ts'
import { entryAt, named } from './listing.ts'
import { isOpaqueFolder, isPrivateName } from './never-sent.ts'
import { IgnoreRules } from './rules.ts'
import { isRunFolder } from './run-folders.ts'
import { hasSecretContent } from './secret-files.ts'
import { MAX_DIGESTED_BYTES, quickDigestOf } from './status.ts'

/** The shallowest entries are described. */
const MAX_DESCRIBED = 20_000
/** Most jobs with an original never need the description, so it must not delay their start. */
const MAX_UNCOMPARED = 1000
/** A folder with more entries holds data, and any of them shows that a machine lacks that. */
const MAX_NAMES = 200
/** Files are hashed whole until they add up to this. The others are compared by samples. */
const MAX_HASHED_BYTES = { compared: 2 ** 29, uncompared: 2 ** 25 }

/** For the key of each path: a file's size with its whole or sampled digest, or a folder. */
export type LeftBehind = Record<string, { bytes: number; digest?: string | undefined; isWhole: boolean } | LeftFolder>

interface LeftFolder {
  /** The number of its entries, which is 0 for a folder that has travelled without some. */
  entries: number
  modified?: number
  names?: string[]
  /** It is set if the folder has more than its names and their descriptions. */
  isPartial?: true
}

export interface Detail {
  /** Whether the script can make use of the names in folders. */
  withNames?: boolean
  /** Whether all that a script misses counts. Otherwise that holds only for a main trainer that replaces the original. */
  isCompared?: boolean
}

/** @param behind - the outermost entries that do not travel */
export async function describeLeftBehind(
  project: string,
  behind: readonly Entry[],
  { withNames = false, isCompared = true }: Detail = {}
): Promise<LeftBehind> {
  const described: LeftBehind = {}
  const [limit, listed] = isCompared ? [MAX_DESCRIBED, MAX_DESCRIBED] : [MAX_UNCOMPARED, MAX_NAMES + 1]
  const namesOf = (paths: string[], isCut = false): Omit<LeftFolder, 'entries'> => {
    const names = paths.slice(0, MAX_NAMES).map(path => basename(path))
    return withNames ? { names, ...((isCut || names.length < paths.length) && { isPartial: true }) } : {}
  }
  const queue = behind.slice(0, limit)
  // The folders above them have travelled, and let a script find them from further up.
  const ways = new Set(withNames ? queue.flatMap(({ path }) => [...parentsOf(path), path]) : [])
  for (const [parent, paths] of Map.groupBy(ways, dirname))
    described[keyOf(parent === '.' ? '' : parent)] = { entries: 0, ...namesOf(paths) }
  let budget = MAX_HASHED_BYTES[isCompared ? 'compared' : 'uncompared']
  for (const entry of queue) {
    const { path, type, bytes, modified } = entry
    const file = join(project, path)
    if (type === 'file' && hasSecretContent(file, entry)) {
      if (!isCompared) described[keyOf(path)] = { bytes, isWhole: false }
    } else if (type === 'file') {
      const isWhole = bytes <= budget
      if (isWhole) budget -= bytes
      described[keyOf(path)] = { bytes, isWhole, digest: await contentDigestOf(file, bytes, isWhole) }
    } else if (type === 'folder') {
      const room = limit - queue.length
      const names = await scriptEntriesOf(file, room === 0 && !isCompared ? 1 : listed)
      const inner = await withoutListed(
        project,
        names.slice(0, room).map(name => join(path, name))
      )
      described[keyOf(path)] = { entries: names.length, modified, ...namesOf(inner, room < names.length || room === 0) }
      for (const own of inner) queue.push(...[entryAt(project, own) ?? []].flat())
    }
  }
  return described
}

/**
 * Returns the paths at which a script has found something else than it would on the user's machine. What it has made itself meanwhile, such
 * as a download, does not count.
 *
 * @param cwd - the project's private copy
 * @param isOfJob - whether the job has a path from its own files
 */
export async function differencesFrom(
  described: LeftBehind,
  cwd: string,
  journal: Journal,
  isOfJob: (path: string) => boolean
): Promise<string[]> {
  const different: string[] = []
  const inProject = (files: Iterable<string>) => [...files].flatMap(file => (file.startsWith(`${cwd}/`) ? file.slice(cwd.length + 1) : []))
  const missed = new Set(inProject(journal.missed.keys()))
  for (const path of new Set([...missed, ...inProject(journal.opened.keys())])) {
    const wanted = described[keyOf(path)]
    const file = join(cwd, path)
    if (wanted === undefined || 'entries' in wanted || wanted.digest === undefined || isOfJob(path) || journal.discarded.has(file)) continue
    const found = await stat(file).catch(() => undefined)
    if (found !== undefined && (missed.has(path) || journal.rewritten.has(file))) continue
    if (found?.size !== wanted.bytes || (await contentDigestOf(file, wanted.bytes, wanted.isWhole)) !== wanted.digest) different.push(path)
  }
  for (const path of inProject(journal.listed.keys())) {
    const wanted = described[keyOf(path)]
    // With names, the script's own process has judged the listing.
    if (wanted === undefined || !('entries' in wanted) || (wanted.names !== undefined && !wanted.isPartial)) continue
    if ((await scriptEntriesOf(join(cwd, path))).length < wanted.entries) different.push(path)
  }
  return [...new Set([...different, ...inProject(journal.needed.keys())])]
}

/** Leaves out the paths that `.meshignore` lists, with which the user says that each machine has its own. */
export async function withoutListed(cwd: string, paths: string[]): Promise<string[]> {
  if (paths.length === 0) return []
  const rules = new IgnoreRules()
  await rules.read(cwd)
  const isListed = (path: string): boolean => rules.ignores(join(cwd, path), true)
  return paths.filter(path => /^(\.\.)?\//.test(path) || ![...parentsOf(path), path].some(isListed))
}

/** Says that a script has found other files than it would on the user's machine, and how to send those. */
export function describeOtherFiles(paths: readonly string[], home: string): string {
  return (
    `the script uses ${named(paths)}, which has not travelled, and this machine does not have what ${home} has there; ` +
    `pass ${shareFlagsFor(paths)}, or list it in .meshignore if the script does not need yours`
  )
}

export function shareFlagsFor(paths: readonly string[]): string {
  const byTop = Map.groupBy(paths, path => path.split('/')[0]!)
  return Array.from(byTop, ([top, own]) => `--share ${quote(own.length > 1 ? top : own[0]!)}`).join(' ')
}

/** Returns undefined if the file cannot be read. */
export async function contentDigestOf(file: string, bytes: number, isWhole = true): Promise<string | undefined> {
  if (!isWhole || bytes <= MAX_DIGESTED_BYTES) return quickDigestOf(file, bytes)
  const hash = createHash('sha256')
  try {
    for await (const chunk of createReadStream(file, { highWaterMark: 2 ** 20 })) hash.update(chunk)
  } catch {
    return undefined
  }
  return hash.digest('hex').slice(0, 16)
}

/** Leaves out what no script gets from the user's machine in any case. */
async function scriptEntriesOf(folder: string, limit = MAX_DESCRIBED): Promise<string[]> {
  const children = await childrenOf(folder, limit)
  const isOurs = (name: string) => isOpaqueFolder(join(folder, name)) || isRunFolder(join(folder, name))
  return children.flatMap(child => (isPrivateName(child.name) || (child.isDirectory() && isOurs(child.name)) ? [] : child.name))
}

function keyOf(path: string): string {
  return createHash('sha256').update(path).digest('base64url').slice(0, 12)
}
