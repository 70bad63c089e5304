/** Lists what a shared path holds on the submitter's machine. */
import { lstatSync, type Stats, statSync } from 'node:fs'
import { readdir } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { InvalidParametersError, TooLargeError } from '../../common/index.ts'
import { count } from '../../common/text/index.ts'
import { createPace, DataRoots } from '../../datasets/storage/shared/index.ts'
import { hasSecretContent, isSecretName } from '../projects/index.ts'
import { MAX_SHARED_ENTRIES, type SharedFile } from './manifest.ts'

/** In a larger folder, a file with a number in its name is a sample. Searching each for a key would read the whole data set. */
const MAX_SEARCHED_FILES = 200

export interface SourceFile extends SharedFile {
  /** See {@link versionOf}. */
  version: string
}

/** Every name begins with the last part of the shared path. */
export interface SourceListing {
  /** Each folder comes before its subfolders. */
  folders: string[]
  files: SourceFile[]
  /** A warning about what was left out. */
  warning?: string
}

/** Returns a text that changes whenever a file does, even if its size and its modification time are restored. */
export function versionOf({ size, mtimeMs, ctimeMs, ino }: Stats): string {
  return `${size} ${mtimeMs} ${ctimeMs} ${ino}`
}

/**
 * Lists a file or a folder. A link counts as what it leads to, because other machines do not have its target.
 *
 * @param options.roots - the folders outside which nothing may be read. @default no limit
 * @throws InvalidParametersError or TooLargeError that names the path
 */
export async function listShared(root: string, options: { roots?: string[]; signal?: AbortSignal } = {}): Promise<SourceListing> {
  const roots = new DataRoots(options.roots)
  const pace = createPace(`listing ${root}`, options.signal)
  const listing: SourceListing = { folders: [], files: [] }
  const omitted: string[] = []
  const refuse = (problem: string) => new InvalidParametersError(`--share ${root}: ${problem}`)

  /** Lists one entry, and returns its real path if it is a folder to enter. */
  const add = (name: string, path: string, isSample = false): string | undefined => {
    let real: string | undefined = path
    let found = lstatSync(path, { throwIfNoEntry: false })
    if (found === undefined && name.includes('\ufffd')) throw refuse(`the name of ${name} is not valid UTF-8; rename it`)
    if (found?.isSymbolicLink()) {
      real = roots.realPath(path, join(dirname(root), name))
      found = real === undefined ? undefined : statSync(real)
    }
    if (real === undefined || found === undefined) omitted.push(`${name} (a broken link)`)
    else if (isSecret(path, found, isSample) || (real !== path && isSecret(real, found, isSample)))
      omitted.push(`${name} (it may hold secrets)`)
    else if (found.isDirectory()) return real
    else if (found.isFile()) listing.files.push(sourceFile(name, found))
    else omitted.push(`${name} (not a regular file)`)
    return undefined
  }
  const enter = async (folder: string, real: string, parents: string[]): Promise<void> => {
    if (parents.includes(real)) throw refuse(`${folder} leads back to a folder above it; remove that link`)
    listing.folders.push(folder)
    const children = await readdir(real)
    for (const child of children) {
      if (pace.due()) await pace.rest()
      const name = `${folder}/${child}`
      const inner = add(name, `${real}/${child}`, children.length > MAX_SEARCHED_FILES && /\d/.test(child))
      if (inner !== undefined) await enter(name, inner, [...parents, real])
      if (listing.files.length + listing.folders.length > MAX_SHARED_ENTRIES)
        throw new TooLargeError(`--share ${root} has more than ${count(MAX_SHARED_ENTRIES)} files and folders; pack them into archives`)
    }
  }

  const real = roots.realPath(root, root)
  if (real === undefined) throw refuse('there is no such file or folder; check the path')
  try {
    if (add(basename(root), real) !== undefined) await enter(basename(root), real, [])
  } catch (error) {
    explainUnreadable(error)
  }
  if (omitted.length === 0) return listing
  if (listing.folders.length === 0) throw refuse(`${omitted[0]} cannot be shared; name data, and pass secrets with --env`)
  const others = omitted.length > 3 ? ` and ${count(omitted.length - 3)} more` : ''
  return { ...listing, warning: `--share ${root} leaves out ${omitted.slice(0, 3).join(', ')}${others}` }
}

/** Rethrows an error, as the user's mistake if it is a lack of permission. */
export function explainUnreadable(cause: unknown): never {
  const { code, path } = cause as NodeJS.ErrnoException
  if (code !== 'EACCES') throw cause
  throw new InvalidParametersError(`${path} cannot be read for --share; fix its permissions, or move it elsewhere`, { cause })
}

function sourceFile(name: string, found: Stats): SourceFile {
  const modified = Math.max(0, Math.floor(found.mtimeMs / 1000))
  return { name, bytes: found.size, modified, executable: (found.mode & 0o100) !== 0, version: versionOf(found) }
}

function isSecret(path: string, found: Stats, isSample: boolean): boolean {
  if (isSecretName(basename(path))) return true
  if (found.isDirectory()) return hasSecretContent(path, { type: 'folder', bytes: 0 })
  return found.isFile() && !isSample && hasSecretContent(path, { type: 'file', bytes: found.size })
}
