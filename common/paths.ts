import { isAbsolute, relative, sep } from 'node:path'

/** Returns whether `path` is `folder` or is inside it. Both must be absolute, and the caller must resolve any symbolic links. */
export function contains(folder: string, path: string): boolean {
  const way = relative(folder, path)
  return way.split(sep)[0] !== '..' && !isAbsolute(way)
}
