import { readdir, readFile, rm, stat } from 'node:fs/promises'
import { join } from 'node:path'
import pLimit from 'p-limit'
import { InvalidParametersError, invariant, repeat } from '../../common/index.ts'
import type { AgentContext, LocalJob } from '../agent/local-job.ts'
import { nodesSupporting, supports } from '../compatibility.ts'
import { RETIRED_REQUIREMENTS_FEATURES } from '../earlier-releases.ts'
import { isPackagesFeature, packagesFeature, REQUIREMENTS_FEATURE } from '../features.ts'
import { addPackages, isUnfinished } from '../python/deferred.ts'
import { hasOwnPackages, mayBeOwnPackages, type NodePython } from '../python/environment.ts'
import { COMPLETE_FILE, OFFLINE_SUFFIX, RENEWAL_INTERVAL_MS } from '../python/installation.ts'
import { removeLayer } from '../python/interpreter.ts'
import type { WheelOffer, WheelRequest } from '../python/packages-core.ts'
import { type CachedEnvironment, planEnvironmentDeletions } from '../retention/environments.ts'
import type { Retention } from '../retention/retention.ts'
import { totalBytes } from '../retention/rules.ts'
import type { ContentStore } from '../store/content-store.ts'
import { WHEEL_AGE_MS, WheelExchange } from './wheel-exchange.ts'

const SWEEP_INTERVAL_MS = 60_000
/** A busy machine may delay several renewals. */
const IN_USE_MS = 6 * RENEWAL_INTERVAL_MS
/** After this long, a node that could not reach a package index tries it again. */
const OFFLINE_AGE_MS = 86_400_000

type Components = AgentContext & { store: ContentStore; retention: Retention }

/** Holds a node's permission to install packages, exchanges wheels with other nodes, and deletes unused virtual environments. */
export class Environments {
  readonly #python: string | undefined
  readonly #cache: string
  #isAllowed: boolean
  #wheels: WheelExchange | undefined
  #node: Components | undefined
  readonly #finishing = pLimit(1)

  /**
   * @param python - the node's interpreter, if it has one
   * @param cache - the folder of the virtual environments, which embedded nodes share
   */
  constructor(python?: string, cache = '', isAllowed = false) {
    this.#python = python
    this.#cache = cache
    this.#isAllowed = isAllowed
  }

  /** What a kind of job that takes requirements adds to its features. */
  get features(): string[] {
    return this.#isAllowed ? [REQUIREMENTS_FEATURE, ...RETIRED_REQUIREMENTS_FEATURES] : []
  }

  /** Returns the features that a job needs if this node, which has submitted it, is to take part with or without the permission. */
  requiredFeatures(features: string[], { requirements }: { requirements?: unknown }): string[] {
    if (this.#isAllowed || this.#node === undefined || !features.includes(REQUIREMENTS_FEATURE) || !mayBeOwnPackages(requirements))
      return features
    return [...features.filter(feature => feature !== REQUIREMENTS_FEATURE), packagesFeature(this.#node.mesh.peer)]
  }

  /** Returns the live nodes that could run a job with these features if they allowed requirements. */
  nodesWithoutPermission(features: string[]): string[] {
    const mesh = this.#node?.mesh
    const others = features.filter(feature => !feature.startsWith(REQUIREMENTS_FEATURE) && !isPackagesFeature(feature))
    if (mesh === undefined || others.length === features.length) return []
    return nodesSupporting(mesh, others).filter(peer => peer !== mesh.peer && !supports(mesh, peer, [REQUIREMENTS_FEATURE]))
  }

  /** What a worker needs to install packages. */
  get forWorker(): Pick<NodePython, 'environments'> {
    return { environments: this.#isAllowed ? this.#cache : undefined }
  }

  get forSubmission(): Pick<NodePython, 'environments' | 'fetchWheels'> {
    return { ...this.forWorker, fetchWheels: request => this.fetchWheels(request) }
  }

  /** Returns a function that stops the deletions. */
  start(node: Components): () => void {
    if (this.#python === undefined) return () => {}
    this.#node = node
    this.#wheels = new WheelExchange(node, { python: this.#python, env: {} }, this.#cache)
    const sweep = () => this.sweep(node).catch(error => node.logger.warn(`cannot delete unused environments: ${error.message}`))
    return repeat(node.clock, SWEEP_INTERVAL_MS, sweep)
  }

  /** @throws InvalidParametersError if the node runs no Python */
  allow(): void {
    if (this.#python === undefined)
      throw new InvalidParametersError('this node runs no Python; start it with mesh join --python --allow-requirements')
    this.#isAllowed = true
  }

  /** @see WheelExchange.fetch */
  async fetchWheels(request: WheelRequest, likely?: readonly string[]): Promise<Record<string, string>> {
    invariant(this.#wheels !== undefined, 'only a node with Python installs packages')
    return await this.#wheels.fetch(request, likely)
  }

  /** Fetches wheels for a worker. If that ends with its job, this node finishes the installation, so that the next job finds it. */
  fetchForWorker(request: WheelRequest, likely: readonly string[]): Promise<Record<string, string>> {
    if (this.#finishing.pendingCount === 0) {
      this.#finishing(() => this.#finishInstallations(likely)).catch(error => {
        if (!this.#node?.closed.aborted) this.#node?.logger.warn(`cannot finish an interrupted installation: ${error.message}`)
      })
    }
    return this.fetchWheels(request, likely)
  }

  /** It waits for the worker's installation, and usually finds nothing left to do. */
  async #finishInstallations(likely: readonly string[]): Promise<void> {
    const options = { fetchWheels: (request: WheelRequest) => this.fetchWheels(request, likely), signal: this.#node?.closed }
    for (const folder of (await readdir(this.#cache)).map(name => join(this.#cache, name)))
      if (await isUnfinished(folder)) await addPackages({ python: this.#python!, env: {} }, folder, null, options)
  }

  /** @see WheelExchange.pack */
  async packWheels(request: unknown): Promise<WheelOffer> {
    return (this.#isAllowed || this.#hasOfferedPackages()) && this.#wheels !== undefined ? await this.#wheels.pack(request) : []
  }

  /** A job that is submitted with this node's packages offers them to the others, which may finish installing after its end. */
  #hasOfferedPackages(): boolean {
    const isRecent = ({ result }: LocalJob) => result === undefined || Date.now() - result.finished < WHEEL_AGE_MS
    return [...(this.#node?.jobs.values() ?? [])].some(job => isRecent(job) && hasOwnPackages(job.folder))
  }

  /** Applies the rules for retention. */
  async sweep({ retention, logger }: Pick<Components, 'retention' | 'logger'>): Promise<void> {
    const names = await readdir(this.#cache).catch(() => [])
    if (names.length === 0 || this.#python === undefined) return
    const now = Date.now()
    await this.#wheels?.sweep()
    for (const path of names.filter(name => name.endsWith(OFFLINE_SUFFIX)).map(name => join(this.#cache, name)))
      if (now - (await stat(path)).mtimeMs > OFFLINE_AGE_MS) await rm(path, { force: true })
    const cached = await Promise.all(names.filter(name => /^[\da-f]{16}$/.test(name)).map(name => describe(join(this.#cache, name))))
    const { bytes, shared = [], ...settings } = await retention.status()
    const inUseSince = now - IN_USE_MS
    for (const { folder, reason } of planEnvironmentDeletions(cached, settings, bytes + totalBytes(shared), { now, inUseSince })) {
      if (await removeLayer({ python: this.#python, env: {} }, folder, inUseSince))
        logger.info(`deleted the environment ${folder}: ${reason}`)
    }
  }
}

async function describe(folder: string): Promise<CachedEnvironment> {
  const marker = join(folder, COMPLETE_FILE)
  try {
    return { folder, used: (await stat(marker)).mtimeMs, bytes: JSON.parse((await readFile(marker, 'utf8')) || '{}').bytes ?? 0 }
  } catch {
    // The installation has not ended.
    return { folder, used: undefined, bytes: 0 }
  }
}
