import { existsSync, mkdirSync } from 'node:fs'
import { dirname } from 'node:path'

/**
 * Creates a folder and its parents. Node's recursive `mkdir` never returns on a file system that reports an existing parent as missing,
 * as /proc does.
 *
 * @param path - an absolute path
 * @returns the topmost folder that was created, or undefined if all of them existed
 * @throws the system's error, including when `path` or one of its parents exists and is not a folder
 */
export function makeFolder(path: string, mode?: number): string | undefined {
  const parent = dirname(path)
  const made = existsSync(path) || parent === path ? undefined : makeFolder(parent, mode)
  try {
    mkdirSync(path, { mode })
    return made ?? path
  } catch (error) {
    // A path with a trailing slash only exists if it is a folder.
    if ((error as NodeJS.ErrnoException).code === 'EEXIST' && existsSync(`${path}/`)) return made
    throw error
  }
}
