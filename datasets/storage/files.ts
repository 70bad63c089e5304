import { constants } from 'node:fs'
import { type FileHandle, open, stat } from 'node:fs/promises'
import path from 'node:path'
import { AbortedError, InvalidParametersError, MalformedError, NotFoundError } from '../../common/index.ts'
import { printable } from '../options.ts'
import { DataRoots, unreadableError } from './roots.ts'

export { unreadableError }

/** A folder that exists and that the node is allowed to read. */
export interface Folder {
  /** The real path, with symbolic links resolved. */
  path: string
  /** The path as the user wrote it, for error messages. */
  displayName: string
  /** The real paths of the data roots that its files must be inside. If undefined, any location is allowed. */
  roots: string[] | undefined
}

/** A regular file that is open for reading. Close it with `handle.close()`. */
export interface SourceFile {
  handle: FileHandle
  /** The size in bytes. */
  size: number
  displayName: string
}

/**
 * Finds the folder at the path `given`. If `dataRoots` is set, the result is inside one of the roots after all `..` segments and symbolic
 * links are resolved. A path whose text alone leads outside the roots is rejected without accessing the disk.
 *
 * @param file - if several roots have the folder, prefer the first folder that contains this file, and otherwise use the first one
 * @throws NotFoundError if the folder does not exist, InvalidParametersError if it is outside the roots or is not a folder
 */
export async function findFolder(given: string, dataRoots: string[] | undefined, file?: string): Promise<Folder> {
  const displayName = printable(given)
  const roots = new DataRoots(dataRoots)
  let first: Folder | undefined
  for (const candidate of roots.candidates(given, displayName)) {
    const real = roots.realPath(candidate, displayName)
    if (real === undefined) continue
    if (!(await stat(real)).isDirectory())
      throw new InvalidParametersError(`'${displayName}' is not a folder; specify the folder that contains the files`)
    const folder = { path: real, displayName, roots: roots.confined ? roots.resolveRoots() : undefined }
    if (file === undefined || roots.realPath(path.join(real, file), displayName) !== undefined) return folder
    first ??= folder
  }
  if (first !== undefined) return first
  const place = roots.describeSearch(given)
  throw new NotFoundError(`there is no folder '${displayName}': ${place}; check the path, or create it and put the files there`)
}

/**
 * Opens the first of `names` that exists in the folder.
 *
 * @returns undefined if none of them exists
 * @throws InvalidParametersError if the file is not a regular file, is outside the data roots or cannot be read
 */
export async function openFirst(folder: Folder, names: string[]): Promise<SourceFile | undefined> {
  for (const name of names) {
    const displayName = path.join(folder.displayName, name)
    const real = new DataRoots(folder.roots).realPath(path.join(folder.path, name), displayName)
    if (real === undefined) continue
    let handle: FileHandle
    try {
      // Do not follow a symbolic link that was created after the check above, and do not block on a named pipe.
      handle = await open(real, constants.O_RDONLY | constants.O_NOFOLLOW | constants.O_NONBLOCK)
    } catch (error) {
      throw unreadableError(displayName, error)
    }
    const info = await handle.stat()
    if (info.isFile()) return { handle, size: info.size, displayName }
    await handle.close()
    throw new InvalidParametersError(`'${displayName}' is not a regular file`)
  }
  return undefined
}

/**
 * Fills `into` with the bytes that start at `position`.
 *
 * @throws MalformedError if the file ends too early
 */
export async function readFully(file: SourceFile, into: Uint8Array, position: number, signal?: AbortSignal): Promise<void> {
  let got = 0
  while (got < into.length) {
    if (signal?.aborted) throw new AbortedError(`reading ${file.displayName} was aborted`, { cause: signal.reason })
    const { bytesRead } = await file.handle.read(into, got, into.length - got, position + got)
    if (bytesRead === 0) throw new MalformedError(`${file.displayName}: is truncated: expected ${file.size} bytes, found ${position + got}`)
    got += bytesRead
  }
}
