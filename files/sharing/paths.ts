// Resolves the values of `--share`. Commands import this file, so it loads nothing heavy.
import { existsSync } from 'node:fs'
import { resolve } from 'node:path'
import { contains, InvalidParametersError } from '../../common/index.ts'
import { quote } from '../../common/text/index.ts'
import { findSnapshot, hubCacheOf, isHubName, parseSnapshot } from './hub.ts'

export const MAX_SHARED_PATHS = 32

/** The fields of a specification that say which of the submitter's files every node gets. */
export interface ShareSpec {
  /** The absolute paths of files and folders. A model of the Hugging Face Hub is named by the folder of its snapshot in a cache. */
  share?: string[]
  /** The id of an earlier job of the same person. The new job gets the files that it shared, and nothing is read from `share`. */
  shareOf?: string
}

/** Returns the absolute path that a value of `--share` stands for. @throws InvalidParametersError if there is nothing to share */
export function resolveShared(given: string, { cwd, env }: { cwd: string; env: NodeJS.ProcessEnv }): string {
  const path = resolve(cwd, given)
  if (existsSync(path)) return path
  const missing = `--share ${given}: there is no file or folder at ${path}`
  if (!isHubName(given)) throw new InvalidParametersError(`${missing}; check the path`)
  const cache = resolve(cwd, hubCacheOf(env))
  const snapshot = findSnapshot(cache, given)
  if (snapshot !== undefined) return snapshot
  throw new InvalidParametersError(`${missing}, and no such model in ${cache}; check the path, or load the model once on this machine`)
}

/** Leaves out repeated paths, and those that are inside another one. A model stays, because scripts also find it by its name. */
export function outermost(paths: readonly string[]): string[] {
  const unique = [...new Set(paths)]
  const isCovered = (path: string): boolean => unique.some(other => other !== path && contains(other, path))
  return unique.filter(path => parseSnapshot(path) !== undefined || !isCovered(path))
}

/** @throws InvalidParametersError if a path would replace the project, which the script must be able to write to */
export function checkSparesProject(paths: readonly string[], project: string | undefined): void {
  const whole = paths.find(path => project !== undefined && contains(path, project))
  if (whole !== undefined) throw new InvalidParametersError(`--share ${whole} has the whole project in it; name the folders of the data`)
}

/** Whether a path stays below the folder that it is joined to. */
export function isRelativeName(name: string): boolean {
  return !/(^|\/)\.{0,2}(\/|$)|\0/.test(name)
}

/** Returns what messages call a shared path. */
export function displayName(path: string): string {
  return parseSnapshot(path)?.name ?? path
}

/** Returns the flags that share these paths, each after a space. */
export function shareFlags(paths: readonly string[] = []): string {
  return paths.map(path => ` --share ${quote(path)}`).join('')
}
