import { join } from 'node:path'
import { decode, encode } from '@ipld/dag-cbor'
import { z } from 'zod'
import {
  AbortedError,
  AdmissionError,
  type Clock,
  InvalidParametersError,
  type Logger,
  MalformedError,
  NotFoundError,
  TooLargeError,
  VersionError
} from '../../../common/index.ts'
import type { Mesh } from '../../../mesh/index.ts'
import type { Kind } from '../activation/index.ts'
import { type Address, address, formatAddress, parseAddress } from '../address.ts'
import { contentId } from '../content.ts'
import type { Runtime } from '../runtime.ts'
import type { ActiveActor, RuntimeMesh } from '../runtime-types.ts'
import type { Described } from '../sandbox/index.ts'
import { SandboxBehaviour } from '../sandbox/index.ts'
import { ActorLogs } from './actor-logs.ts'
import { CodeStore } from './code-store.ts'
import { Delivery } from './delivery.ts'
import { MAX_BUNDLE, type ManifestActor, RUNTIME_API, type SignedManifest, sealManifest } from './manifest.ts'
import { type DeployedVersion, type Deployment, Names } from './names.ts'
import { onPolicy, policyOf, policySequence } from './policy.ts'
import { Sandboxes } from './sandboxes.ts'
import type { Deployed, DeployOptions, RollBackOptions, Told } from './service-types.ts'

/** Asks a member whether it knows a deployment that the asker has just written; one that does not compares its records first. */
const KNOWN_PROTOCOL = '/gradmesh/deployment-known/1.0.0'
/** The same for the policy. The request is the sequence number of its record. */
const POLICY_KNOWN_PROTOCOL = '/gradmesh/actor-policy-known/1.0.0'
const KNOWN_DEADLINE = 3000
/** Members that a deployment is made sure of at; the others hear of it as of every record. */
const TOLD = 64
/** Between two looks at what is to be kept, renewed and dropped, ms. */
const LOOK = 60_000
/** After members have changed, ms. */
const SETTLE = 2000
/** A bundle that no name remembers any more is kept for so long, ms. */
const FORGOTTEN = 86_400_000

export type DeploymentsMesh = RuntimeMesh & Pick<Mesh, 'sign' | 'verify'>

export interface DeploymentsInit {
  mesh: DeploymentsMesh
  logger: Logger
  clock: Clock
  /** Folder of this node for bundles and scratch. */
  folder: string
}

/** What deployments need of the runtime whose actors they bring. */
export type DeployTarget = Pick<Runtime, 'registered' | 'active' | 'activate' | 'deactivate' | 'wake'>

/** Code that is brought to the mesh, and runs on whichever node its actors live on. */
export class Deployments {
  readonly names: Names
  readonly sandboxes: Sandboxes
  readonly logs = new ActorLogs()
  readonly #init: DeploymentsInit
  readonly #store: CodeStore
  readonly #delivery: Delivery
  readonly #kinds = new WeakMap<DeployedVersion, Kind>()
  readonly #offs: (() => void)[]
  #target: DeployTarget | undefined
  #own = new Set<string>()
  #cancel: () => void = () => {}
  /** When the next look is, by the clock. */
  #due = Number.POSITIVE_INFINITY

  constructor(init: DeploymentsInit) {
    const { mesh, folder, logger, clock } = init
    this.#init = init
    this.names = new Names(mesh)
    this.#store = new CodeStore(join(folder, 'bundles'))
    this.#delivery = new Delivery(mesh, this.#store, logger)
    this.sandboxes = new Sandboxes({
      self: mesh.peer,
      folder,
      clock,
      logger,
      records: mesh.records,
      open: async version => {
        const signed = await this.#delivery.obtain(version)
        return { signed, bundle: await this.#store.open(signed) }
      },
      checkCall: to => this.checkTarget(to),
      evict: (version, graceMs) => this.#evict(version, graceMs),
      onLine: (target, names, level, text) => {
        for (const name of target === undefined ? names : [formatAddress(target)]) this.logs.add(name, level, text)
      }
    })
    this.#offs = [
      mesh.handle(KNOWN_PROTOCOL, async (request, { from }) => await this.#known(request, from)),
      mesh.handle(POLICY_KNOWN_PROTOCOL, async (request, { from }) => await this.#policyKnown(request, from)),
      onPolicy(mesh.records, () => this.sandboxes.applyPolicy()),
      this.names.on(deployment => this.#changed(deployment)),
      mesh.onMembers(() => this.#schedule(SETTLE))
    ]
  }

  /** The runtime is there and its actors may be ended. What is registered by now is the node's own: deployed code does not call it. */
  attach(target: DeployTarget): void {
    this.#target = target
    this.#own = new Set(target.registered)
    if (this.names.list().length > 0) this.#prepare()
    this.#schedule(LOOK)
  }

  /** What is activated under a name. */
  kind(name: string): Kind | undefined {
    const current = this.names.get(name)?.current
    if (current === undefined) return undefined
    const kind = this.#kinds.get(current) ?? this.#kind(name, current)
    this.#kinds.set(current, kind)
    return kind
  }

  heard(name: string, logger: Logger): Logger {
    return this.logs.heard(name, logger)
  }

  unreadable(name: string): Error | undefined {
    return this.names.unreadable(name)
  }

  checkTarget({ actor }: Address): void {
    if (this.#own.has(actor)) throw new AdmissionError(`${actor} is one of the nodes' own actors, which only the nodes may use`)
  }

  /**
   * Brings a bundle to the mesh: runs it here to see what it defines, signs it, has members keep it, says under which names it is found.
   *
   * @throws InvalidParametersError when the module cannot be loaded, defines no actor, or a name is taken by this node's program
   * @throws AdmissionError when the other members take this node for none of theirs
   */
  async deploy(code: Uint8Array, options: DeployOptions = {}): Promise<Deployed> {
    const { api = RUNTIME_API, now = false, signal } = options
    if (api > RUNTIME_API) {
      throw new VersionError(`the bundle needs version ${api} of the runtime and this node offers ${RUNTIME_API}: update gradmesh here`)
    }
    if (code.byteLength > MAX_BUNDLE) throw new TooLargeError(`a bundle has at most ${MAX_BUNDLE} bytes, not ${code.byteLength}`)
    const described = await this.#store.draft(code, (read, url) => this.sandboxes.describe({ url, read }))
    const actors = this.#named(described, options.name)
    const signed = sealManifest({ api, code: contentId(code), bytes: code.byteLength, actors }, this.#init.mesh.sign)
    const { version } = signed
    await this.#store.put(signed, code)
    const warnings = actors.flatMap(a => older(a.name, this.names.get(a.name)?.current?.traits.state, a.traits.state))
    const names = actors.map(a => a.name)
    const { memory } = policyOf(this.#init.mesh.records, names)
    const most = Math.max(...actors.map(a => a.traits.needs?.memory ?? 0))
    if (most > memory)
      warnings.push(`${names.join(', ')}: ${most} bytes are needed, and the mesh lets a process have ${memory}: see mesh policy --memory`)
    let stranger: Error | undefined
    const refused = (error: Error) => {
      if (error instanceof AdmissionError) stranger = error
    }
    const holders = await this.#delivery.spread(version, { refused, ...(signal === undefined ? {} : { signal }) })
    if (signal?.aborted) throw new AbortedError('the deployment was given up')
    if (stranger !== undefined && !holders.some(p => p !== this.#init.mesh.peer)) throw stranger
    const deployments = actors.map(({ name, defined, traits }) => this.names.deploy(name, { version, defined, traits }, now))
    return { version, names, holders, warnings, ...(await this.#tell(deployments, signal)) }
  }

  /** Makes an earlier version the current one. @throws NotFoundError, InvalidParametersError */
  async rollBack(name: string, { to, now = false, signal }: RollBackOptions = {}): Promise<Deployed> {
    const before = this.names.get(name)?.current
    const deployment = this.names.rollBack(name, to, now)
    const { version, traits } = deployment.current!
    const warnings = older(name, before?.traits.state, traits.state)
    const options = signal === undefined ? {} : { signal }
    const holders = await this.#delivery
      .obtain(version, options)
      .then(() => this.#delivery.spread(version, options))
      .catch(error => {
        warnings.push((error as Error).message)
        return []
      })
    return { version, names: [name], holders, warnings, ...(await this.#tell([deployment], signal)) }
  }

  /** The name stands for nothing; its activations end. Their kept states stay, for a later deployment. @throws NotFoundError */
  async undeploy(name: string, { signal }: { signal?: AbortSignal } = {}): Promise<Told> {
    return await this.#tell([this.names.undeploy(name)], signal)
  }

  /** Waits until the other members have the policy that this node has just written, so that the next call runs under it. */
  async spreadPolicy(): Promise<void> {
    const { known, members } = await this.#confirm(POLICY_KNOWN_PROTOCOL, encode(policySequence(this.#init.mesh.records)), undefined)
    if (known < members) this.#init.logger.info(`${known} of ${members} members have confirmed the new policy; the others receive it later`)
  }

  /** Other members keep what this node kept, before it leaves. */
  async drain(options: { signal?: AbortSignal } = {}): Promise<void> {
    const members = this.#init.mesh.alive().filter(p => p !== this.#init.mesh.peer)
    if (members.length === 0) return
    for (const version of this.#remembered()) if (this.#store.has(version)) await this.#delivery.spread(version, { members, ...options })
  }

  async close(): Promise<void> {
    this.#cancel()
    for (const off of this.#offs) off()
    this.#delivery.close()
    await this.sandboxes.close()
  }

  #kind(name: string, { version, defined, traits }: DeployedVersion): Kind {
    const { needs, placement, replicas, restart, fenced, runs, hasDown, events = [], mailbox, reentrant, idle } = traits
    const has = <K extends string, V>(key: K, value: V | undefined) => (value === undefined ? {} : ({ [key]: value } as { [k in K]: V }))
    return {
      version,
      fenced,
      stateVersion: traits.state,
      definition: { ...has('needs', needs), ...has('placement', placement), ...has('replicas', replicas), ...has('restart', restart) },
      traits: {
        runs,
        hasDown,
        events,
        ...has('needs', needs),
        ...has('mailbox', mailbox),
        ...has('reentrant', reentrant),
        ...has('idle', idle)
      },
      behaviour: services =>
        new SandboxBehaviour({
          defined,
          fenced,
          runs,
          services,
          sandbox: async () => {
            const { sandbox, signed } = await this.sandboxes.of(version)
            checkSame(signed, name, defined, traits)
            return sandbox
          }
        })
    }
  }

  #named(described: Described[], name: string | undefined): ManifestActor[] {
    const names = described.map(d => d.defined)
    if (name !== undefined && described.length > 1) {
      throw new InvalidParametersError(`the module defines ${names.join(', ')}: each is deployed under its own name, without --name`)
    }
    const actors = described.map(({ defined, traits }) => ({ name: name ?? defined, defined, traits }))
    for (const actor of actors) {
      address(actor.name, 'x')
      this.names.checkReadable(actor.name)
      if (this.#target?.registered.includes(actor.name)) {
        throw new InvalidParametersError(`${actor.name} is a name of this node's own program: deploy it under another, with --name`)
      }
    }
    return actors
  }

  /** Makes sure that the members know what this node has just written. */
  async #tell(deployments: Deployment[], signal: AbortSignal | undefined): Promise<Told> {
    return await this.#confirm(KNOWN_PROTOCOL, encode(deployments.map(({ name, sequence }) => ({ name, sequence }))), signal)
  }

  /** Sends a request to the other members and counts those that confirm it. */
  async #confirm(protocol: string, request: Uint8Array, signal: AbortSignal | undefined): Promise<Told> {
    const { mesh } = this.#init
    const alive = mesh.alive()
    const asked = alive.filter(p => p !== mesh.peer).slice(0, TOLD)
    const options = { deadline: KNOWN_DEADLINE, ...(signal === undefined ? {} : { signal }) }
    const answers = await Promise.allSettled(asked.map(peer => mesh.request(peer, protocol, request, options)))
    if (signal?.aborted) throw new AbortedError('members were not waited for: they hear of it as of every record')
    return { known: 1 + answers.filter(a => a.status === 'fulfilled').length, members: alive.length }
  }

  async #known(request: Uint8Array, from: string): Promise<Uint8Array> {
    const wanted = knownSchema.safeParse(decode(request))
    if (!wanted.success) throw new MalformedError('what is asked for are names of deployments and their sequences')
    const lacking = () => wanted.data.find(({ name, sequence }) => (this.names.get(name)?.sequence ?? 0) < sequence)
    if (lacking() !== undefined) await this.#init.mesh.records.compare(from)
    const missing = lacking()
    if (missing !== undefined) throw new NotFoundError(`deployment ${missing.name} is not known here`)
    return new Uint8Array(0)
  }

  async #policyKnown(request: Uint8Array, from: string): Promise<Uint8Array> {
    const { records } = this.#init.mesh
    const wanted = decode(request)
    if (typeof wanted !== 'number') throw new MalformedError('a request to confirm the policy must be a sequence number')
    if (policySequence(records) < wanted) await records.compare(from)
    if (policySequence(records) < wanted) throw new NotFoundError('the new policy has not reached this node yet')
    return new Uint8Array(0)
  }

  /** Ends the activations of a bundle whose process is being replaced. They continue in the new process with their state. */
  async #evict(version: string, graceMs: number): Promise<void> {
    const target = this.#target
    if (target === undefined) return
    const limit = { graceMs, reason: 'it was killed because its process had to restart under a new policy' }
    const evicted = target.active().filter(active => active.version === version)
    await Promise.all(evicted.map(active => this.#replace(target, active, this.names.get(parseAddress(active.name).actor)?.current, limit)))
  }

  /** Ends what the deployment replaces at once. */
  #changed({ name, current, now }: Deployment): void {
    this.#schedule(SETTLE)
    this.#prepare()
    const target = this.#target
    if (target === undefined || (!now && current !== undefined) || target.registered.includes(name)) return
    for (const active of target.active()) {
      if (!active.name.startsWith(`${name}/`) || active.version === current?.version) continue
      this.#replace(target, active, current).catch(error =>
        this.#init.logger.warn(`${active.name} was not replaced in order: ${(error as Error).message}`)
      )
    }
  }

  async #replace(
    target: DeployTarget,
    { name, pinned }: ActiveActor,
    current: DeployedVersion | undefined,
    limit?: Parameters<DeployTarget['deactivate']>[2]
  ): Promise<void> {
    const { actor, key } = parseAddress(name)
    const type = { name: actor }
    const ended = target.deactivate(type, key, limit)
    let stays = pinned
    try {
      // At once: nobody else gets its place, nor what it has leased.
      if (pinned && current !== undefined) target.activate(type, key)
    } catch (error) {
      // The new version needs what this node has not, or is fenced and belongs to another.
      this.#init.logger.info(`${name} does not stay here: ${(error as Error).message}`)
      stays = false
    }
    await ended
    // Nobody need ever call one that has a loop. Without its code it wakes nowhere, and this node gives it up for a later deployment.
    if (!stays && (current === undefined || current.traits.runs)) target.wake(name)
  }

  #prepare(): void {
    this.sandboxes.prepare().catch(error => this.#init.logger.error(`deployed actors cannot run here: ${(error as Error).message}`))
  }

  /** Versions that some name remembers. */
  #remembered(): Set<string> {
    return new Set(this.names.list().flatMap(d => d.versions.map(v => v.version)))
  }

  #schedule(delay: number): void {
    const at = this.#init.clock.now() + delay
    // A mesh whose members come and go all the time is looked after all the same.
    if (at >= this.#due) return
    this.#cancel()
    this.#due = at
    this.#cancel = this.#init.clock.setTimer(delay, () => {
      this.#due = Number.POSITIVE_INFINITY
      this.#look().catch(error => this.#init.logger.warn(`looking after bundles: ${(error as Error).message}`))
      this.#schedule(LOOK)
    })
  }

  /** Has bundles kept where they belong since members changed, drops what nobody remembers, renews what is about to expire. */
  async #look(): Promise<void> {
    const { mesh } = this.#init
    const remembered = this.#remembered()
    for (const version of this.#store.versions()) {
      if (!remembered.has(version)) {
        if (Date.now() - (await this.#store.since(version)) > FORGOTTEN) await this.#store.remove(version)
        continue
      }
      const missing = this.#delivery.keepers(version).filter(p => p !== mesh.peer && !this.#spread.has(`${version}/${p}`))
      if (missing.length === 0) continue
      for (const peer of await this.#delivery.spread(version)) this.#spread.add(`${version}/${peer}`)
    }
    if (this.#spread.size > 10_000) this.#spread.clear()
    const alive = mesh.alive()
    for (const deployment of this.names.list())
      if (this.#delivery.keepers(deployment.name, alive)[0] === mesh.peer) this.names.renew(deployment)
  }

  /** Who has said that it keeps what. */
  readonly #spread = new Set<string>()
}

const knownSchema = z.array(z.strictObject({ name: z.string().max(128), sequence: z.number() })).max(64)

/** What runs is what the name's record says, in all that other nodes go by. @throws MalformedError */
function checkSame({ version, manifest }: SignedManifest, name: string, defined: string, traits: unknown): void {
  const actor = manifest.actors.find(a => a.name === name && a.defined === defined)
  if (actor === undefined || Buffer.compare(encode(actor.traits), encode(traits)) !== 0) {
    throw new MalformedError(`the record of ${name} says of bundle ${version} what its signed manifest does not: deploy it again`)
  }
}

function older(name: string, before: number | undefined, after: number | undefined): string[] {
  if (before === undefined || after === undefined || after >= before) return []
  return [
    `the state of ${name} had version ${before} and this code knows ${after}: actors whose state was written anew meanwhile are refused until newer code is back`
  ]
}
