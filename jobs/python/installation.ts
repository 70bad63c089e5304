/**
 * Installs a job's requirements on one node, as virtual environments on top of one another. Releases and editable packages have separate
 * ones, so that an edit does not install the releases again.
 */
import { createHash } from 'node:crypto'
import { createReadStream, existsSync } from 'node:fs'
import { readFile, realpath, utimes, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { checkFormatVersion, InvalidParametersError, MalformedError, NotFoundError } from '../../common/index.ts'
import { extractOnce } from '../../files/projects/index.ts'
import { type Addition, type AdditionOptions, addPackages, serveImports } from './deferred.ts'
import {
  describeInterpreter,
  describeReceiver,
  type JobPython,
  type Layer,
  listIndexes,
  provideLayer,
  type Recipe,
  UNAVAILABLE
} from './interpreter.ts'
import {
  listSome,
  type Manifest,
  manifestSchema,
  type Packages,
  type Plan,
  planMatch,
  planSources,
  type Source,
  satisfies,
  usedPackages
} from './packages-core.ts'
import { describeOutsideFiles, KEPT, LOCKED, MAIN_FILE, MANIFEST_FILE, MANIFEST_VERSION, manifestOf, movedSource } from './requirements.ts'

/** The time of this file in an environment is that of its last use. */
export const COMPLETE_FILE = 'complete'
/** A process renews that time this often. */
export const RENEWAL_INTERVAL_MS = 20_000
/** Ends the name of a file in the cache that says that this node could not reach what a requirements file names. */
export const OFFLINE_SUFFIX = '.offline'
/** A job waits for a shorter installation, because it would otherwise lose that node for a few small packages. */
const SLOW_INSTALL_MS = 10_000

interface InstallationOptions extends AdditionOptions {
  warn(message: string): Promise<void>
  /** Is called with true once an installation has taken long, and with false when it has ended. */
  onSlowInstall?: ((isInstalling: boolean) => void) | undefined
}

/** What the submitting node has found out. */
export interface Submitted {
  /** The packages that it had once it had installed the requirements file. */
  manifest?: unknown
  /** The top-level modules and the commands that the job is known to use. */
  imports?: string[] | undefined
  /** The modules that those imports have loaded there. */
  loaded?: string[] | undefined
  /** Whether it has the packages that the requirements list. */
  isHeld?: boolean | undefined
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
  #slowInstallations = 0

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
   * Builds the environments that the cache lacks. This process then adds the submitting node's other packages when the job needs them.
   *
   * @param cache - the folder of the node's environments
   * @throws InvalidParametersError if pip fails, or NotFoundError if only this node cannot have the packages
   */
  async run(cache: string, submitted: Submitted = {}): Promise<void> {
    if (this.isMatched) return await this.#match(cache, await this.#manifest(), submitted)
    const digest = await this.#digest()
    // Without an index, pip takes minutes to give up.
    const offline = join(cache, digest + OFFLINE_SUFFIX)
    const manifest = submitted.manifest === undefined ? undefined : checked(submitted.manifest)
    // No index but the lock's own is asked for its packages.
    const options = { ...submitted, isHeld: true, usesIndex: !(await this.isLocked()) }
    if (manifest !== undefined && existsSync(offline)) return await this.#match(cache, manifest, options)
    if (manifest?.needsIndexes && String(manifest.indexes) !== String(await listIndexes(this.python, this.options.signal))) {
      this.options.log?.('info', ['this node has other package indexes, so it takes the packages of the submitting node'])
      return await this.#match(cache, manifest, options)
    }
    try {
      await this.#installFile(cache, digest)
    } catch (error) {
      if (manifest === undefined || !(error instanceof InvalidParametersError && UNAVAILABLE.test(error.message))) throw error
      this.options.log?.('info', ['pip cannot reach the requirements, so this node takes the packages of the submitting node'])
      await this.#match(cache, manifest, options)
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
    const listing = describeInterpreter(this.python, this.options.signal).then(description => manifestOf(description, place))
    const manifest = await listing.catch(async error => {
      if (!(error instanceof InvalidParametersError)) throw error
      await this.options.warn(`each node needs a package index, because ${error.message}`)
      return undefined
    })
    const namesIndex = /^\s*(-i|--index-url|--no-index)/m.test(await this.#text()) || (await this.isLocked())
    const hasPrivate = manifest?.distributions.some(({ name, origin }) => origin === 'index' && this.#resolved.includes(name))
    return manifest && { ...manifest, needsIndexes: hasPrivate && !namesIndex, resolved: this.#resolved }
  }

  /** Whether the requirements list an interpreter's packages, and this node has all of those itself. */
  async isHeld(): Promise<boolean> {
    if (!this.isMatched) return false
    return planMatch(await this.#manifest(), await describeReceiver(this.python, this.options.signal)).plan.pending.length === 0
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

  async #installFile(cache: string, digest: string): Promise<void> {
    const keepsTorch = (await this.#keptLines()).length > 0
    const recipe = async (): Promise<Recipe> => {
      this.options.log?.('info', ['installing the requirements'])
      return { files: this.#files, requirements: MAIN_FILE, keepsTorch }
    }
    const layer = await this.#timed(this.#provide(cache, digest, recipe))
    this.#resolved = layer.resolved
    this.#use(layer)
    const failed = Object.entries(layer.failed).map(([name, cause]) => `${name} (${cause})`)
    if (failed.length > 0) await this.options.warn(`these requirements are not met: ${listSome(failed)}`)
  }

  async #match(
    cache: string,
    manifest: Manifest,
    { imports = [], loaded = [], ...options }: Submitted & { usesIndex?: boolean }
  ): Promise<void> {
    const { signal, warn } = this.options
    const receiver = await describeReceiver(this.python, signal)
    const { plan, kept } = planMatch(manifest, receiver, options)
    const used = usedPackages(manifest, imports)
    const optional = usedPackages(manifest, loaded)
    const clauses = [...new Set(['torch', ...used, ...optional])].flatMap(name => kept.get(name) ?? [])
    const [own, theirs] = [receiver, manifest].map(({ platform }) => platform.python.replace(/^cp(\d)/, '$1.'))
    if (own !== theirs) clauses.push(`python is ${own} instead of ${theirs}`)
    if (clauses.length > 0) await warn(`the node's own Python and build of PyTorch stay, so ${listSome(clauses)}`)
    const { taken: sources, unfit } = planSources(manifest, receiver)
    for (const source of unfit.filter(({ modules }) => imports.some(name => Object.hasOwn(modules, name)))) {
      const remedy = sources.includes(source) ? 'build and install it on that node' : "the node's own copy stays"
      await warn(`${source.name ?? Object.keys(source.modules)} is compiled for another Python, glibc or build of PyTorch, so ${remedy}`)
    }
    try {
      if (plan.pending.length > 0) await this.#defer(cache, plan, { used, optional })
      if (sources.length === 0) return
      const digest = `sources ${await this.#digest()} ${digestOf(sources)}`
      this.#use(await this.#provide(cache, digest, async () => ({ files: this.#files, sources })))
    } catch (cause) {
      // Another node has these packages, so the job is not at fault.
      throw cause instanceof InvalidParametersError ? new NotFoundError(cause.message, { cause }) : cause
    }
  }

  /** Installs the packages that the job is known to use, and then any other when the job's Python asks for it. */
  async #defer(cache: string, plan: Plan, first: Addition): Promise<void> {
    const base = this.python
    this.#use(await this.#provide(cache, digestOf(plan), async () => ({ files: this.#files, plan })))
    const folder = folderOf(this.python)
    const { warn, signal: _, ...lasting } = this.options
    const versions = new Map(plan.packages.map(({ name, version }) => [name, version]))
    const named = new Set<string>()
    const add = async (addition: Addition, options: AdditionOptions): Promise<void> => {
      const outcome = await this.#timed(addPackages(base, folder, addition, options))
      const unnamed = (found: Record<string, string>) => Object.entries(found).filter(([name]) => !named.has(name) && named.add(name))
      // The job may do without a package, so one that cannot be had is only named.
      const failed = unnamed(outcome.failed).map(([name, cause]) => `${name} ${versions.get(name)} (${cause})`)
      if (failed.length > 0)
        await warn(`these packages cannot be installed, so install those that the job needs yourself: ${listSome(failed)}`)
      const others = unnamed(outcome.others).map(([name, version]) => `${name} is ${version} instead of ${versions.get(name)}`)
      if (others.length > 0) await warn(`some releases do not exist for the node's Python or PyTorch, so ${listSome(others)}`)
    }
    await add(first, this.options)
    await serveImports(folder, ({ names, isUsed }) =>
      add(isUsed ? { used: names, optional: [] } : { used: [], optional: names }, lasting).catch(error =>
        warn(`${listSome(names)} cannot be installed: ${error.message}`)
      )
    )
  }

  async #timed<Result>(installing: Promise<Result>): Promise<Result> {
    let isSlow = false
    const timer = setTimeout(() => {
      isSlow = true
      if (this.#slowInstallations++ === 0) this.options.onSlowInstall?.(true)
    }, SLOW_INSTALL_MS)
    try {
      return await installing
    } finally {
      clearTimeout(timer)
      if (isSlow && --this.#slowInstallations === 0) this.options.onSlowInstall?.(false)
    }
  }

  async #manifest(): Promise<Manifest> {
    const { version, ...manifest } = JSON.parse(await readFile(join(this.#files, MANIFEST_FILE), 'utf8'))
    checkFormatVersion("the list of the job's packages", version, MANIFEST_VERSION)
    return checked(manifest)
  }

  #provide(cache: string, digest: string, recipe: () => Promise<Recipe>): Promise<Layer> {
    const { log, signal } = this.options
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
