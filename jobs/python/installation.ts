/**
 * Installs a job's requirements on one node, as virtual environments on top of one another. Releases and editable packages have separate
 * ones, so that an edit does not install the releases again.
 */
import { createHash } from 'node:crypto'
import { createReadStream, existsSync } from 'node:fs'
import { readFile, realpath, utimes, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { checkFormatVersion, InvalidParametersError, MalformedError, NotFoundError } from '../../common/index.ts'
import { counted } from '../../common/text/index.ts'
import { extractOnce, type Log } from '../../files/projects/index.ts'
import { type JobPython, type Layer, listIndexes, provideLayer, type Recipe, takeInventory, UNAVAILABLE } from './interpreter.ts'
import {
  type Distribution,
  listSome,
  type Manifest,
  manifestSchema,
  type Packages,
  type Platform,
  planMatch,
  type Source,
  satisfies,
  type WheelRequest
} from './packages-core.ts'
import { describeOutsideFiles, KEPT, LOCKED, MAIN_FILE, MANIFEST_FILE, MANIFEST_VERSION, manifestOf, movedSource } from './requirements.ts'

/** The time of this file in an environment is that of its last use. */
export const COMPLETE_FILE = 'complete'
/** A process renews that time this often. */
export const RENEWAL_INTERVAL_MS = 20_000
/** Ends the name of a file in the cache that says that this node could not reach what a requirements file names. */
export const OFFLINE_SUFFIX = '.offline'

/** Returns the local paths of those wheels that another node could send, by the names of their packages. */
export type FetchWheels = (request: WheelRequest) => Promise<Record<string, string>>

interface InstallationOptions {
  cache: string
  fetchWheels?: FetchWheels | undefined
  log?: Log | undefined
  signal?: AbortSignal | undefined
  warn(message: string): Promise<void>
}

const filesOf = (archive: string): string => join(dirname(archive), '.requirements')
const folderOf = ({ python }: JobPython): string => dirname(dirname(python))
const digestOf = (value: unknown): string => createHash('sha256').update(JSON.stringify(value)).digest('hex')

function checked(input: unknown): Manifest {
  const { data: manifest } = manifestSchema.safeParse(input)
  if (manifest === undefined) throw new MalformedError("the list of the job's packages has an invalid name, version or path")
  return manifest
}

export class Installation {
  readonly options: InstallationOptions
  /** The interpreter with everything that has been installed so far. */
  python: JobPython
  /** Whether the requirements are the packages of an interpreter, and not a file for pip. */
  readonly isMatched: boolean
  readonly #archive: string
  readonly #files: string
  readonly #layers: string[] = []
  /** The names of the packages that the requirements file needs, once it is installed. */
  #resolved: string[] = []

  private constructor(base: JobPython, archive: string, options: InstallationOptions) {
    this.options = options
    this.python = base
    this.isMatched = Installation.isMatched(archive)
    this.#archive = archive
    this.#files = filesOf(archive)
  }

  /** @param archive - the packed requirements */
  static async open(base: JobPython, archive: string, options: InstallationOptions): Promise<Installation> {
    await extractOnce(archive, filesOf(archive))
    return new Installation(base, archive, options)
  }

  /** Like the property, for an archive that has been opened on this node. */
  static isMatched(archive: string): boolean {
    return existsSync(join(filesOf(archive), MANIFEST_FILE))
  }

  /**
   * Builds the environments that the cache lacks.
   *
   * @param submitted - the packages that the submitting node had once it had installed the requirements file
   * @throws InvalidParametersError if pip fails, or NotFoundError if only this node cannot have the packages
   */
  async run(submitted?: unknown): Promise<void> {
    if (this.isMatched) {
      const { version, ...manifest } = JSON.parse(await readFile(join(this.#files, MANIFEST_FILE), 'utf8'))
      checkFormatVersion("the list of the job's packages", version, MANIFEST_VERSION)
      return await this.#match(checked(manifest))
    }
    const digest = await this.#digest()
    // Without an index, pip takes minutes to give up.
    const offline = join(this.options.cache, digest + OFFLINE_SUFFIX)
    const manifest = submitted === undefined ? undefined : checked(submitted)
    // No index but the lock's own is asked for its packages.
    const usesIndex = !(await this.isLocked())
    if (manifest !== undefined && existsSync(offline)) return await this.#match(manifest, usesIndex)
    if (manifest?.needsIndexes && String(manifest.indexes) !== String(await listIndexes(this.python, this.options.signal))) {
      this.options.log?.('info', ['this node has other package indexes, so it takes the packages of the submitting node'])
      return await this.#match(manifest)
    }
    try {
      await this.#installFile(digest)
    } catch (error) {
      if (manifest === undefined || !(error instanceof InvalidParametersError && UNAVAILABLE.test(error.message))) throw error
      this.options.log?.('info', ['pip cannot reach the requirements, so this node takes the packages of the submitting node'])
      await this.#match(manifest, usesIndex)
      await writeFile(offline, '')
    }
  }

  /**
   * Warns of the versions that a requirements file asks for in vain, and returns the manifest for nodes that cannot install that file.
   *
   * @param packages - those of {@link python}
   */
  async review(packages: Packages): Promise<Manifest | undefined> {
    const unmet = (await this.#keptLines()).flatMap(line => {
      const [, name = '', specifiers = ''] = /^([\w-]+)([^;@]*)/.exec(line) ?? []
      // Only Python's minor version is known.
      const wanted = name === 'python' ? specifiers.replaceAll(/(\d+\.\d+)\.\d+/g, '$1') : specifiers
      const own = packages[name]
      return own === undefined || satisfies(own, wanted) ? [] : `${name} is ${own} instead of ${specifiers.trim().replace(/^==/, '')}`
    })
    if (unmet.length > 0) await this.options.warn(`each node keeps its own Python and PyTorch, so ${listSome(unmet)}`)
    // Each node has the editable packages that the file names. Any others are no requirements of the job.
    const copy = await realpath(join(folderOf(this.python), 'requirements'))
    const place = async (source: Source & { folder: string }) =>
      `${source.folder}/`.startsWith(`${copy}/`) ? movedSource(source, copy, '.') : undefined
    const manifest = await manifestOf(this.python, place, this.options.signal).catch(async error => {
      if (!(error instanceof InvalidParametersError)) throw error
      await this.options.warn(`each node needs a package index, because ${error.message}`)
      return undefined
    })
    const namesIndex = /^\s*(-i|--index-url|--no-index)/m.test(await this.#text()) || (await this.isLocked())
    const hasPrivate = manifest?.distributions.some(({ name, origin }) => origin === 'index' && this.#resolved.includes(name))
    return manifest && { ...manifest, needsIndexes: hasPrivate && !namesIndex }
  }

  /** Whether the requirements come from a lock, with the index and the hashes of each package. */
  async isLocked(): Promise<boolean> {
    return !this.isMatched && (await this.#text()).includes(`\n${LOCKED}`)
  }

  /** Keeps the node from deleting the environments for as long as this process lives. */
  keepInUse(): void {
    const renew = () => {
      // If a user has deleted the environment, the job's code reports that.
      for (const layer of this.#layers) utimes(join(layer, COMPLETE_FILE), new Date(), new Date()).catch(() => {})
    }
    if (this.#layers.length > 0) setInterval(renew, RENEWAL_INTERVAL_MS).unref()
  }

  async #installFile(digest: string): Promise<void> {
    const kept = (await this.#keptLines()).length > 0 ? ['torch'] : []
    const recipe = async (): Promise<Recipe> => {
      this.options.log?.('info', ['installing the requirements'])
      return { files: this.#files, requirements: MAIN_FILE, kept }
    }
    const layer = await this.#provide(digest, recipe)
    this.#resolved = layer.resolved
    this.#use(layer)
  }

  async #match(manifest: Manifest, usesIndex = true): Promise<void> {
    const { signal, warn } = this.options
    const inventory = await takeInventory(this.python, signal)
    const { install, kept } = planMatch(manifest, inventory)
    const [own, theirs] = [inventory, manifest].map(({ platform }) => platform.python.replace(/^cp(\d)/, '$1.'))
    if (own !== theirs) kept.push(`python is ${own} instead of ${theirs}`)
    if (kept.length > 0) await warn(`the node's own Python and build of PyTorch stay, so ${listSome(kept)}`)
    try {
      await this.#installPackages(install, inventory.platform, manifest, usesIndex)
      const { sources } = manifest
      if (sources.length > 0)
        this.#use(await this.#provide(`sources ${await this.#digest()}`, async () => ({ files: this.#files, sources })))
    } catch (cause) {
      // Another node has these packages, so the job is not at fault.
      throw cause instanceof InvalidParametersError ? new NotFoundError(cause.message, { cause }) : cause
    }
  }

  /** Each environment adds what those before it lack. The job may not need every package, so one that cannot be had is only named. */
  async #installPackages(wanted: Distribution[], platform: Platform, manifest: Manifest, mayUseIndex: boolean): Promise<void> {
    let last: Layer | undefined
    while (wanted.length > 0) {
      const request = { platform, distributions: wanted, takesConda: last !== undefined }
      const usesIndex = mayUseIndex && last?.isRecent !== true
      const layer = await this.#provide(digestOf(request), () => this.#recipeFor(request, manifest, usesIndex))
      const failed = wanted.filter(({ name }) => Object.hasOwn(layer.failed, name))
      if (failed.length < wanted.length) this.#use(layer)
      if (request.takesConda && failed.length > 0 && (layer.isRecent || failed.length === wanted.length)) {
        const causes = (last?.isRecent ? last : layer).failed
        const named = failed.map(({ name, version }) => `${name} ${version} (${causes[name]})`)
        return await this.options.warn(
          `these packages cannot be installed, so install those that the job needs yourself: ${listSome(named)}`
        )
      }
      wanted = failed
      last = layer
    }
  }

  async #recipeFor(request: WheelRequest, { platform, indexes }: Manifest, usesIndex: boolean): Promise<Recipe> {
    const { log, fetchWheels } = this.options
    const wheels = new Map(Object.entries((await fetchWheels?.(request)) ?? {}))
    const packages = request.distributions.map(distribution => ({ ...distribution, wheel: wheels.get(distribution.name) }))
    const named = (some: typeof packages) => `${counted(some.length, 'package')}: ${listSome(some.map(({ name }) => name))}`
    const [sent, sought] = [packages.filter(({ wheel }) => wheel), packages.filter(({ wheel, source }) => usesIndex && !source && !wheel)]
    const origin = request.takesConda ? '; they come from another node, because the package index has not provided them' : ''
    if (sent.length > 0) log?.('info', [`installing ${named(sent)}${origin}`])
    if (sought.length > 0) log?.('info', [`asking the package index for ${named(sought)}`])
    return { packages, usesIndex, python: platform.python, indexes }
  }

  #provide(digest: string, recipe: () => Promise<Recipe>): Promise<Layer> {
    const { cache, log, signal } = this.options
    return provideLayer(this.python, cache, digest, { log, signal, recipe })
  }

  #use({ python }: Layer): void {
    this.python = python
    this.#layers.push(folderOf(python))
  }

  async #keptLines(): Promise<string[]> {
    const lines = (await this.#text()).split('\n')
    return lines.flatMap(line => (line.startsWith(KEPT) ? line.slice(KEPT.length) : []))
  }

  #text(): Promise<string> {
    return readFile(join(this.#files, MAIN_FILE), 'utf8')
  }

  async #digest(): Promise<string> {
    const hash = createHash('sha256')
    for await (const chunk of createReadStream(this.#archive)) hash.update(chunk)
    if (!this.isMatched) hash.update(String(await describeOutsideFiles(join(this.#files, MAIN_FILE))))
    return hash.digest('hex')
  }
}
