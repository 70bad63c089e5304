import { dirname, join } from 'node:path'
import { isDeepStrictEqual } from 'node:util'
import { type Clock, CrashedError, InvalidParametersError, type Logger, OverloadedError } from '../../common/index.ts'
import type { Mesh } from '../../mesh/index.ts'
import type { Address } from '../address.ts'
import type { Described, LogRequest } from '../sandbox/index.ts'
import { emptyScratch, type Limits, noGrants, removeScratch, Sandbox, usablePaths, writeAssets } from '../sandbox/index.ts'
import { sharedFetch } from '../transfer.ts'
import { environmentOf, secretsOf } from './environment.ts'
import type { SignedManifest } from './manifest.ts'
import { policyOf, readPolicy } from './policy.ts'

/** The number of bundles that one node may run at a time. */
const MAX_BUNDLES = 128
/** A process without activations is stopped after this long. */
const IDLE_TIMEOUT_MS = 30_000
const IDLE_CHECK_INTERVAL_MS = 5000

/** After a change of policy, turns in the old process may take this long to finish before they are killed. */
const POLICY_GRACE_MS = 30_000

export interface SandboxesInit {
  self: string
  /** Must be a direct child of the node's state folder. */
  folder: string
  allowsGrants: boolean
  clock: Clock
  logger: Logger
  records: Mesh['records']
  /** Fetches and verifies a bundle, and returns the location of its code. */
  open(version: string): Promise<{ signed: SignedManifest; bundle: { url: string; read: string } }>
  /** @throws AdmissionError if deployed code may not call this actor */
  checkCall(to: Address): void
  /** Ends the activations of a bundle, and kills those that take longer than `graceMs`. */
  evict(version: string, graceMs: number): Promise<void>
  /** Receives a log line. `address` is undefined if the activation is unknown, and `names` lists the bundle's actors. */
  onLine(address: Address | undefined, names: string[], level: LogRequest['level'], text: string): void
}

interface Running {
  sandbox: Sandbox
  signed: SignedManifest
}

/** Manages the processes of this node's deployed actors. Each bundle version has a common one, and further ones for actors that compute. */
export class Sandboxes {
  readonly #init: SandboxesInit
  /** By version, which is followed by a space and a name for each process but the common one. */
  readonly #running = new Map<string, Promise<Running>>()
  readonly #started = new WeakMap<Promise<Running>, Sandbox>()
  readonly #opening = new Map<string, ReturnType<SandboxesInit['open']>>()
  /** Processes that were started under an earlier policy and are finishing their last turns. */
  readonly #retiring = new Set<Sandbox>()
  /** Settles when the scratch folders of an earlier run of this node have been removed. */
  readonly #emptied: Promise<void>
  #assets: Promise<{ entry: string; read: string }> | undefined
  #cancel: () => void = () => {}

  constructor(init: SandboxesInit) {
    this.#init = init
    this.#emptied = emptyScratch(join(init.folder, 'scratch'), init.logger)
    this.#scheduleIdleCheck()
  }

  /**
   * Returns a process of a version, and starts it if necessary.
   *
   * @param name - selects another process than the common one
   * @throws OverloadedError, CrashedError, or the error of the fetch
   */
  async of(version: string, name?: string): Promise<Running> {
    const id = idOf(version, name)
    const known = this.#running.get(id)
    if (known !== undefined) {
      const running = await known
      const { phase } = running.sandbox
      if (phase === 'running' || (phase === 'waiting' && name === undefined)) return running
      if (name === undefined) throw new CrashedError(`the process of ${nameOf(running.signed)} crashed too often; try again later`)
      // The crashes that some inputs cause must not delay the others. The map, or the actor's restart policy, limits them.
      if (this.#running.get(id) === known) this.#running.delete(id)
      await running.sandbox.stop()
    }
    const isFull = () => new Set([version, ...this.#running.keys()].map(other => other.split(' ')[0])).size > MAX_BUNDLES
    if (isFull()) await this.#stopIdle(0)
    if (isFull()) throw new OverloadedError(`this node already runs the maximum of ${MAX_BUNDLES} bundles`)
    const concurrent = this.#running.get(id)
    if (concurrent !== undefined) return await concurrent
    const starting = this.#start(version)
    this.#running.set(id, starting)
    starting.then(
      ({ sandbox }) => this.#started.set(starting, sandbox),
      () => this.#running.delete(id)
    )
    return await starting
  }

  /** Returns what {@link of} has started, without waiting. */
  started(version: string, name?: string): Sandbox | undefined {
    const starting = this.#running.get(idOf(version, name))
    return starting && this.#started.get(starting)
  }

  /** Applies the current policy to the running processes. A change of grants, variables or memory limit replaces a process. */
  applyPolicy(): void {
    const evictions = new Map<string, Promise<void>>()
    const evict = (version: string) => sharedFetch(evictions, version, () => this.#init.evict(version, POLICY_GRACE_MS))
    for (const [id, starting] of this.#running) {
      // A failed start is reported to the activation that asked for the process.
      const apply = async (running: Running) => this.#running.get(id) === starting && (await this.#applyPolicy(id, running, evict))
      starting
        .then(apply, () => {})
        .catch(error => this.#init.logger.error(`the new policy was not applied to bundle ${id}: ${error.message}`))
    }
  }

  async #applyPolicy(id: string, { sandbox, signed }: Running, evict: (version: string) => Promise<void>): Promise<void> {
    const { onLine } = this.#init
    const names = signed.manifest.actors.map(a => a.name)
    const warnings: string[] = []
    try {
      const limits = this.#limits(names, why => warnings.push(why))
      if (isDeepStrictEqual({ ...sandbox.limits, cpus: limits.cpus, stall: limits.stall }, limits)) {
        sandbox.limits = limits
        for (const warning of warnings) onLine(undefined, names, 'warn', warning)
        return
      }
    } catch (error) {
      // A policy that cannot be read may have withdrawn a grant, so the process must not continue.
      onLine(undefined, names, 'error', (error as Error).message)
    }
    onLine(undefined, names, 'info', `the policy has changed, so the process of ${nameOf(signed)} is replaced`)
    this.#running.delete(id)
    this.#retiring.add(sandbox)
    try {
      // Activations that were already ending, for example after an undeploy, get the same time.
      await Promise.all([evict(signed.version), sandbox.vacated(POLICY_GRACE_MS)])
    } finally {
      this.#retiring.delete(sandbox)
      await sandbox.stop()
    }
  }

  /** Builds the code that every sandbox process runs, once. Calling this early shortens the first activation. */
  prepare(): Promise<{ entry: string; read: string }> {
    if (this.#assets === undefined) {
      this.#assets = writeAssets(this.#init.folder)
      this.#assets.catch(() => {
        this.#assets = undefined
      })
    }
    return this.#assets
  }

  /** Returns the granted paths that a deployed actor may read on this node. */
  readableBy(name: string): string[] {
    // The paths that are withheld were reported when its process started.
    const { read, write } = this.#limits([name], () => {})
    return [...read, ...write]
  }

  /** Returns the processes that have started successfully. */
  async list(): Promise<Running[]> {
    const settled = await Promise.allSettled(this.#running.values())
    return settled.flatMap(s => (s.status === 'fulfilled' ? [s.value] : []))
  }

  /** Loads a bundle in a temporary process and returns the actors that it defines. @throws InvalidParametersError if loading fails */
  async describe(bundle: { url: string; read: string }): Promise<Described[]> {
    const sandbox = await this.#sandbox('a new bundle', [], bundle)
    try {
      return await sandbox.describe()
    } catch (error) {
      if (!(error instanceof CrashedError)) throw error
      throw new InvalidParametersError(`the bundle cannot be loaded: ${error.message.replace(/^.*?\): (Error: )?/, '')}`)
    } finally {
      await sandbox.stop()
    }
  }

  async close(): Promise<void> {
    this.#cancel()
    for (const { sandbox } of await this.list()) await sandbox.stop()
    this.#running.clear()
    for (const sandbox of this.#retiring) await sandbox.stop()
    await this.#emptied
    await removeScratch(join(this.#init.folder, 'scratch'), this.#init.logger)
  }

  async #start(version: string): Promise<Running> {
    const { signed, bundle } = await sharedFetch(this.#opening, version, () => this.#init.open(version))
    const names = signed.manifest.actors.map(a => a.name)
    return { sandbox: await this.#sandbox(nameOf(signed), names, bundle), signed }
  }

  async #sandbox(name: string, names: string[], bundle: { url: string; read: string }): Promise<Sandbox> {
    const { self, folder, clock, logger, records, checkCall, onLine } = this.#init
    const assets = await this.prepare()
    // A process keeps its variables when the policy changes, so the secrets that it has started with stay hidden.
    let secrets: string[] = []
    const limits = (): Limits => {
      secrets = secretsOf(readPolicy(records).env ?? [], names)
      return this.#limits(names, why => onLine(undefined, names, 'warn', why))
    }
    const hidden = (line: string): string => secrets.reduce((text, secret) => text.replaceAll(secret, '(secret)'), line)
    return new Sandbox({
      name,
      names,
      bundle,
      assets,
      scratch: join(folder, 'scratch'),
      limits,
      self,
      clock,
      logger,
      checkCall,
      onLine: (address, level, text) => onLine(address, names, level, hidden(text))
    })
  }

  #limits(names: string[], withheld: (why: string) => void): Limits {
    const { records, folder, allowsGrants } = this.#init
    const limits = policyOf(records, names)
    const here = (paths: string[]) => usablePaths(paths, dirname(folder), withheld)
    const env = environmentOf(readPolicy(records).env ?? [], names, withheld)
    if (allowsGrants) return { ...limits, read: here(limits.read), write: here(limits.write), env }
    if (limits.network || limits.childProcesses || limits.addons || limits.read.length + limits.write.length > 0)
      withheld("the policy's grants do not hold on this node; start it with --allow-grants")
    return { ...limits, ...noGrants, env }
  }

  #scheduleIdleCheck(): void {
    const { clock, logger } = this.#init
    this.#cancel = clock.setTimer(IDLE_CHECK_INTERVAL_MS, () => {
      void this.#stopIdle()
        .catch(error => logger.warn(`cannot stop idle actor processes: ${error.message}`))
        .finally(() => this.#scheduleIdleCheck())
    })
  }

  /** Stops the processes that have had no activations for `idleMs`. That includes those that crashed too often, so a call can retry. */
  async #stopIdle(idleMs = IDLE_TIMEOUT_MS): Promise<void> {
    for (const [id, starting] of this.#running) {
      const { sandbox } = await starting.catch(() => ({ sandbox: undefined }))
      if (sandbox?.emptySince === undefined || this.#init.clock.now() - sandbox.emptySince < idleMs) continue
      if (this.#running.get(id) === starting) this.#running.delete(id)
      await sandbox.stop()
    }
  }
}

function idOf(version: string, name: string | undefined): string {
  return name === undefined ? version : `${version} ${name}`
}

function nameOf({ manifest, version }: SignedManifest): string {
  return `${manifest.actors.map(a => a.name).join('+')}@${version.slice(-8)}`
}
