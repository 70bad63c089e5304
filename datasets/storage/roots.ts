import { existsSync, realpathSync } from 'node:fs'
import path from 'node:path'
import { contains, InvalidParametersError } from '../../common/index.ts'
import { printable } from '../options.ts'
import { refuseCredentials } from './credentials.ts'
import { decodePart, isHttp, isRemote, splitUrl } from './location.ts'

/** Remembering more folders than this would take too much memory. */
const MAX_CHECKED_FOLDERS = 10_000

/** Confines paths and URLs to a node's data roots, less the state folders in them. Without roots, every location is allowed. */
export class DataRoots {
  private readonly roots: string[] | undefined
  private realRoots: string[] | undefined
  private readonly urlPrefixes: string[]
  /** The real paths of folders that are known to hold no secrets of gradmesh. */
  private readonly harmless = new Set<string>()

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
   * @throws InvalidParametersError if the result is outside the roots, or in a state folder
   */
  realPath(at: string, displayName: string): string | undefined {
    const real = realPathIfExists(at, displayName)
    if (real === undefined || this.roots === undefined) return real
    // A root may have been created or mounted since the last call.
    const inside = (roots: string[] = []): boolean => roots.some(root => contains(root, real) && !this.hasSecretsBetween(root, real))
    if (inside(this.realRoots) || inside(this.resolveRoots())) return real
    if (!this.realRoots?.some(root => contains(root, real))) throw outsideRootsError(displayName)
    throw new InvalidParametersError(`'${displayName}' is in a state folder of gradmesh, which no job may read; keep the data elsewhere`)
  }

  /** Whether a path is below a folder with secrets that is `root` or lies in it. */
  private hasSecretsBetween(root: string, real: string): boolean {
    for (let at = real; at !== root;) {
      at = path.dirname(at)
      if (this.harmless.has(at)) continue
      if (holdsSecrets(at)) return true
      if (this.harmless.size >= MAX_CHECKED_FOLDERS) this.harmless.clear()
      this.harmless.add(at)
    }
    return false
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

/** Whether a folder has a node's keys, the token of a control socket, or the tokens that `mesh login` has stored. */
export function holdsSecrets(folder: string): boolean {
  const has = (name: string): boolean => existsSync(path.join(folder, name))
  return has('control.token') || has('mesh-logins.json') || (has('state.sqlite') && has('machine'))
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
