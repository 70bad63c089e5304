/**
 * Describes the files of a project that do not travel, so that a job's other machines can tell when their script has missed one, or has read
 * another copy. The description has no name and no content, only digests of both.
 */
import { createHash } from 'node:crypto'
import { createReadStream } from 'node:fs'
import { stat } from 'node:fs/promises'
import { join } from 'node:path'
import { quote } from '../../common/text/index.ts'
import { childrenOf } from './borrowing.ts'
import { type Entry, parentsOf } from './entry.ts'
import type { Journal } from './journal.ts'
import { entryAt, named } from './listing.ts'
import { isOpaqueFolder, isPrivateName } from './never-sent.ts'
import { IgnoreRules } from './rules.ts'
import { isRunFolder } from './run-folders.ts'
import { hasSecretContent } from './secret-files.ts'
import { quickDigestOf } from './status.ts'

/** The shallowest entries are described. */
const MAX_DESCRIBED = 20_000
/** Files are hashed whole until they add up to this. The others are compared by samples. */
const MAX_HASHED_BYTES = 2 ** 29

/** For the key of each path: a file's size with its whole or sampled digest, or the number of a folder's entries. */
export type LeftBehind = Record<string, { bytes: number; digest?: string | undefined; isWhole: boolean } | { entries: number }>

/** @param behind - the outermost entries that do not travel */
export async function describeLeftBehind(project: string, behind: readonly Entry[]): Promise<LeftBehind> {
  const described: LeftBehind = {}
  const queue = behind.slice(0, MAX_DESCRIBED)
  let budget = MAX_HASHED_BYTES
  for (const entry of queue) {
    const { path, type, bytes } = entry
    const file = join(project, path)
    if (type === 'file' && !hasSecretContent(file, entry)) {
      const isWhole = bytes <= budget
      if (isWhole) budget -= bytes
      described[keyOf(path)] = { bytes, isWhole, digest: await contentDigestOf(file, bytes, isWhole) }
    } else if (type === 'folder') {
      const names = await scriptEntriesOf(file)
      described[keyOf(path)] = { entries: names.length }
      const inner = names.slice(0, MAX_DESCRIBED - queue.length).map(name => join(path, name))
      for (const own of await withoutListed(project, inner)) queue.push(...[entryAt(project, own) ?? []].flat())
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
    if (wanted === undefined || 'entries' in wanted || wanted.digest === undefined || isOfJob(path)) continue
    const found = await stat(file).catch(() => undefined)
    if (found !== undefined && (missed.has(path) || journal.rewritten.has(file))) continue
    if (found?.size !== wanted.bytes || (await contentDigestOf(file, wanted.bytes, wanted.isWhole)) !== wanted.digest) different.push(path)
  }
  for (const path of inProject(journal.listed.keys())) {
    const wanted = described[keyOf(path)]
    if (wanted !== undefined && 'entries' in wanted && (await scriptEntriesOf(join(cwd, path))).length < wanted.entries)
      different.push(path)
  }
  return different
}

/** Leaves out the paths that `.meshignore` lists, with which the user says that each machine has its own. */
export async function withoutListed(cwd: string, paths: string[]): Promise<string[]> {
  if (paths.length === 0) return []
  const rules = new IgnoreRules()
  await rules.read(cwd)
  const isListed = (path: string): boolean => rules.ignores(join(cwd, path), true)
  return paths.filter(path => ![...parentsOf(path), path].some(isListed))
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
  if (!isWhole) return quickDigestOf(file, bytes)
  const hash = createHash('sha256')
  try {
    for await (const chunk of createReadStream(file, { highWaterMark: 2 ** 20 })) hash.update(chunk)
  } catch {
    return undefined
  }
  return hash.digest('hex').slice(0, 16)
}

/** Leaves out what no script gets from the user's machine in any case. */
async function scriptEntriesOf(folder: string): Promise<string[]> {
  const children = await childrenOf(folder, MAX_DESCRIBED)
  const isOurs = (name: string) => isOpaqueFolder(join(folder, name)) || isRunFolder(join(folder, name))
  return children.flatMap(child => (isPrivateName(child.name) || (child.isDirectory() && isOurs(child.name)) ? [] : child.name))
}

function keyOf(path: string): string {
  return createHash('sha256').update(path).digest('base64url').slice(0, 12)
}
