import { dirname, join } from 'node:path'
import { isDeepStrictEqual } from 'node:util'
import { type Clock, CrashedError, InvalidParametersError, type Logger, OverloadedError } from '../../../common/index.ts'
import type { Mesh } from '../../../mesh/index.ts'
import type { Address } from '../address.ts'
import type { Described, LogRequest } from '../sandbox/index.ts'
import { emptyScratch, type Limits, pathsHere, removeScratch, Sandbox, writeAssets } from '../sandbox/index.ts'
import type { SignedManifest } from './manifest.ts'
import { policyOf } from './policy.ts'

/** Processes of bundles that one node runs at a time. */
const MAX_PROCESSES = 128
/** A process without actors ends after so long, ms. */
const IDLE = 30_000
/** Between two looks for such processes, ms. */
const LOOK = 5000

/** After a change of policy, turns in the old process may take this long to finish before they are killed. */
const POLICY_GRACE_MS = 30_000

export interface SandboxesInit {
  self: string
  /** Lies right in the node's state folder. */
  folder: string
  clock: Clock
  logger: Logger
  records: Mesh['records']
  /** A bundle, checked, and where its code lies. */
  open(version: string): Promise<{ signed: SignedManifest; bundle: { url: string; read: string } }>
  /** @throws AdmissionError when deployed code may not call it */
  checkCall(to: Address): void
  /** Ends the activations of a bundle, and kills those that take longer than `graceMs`. */
  evict(version: string, graceMs: number): Promise<void>
  /** A line of an actor, or of a process where it is not known whose. @param names - what the bundle's actors are called */
  onLine(address: Address | undefined, names: string[], level: LogRequest['level'], text: string): void
}

interface Running {
  sandbox: Sandbox
  signed: SignedManifest
}

/** The processes of this node's deployed actors: one a version of a bundle. */
export class Sandboxes {
  readonly #init: SandboxesInit
  readonly #running = new Map<string, Promise<Running>>()
  /** Processes that were started under an earlier policy and are finishing their last turns. */
  readonly #retiring = new Set<Sandbox>()
  /** Settles when what an earlier life of this node left is gone. */
  readonly #emptied: Promise<void>
  #assets: Promise<{ entry: string; read: string }> | undefined
  #cancel: () => void = () => {}

  constructor(init: SandboxesInit) {
    this.#init = init
    this.#emptied = emptyScratch(join(init.folder, 'scratch'), init.logger)
    this.#look()
  }

  /** The process of a version, started when there is none. @throws what fetching it throws, OverloadedError */
  async of(version: string): Promise<Running> {
    const known = this.#running.get(version)
    if (known !== undefined) {
      const running = await known
      if (running.sandbox.phase !== 'failed' && running.sandbox.phase !== 'stopped') return running
      throw new CrashedError(`the process of ${nameOf(running.signed)} crashed too often and is given up for now`)
    }
    if (this.#running.size >= MAX_PROCESSES) await this.#end(0)
    if (this.#running.size >= MAX_PROCESSES) throw new OverloadedError(`${MAX_PROCESSES} bundles run on this node already`)
    const meanwhile = this.#running.get(version)
    if (meanwhile !== undefined) return await meanwhile
    const starting = this.#start(version)
    this.#running.set(version, starting)
    starting.catch(() => this.#running.delete(version))
    return await starting
  }

  /** Applies the current policy to the running processes. Grants and memory are fixed when a process starts, so changing them replaces it. */
  applyPolicy(): void {
    for (const [version, starting] of this.#running) {
      // A failed start is reported to the activation that asked for the process.
      const apply = async (running: Running) => this.#running.get(version) === starting && (await this.#applyPolicy(running))
      starting
        .then(apply, () => {})
        .catch(error => this.#init.logger.error(`the new policy was not applied to bundle ${version}: ${error.message}`))
    }
  }

  async #applyPolicy({ sandbox, signed }: Running): Promise<void> {
    const { onLine, evict } = this.#init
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
    this.#running.delete(signed.version)
    this.#retiring.add(sandbox)
    try {
      // Activations that were already ending, for example after an undeploy, get the same time.
      await Promise.all([evict(signed.version, POLICY_GRACE_MS), sandbox.vacated(POLICY_GRACE_MS)])
    } finally {
      this.#retiring.delete(sandbox)
      await sandbox.stop()
    }
  }

  /** Makes what every process runs, if that has not been done: the first actor waits for less then. */
  prepare(): Promise<{ entry: string; read: string }> {
    if (this.#assets === undefined) {
      this.#assets = writeAssets(this.#init.folder)
      this.#assets.catch(() => {
        this.#assets = undefined
      })
    }
    return this.#assets
  }

  /** What runs, for whoever asks. */
  async list(): Promise<Running[]> {
    const settled = await Promise.allSettled(this.#running.values())
    return settled.flatMap(s => (s.status === 'fulfilled' ? [s.value] : []))
  }

  /** What a bundle defines, told by itself in a process that ends with this. @throws InvalidParametersError when it cannot be loaded */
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
    const { signed, bundle } = await this.#init.open(version)
    const names = signed.manifest.actors.map(a => a.name)
    const sandbox = await this.#sandbox(nameOf(signed), names, bundle)
    return { sandbox, signed }
  }

  async #sandbox(name: string, names: string[], bundle: { url: string; read: string }): Promise<Sandbox> {
    const { self, folder, clock, logger, checkCall, onLine } = this.#init
    const assets = await this.prepare()
    return new Sandbox({
      name,
      names,
      bundle,
      assets,
      scratch: join(folder, 'scratch'),
      limits: () => this.#limits(names, why => onLine(undefined, names, 'warn', why)),
      self,
      clock,
      logger,
      checkCall,
      onLine: (address, level, text) => onLine(address, names, level, text)
    })
  }

  #limits(names: string[], withheld: (why: string) => void): Limits {
    const { records, folder } = this.#init
    const limits = policyOf(records, names)
    const here = (paths: string[]) => pathsHere(paths, dirname(folder), withheld)
    return { ...limits, read: here(limits.read), write: here(limits.write) }
  }

  #look(): void {
    const { clock, logger } = this.#init
    this.#cancel = clock.setTimer(LOOK, () => {
      void this.#end()
        .catch(error => logger.warn(`processes that nobody needs stay: ${error.message}`))
        .finally(() => this.#look())
    })
  }

  /** Ends processes that nobody has lived in for a while, those that crashed too often among them: the next call may try again. */
  async #end(after = IDLE): Promise<void> {
    for (const [version, starting] of this.#running) {
      const { sandbox } = await starting.catch(() => ({ sandbox: undefined }))
      if (sandbox?.emptySince === undefined || this.#init.clock.now() - sandbox.emptySince < after) continue
      if (this.#running.get(version) === starting) this.#running.delete(version)
      await sandbox.stop()
    }
  }
}

function nameOf({ manifest, version }: SignedManifest): string {
  return `${manifest.actors.map(a => a.name).join('+')}@${version.slice(-8)}`
}
