import { realpathSync } from 'node:fs'
import path from 'node:path'
import { contains, InvalidParametersError } from '../../common/index.ts'
import { printable } from '../options.ts'
import { refuseCredentials } from './credentials.ts'
import { decodePart, isHttp, isRemote, splitUrl } from './location.ts'

/** Confines paths and URLs to a node's data roots. Without roots, every location is allowed. */
export class DataRoots {
  private readonly roots: string[] | undefined
  private realRoots: string[] | undefined
  private readonly urlPrefixes: string[]

  constructor(dataRoots: string[] | undefined) {
    dataRoots?.forEach(refuseCredentials)
    this.roots = dataRoots?.filter(root => !isRemote(root)).map(root => path.resolve(root))
    this.urlPrefixes = dataRoots?.filter(isRemote).flatMap(root => comparableUrl(root) ?? []) ?? []
  }

  get confined(): boolean {
    return this.roots !== undefined
  }

  /**
   * Returns the absolute paths that `given` may stand for, in order: one per root for a relative path. It does not access `given`.
   *
   * @throws InvalidParametersError if the text of the path alone leads outside the roots
   */
  candidates(given: string, displayName: string): string[] {
    if (this.roots === undefined) return [path.resolve(given)]
    const inside = path.isAbsolute(given)
      ? [path.resolve(given)].filter(at => [...(this.roots ?? []), ...this.resolveRoots()].some(root => contains(root, at)))
      : this.roots.flatMap(root => (contains(root, path.resolve(root, given)) ? [path.resolve(root, given)] : []))
    if (inside.length === 0) throw outsideRootsError(displayName)
    return inside
  }

  /**
   * Resolves all symbolic links in the absolute path `at`.
   *
   * @returns undefined if the path does not exist
   * @throws InvalidParametersError if the result is outside the roots
   */
  realPath(at: string, displayName: string): string | undefined {
    const real = realPathIfExists(at, displayName)
    if (real === undefined || this.roots === undefined) return real
    // A root may have been created or mounted since the last call.
    const inside = (roots: string[] = []): boolean => roots.some(root => contains(root, real))
    if (inside(this.realRoots) || inside(this.resolveRoots())) return real
    throw outsideRootsError(displayName)
  }

  allowsUrl(url: string): boolean {
    if (!this.confined) return true
    const comparable = comparableUrl(url)
    return this.urlPrefixes.some(prefix => comparable?.startsWith(prefix))
  }

  /** Says where `given` was looked for, for a message. */
  describeSearch(given: string): string {
    if (this.roots === undefined) return `the path resolves to ${printable(path.resolve(given))}`
    return `searched the data roots ${this.roots.join(', ')}`
  }

  /** Returns the real paths of the roots that exist. */
  resolveRoots(): string[] {
    this.realRoots = (this.roots ?? []).flatMap(root => realPathIfExists(root, root) ?? [])
    return this.realRoots
  }
}

/** Returns a form of the URL that ends with a slash, or undefined if a server could resolve it to a place outside its own prefix. */
function comparableUrl(url: string): string | undefined {
  const { origin, pathname } = splitUrl(url)
  const decoded = isHttp(url) ? decodePart(pathname) : pathname
  if (/(^|[/\\])\.\.($|[/\\;#])|\p{Cc}/u.test(decoded)) return undefined
  const server = isHttp(url) ? URL.parse(url)?.origin : origin.toLowerCase().replace(/^s3a:/, 's3:')
  return server && `${server}${decoded.replace(/\/+$/, '')}/`
}

function realPathIfExists(at: string, displayName: string): string | undefined {
  try {
    return realpathSync.native(at)
  } catch (error) {
    const { code } = error as NodeJS.ErrnoException
    if (code === 'ENOENT' || code === 'ENOTDIR' || code === 'ELOOP' || code === 'ENAMETOOLONG') return undefined
    throw unreadableError(displayName, error)
  }
}

function outsideRootsError(displayName: string): Error {
  return new InvalidParametersError(
    `'${displayName}' is outside this node's data roots; move the data into a data root, or start the node with --data-root`
  )
}

/** Creates the error for a path that exists but cannot be read. */
export function unreadableError(displayName: string, error: unknown): Error {
  const code = (error as NodeJS.ErrnoException).code ?? 'unknown error'
  const why = code === 'EACCES' || code === 'EPERM' ? 'permission denied' : code
  return new InvalidParametersError(`'${printable(displayName)}' cannot be read (${why}); check its owner and permissions`, {
    cause: error
  })
}
