/**
 * Unites the files and folders that scripts name after a number, the time or a random value. If a trainer has made one at the same call as
 * the job's first script but under another name, its own name becomes a link to the job's.
 */
import { mkdirSync, readdirSync, realpathSync, renameSync, rmSync, symlinkSync } from 'node:fs'
import { basename, dirname, join, relative } from 'node:path'
import { entryOf } from '../projects/index.ts'

/** The paths in the project that each call of a script has made before its first step. files/start_up.py names the calls. */
export type MadePaths = Record<string, string[]>

/** Returns each of a trainer's paths with the job's path that it stands for, outer ones first. */
export function pairPaths(own: MadePaths, first: MadePaths): [string, string][] {
  const [ownPaths, firstPaths] = [own, first].map(made => new Set(Object.values(made).flat()))
  const pairs = Object.entries(own).flatMap(([call, paths]) =>
    first[call]?.length === paths.length ? paths.map((path, i): [string, string] => [path, first[call]![i]!]) : []
  )
  return pairs
    .filter(([from, to]) => !firstPaths!.has(from) && !ownPaths!.has(to) && !to.split('/').includes('..'))
    .sort(([a], [b]) => a.length - b.length)
}

/** Like {@link pairPaths}, for a job that has not recorded its calls. A folder stands for the only one that differs from it in its digits. */
export function pairByDigits(own: MadePaths, folders: readonly string[]): [string, string][] {
  const stemOf = (path: string): string => join(dirname(path), basename(path).replace(/\d/g, ''))
  const paths = Object.values(own).flat()
  return paths.flatMap((path): [string, string][] => {
    const alike = folders.filter(folder => stemOf(folder) === stemOf(path))
    return alike.length === 1 && !paths.includes(alike[0]!) ? [[path, alike[0]!]] : []
  })
}

/**
 * Moves a file or folder to the path that it stands for, and leaves a link. Open files and the working directory move with it.
 *
 * @param isShared - whether another script may have files open at the target, which then stay in place of this script's
 * @returns whether there was anything to link
 */
export function linkAlias(own: string, target: string, isShared: boolean): boolean {
  const type = entryOf(own)?.type
  if (type === undefined || type === 'link') return false
  mkdirSync(dirname(target), { recursive: true })
  const [from, to] = [own, target].map(path => join(realpathSync(dirname(path)), basename(path))) as [string, string]
  if (from === to) return false
  if (!isShared && entryOf(to) !== undefined) mergeInto(from, to)
  mergeInto(to, from)
  symlinkSync(relative(dirname(from), to), from)
  return true
}

/** Moves what `kept` lacks from `other`, and deletes the rest. */
function mergeInto(kept: string, other: string): void {
  if (entryOf(kept) === undefined) renameSync(other, kept)
  else if ([kept, other].every(path => entryOf(path)?.type === 'folder'))
    for (const name of readdirSync(other)) mergeInto(join(kept, name), join(other, name))
  rmSync(other, { recursive: true, force: true })
}
