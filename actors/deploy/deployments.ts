import { join } from 'node:path'
import { decode, encode } from '@ipld/dag-cbor'
import { z } from 'zod'
import {
  AbortedError,
  AdmissionError,
  type Clock,
  InvalidParametersError,
  invariant,
  type Logger,
  MalformedError,
  NotFoundError,
  UnreachableError,
  VersionError
} from '../../common/index.ts'
import type { Mesh } from '../../mesh/index.ts'
import { availableMemory } from '../../native/index.ts'
import type { Kind } from '../activation/index.ts'
import { type Address, address, formatAddress, parseAddress } from '../address.ts'
import { contentId } from '../content.ts'
import { VIEW_ACTOR } from '../devices/view.ts'
import { ISOLATED_WORKERS, processOf } from '../map/keys.ts'
import { coresOf } from '../map/placement.ts'
import { describeBundle, isPythonBundle, type Launch, PythonHost } from '../python/index.ts'
import type { Runtime } from '../runtime.ts'
import type { ActiveActor, RuntimeMesh } from '../runtime-types.ts'
import type { Described } from '../sandbox/index.ts'
import { SandboxBehaviour } from '../sandbox/index.ts'
import { ActorLogs } from './actor-logs.ts'
import { DeploymentBackup } from './backup.ts'
import { CodeStore } from './code-store.ts'
import { Delivery } from './delivery.ts'
import { checkCode, type ManifestActor, RUNTIME_API, type SignedManifest, sealManifest } from './manifest.ts'
import { checkBundleSize, type ModelFiles, modelsOf } from './model-files.ts'
import { type DeployedVersion, type Deployment, Names } from './names.ts'
import { onPolicy, policyOf, policySequence, rememberOwnPolicy } from './policy.ts'
import { deployedCode } from './python-code.ts'
import { Sandboxes } from './sandboxes.ts'
import type { Deployed, DeployOptions, RollBackOptions, Told } from './service-types.ts'
import { type Leftovers, type TakeOverOptions, takeOver } from './take-over.ts'

/** Asks a member to confirm that it has a new deployment record. A member that lacks it first syncs its records with the requester. */
const KNOWN_PROTOCOL = '/gradmesh/deployment-known/1.0.0'
/** The same for the policy. The request is the sequence number of its record. */
const POLICY_KNOWN_PROTOCOL = '/gradmesh/actor-policy-known/1.0.0'
const CONFIRM_TIMEOUT_MS = 3000
/** At most this many members are asked to confirm a change. The others receive it through ordinary record replication. */
const MAX_CONFIRMATIONS = 64
const MAINTENANCE_INTERVAL_MS = 60_000
/** Maintenance also runs this long after the membership or a deployment changes. */
const SETTLE_DELAY_MS = 2000
/** A bundle that no deployment record refers to is deleted once it has been stored for this long. */
const UNREFERENCED_TTL_MS = 86_400_000

export type DeploymentsMesh = RuntimeMesh & Pick<Mesh, 'sign' | 'verify'>

export interface DeploymentsInit {
  mesh: DeploymentsMesh
  logger: Logger
  clock: Clock
  /** This node's folder for bundles and scratch folders. */
  folder: string
  /** Whether this node lets deployed code out of its sandbox as far as the policy grants that. @default false */
  allowsGrants?: boolean
  /** Starts a worker for actors in Python. Only a node with `--python` has it. */
  launchPython?: Launch | undefined
  /** Why this node cannot keep the state of a Python class, if its folder is temporary. */
  stateObstacle?: string | undefined
}

/** The part of the runtime that {@link Deployments} uses. */
export type DeployTarget = Pick<Runtime, 'registered' | 'active' | 'activate' | 'deactivate' | 'wake' | 'startDeviceActors' | 'callable'>

/** Deploys actor code to the mesh, and supplies that code to the runtime when a deployed actor is activated on this node. */
export class Deployments {
  readonly names: Names
  readonly backup: DeploymentBackup
  readonly sandboxes: Sandboxes
  readonly python: PythonHost
  readonly logs = new ActorLogs()
  readonly #init: DeploymentsInit
  readonly #store: CodeStore
  readonly #delivery: Delivery
  readonly #kinds = new WeakMap<DeployedVersion, Kind>()
  /** The result of {@link #processes} for each name, under the current policy. */
  readonly #processCounts = new Map<string, { shared: number; isolated: number }>()
  readonly #memory = availableMemory()
  readonly #offs: (() => void)[]
  /** A `version/peer` entry for each replica that a member has confirmed. */
  readonly #confirmedReplicas = new Set<string>()
  #target: DeployTarget | undefined
  #systemActors = new Set<string>()
  #cancel: () => void = () => {}
  /** The clock time of the next maintenance run. */
  #due = Number.POSITIVE_INFINITY

  constructor(init: DeploymentsInit) {
    const { mesh, folder, logger, clock } = init
    this.#init = init
    this.names = new Names(mesh)
    this.#store = new CodeStore(join(folder, 'bundles'))
    this.#delivery = new Delivery(mesh, this.#store, logger)
    this.backup = new DeploymentBackup({
      mesh,
      names: this.names,
      store: this.#store,
      delivery: this.#delivery,
      spreadDeployment: deployment => this.#confirmDeployments([deployment], undefined),
      spreadPolicy: () => this.spreadPolicy()
    })
    this.sandboxes = new Sandboxes({
      self: mesh.peer,
      folder,
      allowsGrants: init.allowsGrants === true,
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
    const { launchPython: launch, stateObstacle } = init
    this.python = new PythonHost({ mesh, logger, log: (...line) => this.logs.add(...line), launch, stateObstacle })
    this.#offs = [
      mesh.handle(KNOWN_PROTOCOL, async (request, { from }) => await this.#known(request, from)),
      mesh.handle(POLICY_KNOWN_PROTOCOL, async (request, { from }) => await this.#policyKnown(request, from)),
      onPolicy(mesh.records, () => {
        this.#processCounts.clear()
        this.sandboxes.applyPolicy()
      }),
      this.names.on(deployment => {
        this.#changed(deployment)
        this.#target?.startDeviceActors()
      }),
      mesh.onMembers(() => this.#schedule(SETTLE_DELAY_MS))
    ]
  }

  /** Connects the runtime. The actors registered so far count as system actors, which deployed code may not call. */
  attach(target: DeployTarget): void {
    this.#target = target
    this.python.attach(target, name => this.names.get(name)?.current?.traits)
    this.#systemActors = new Set(target.registered.filter(name => name !== VIEW_ACTOR))
    rememberOwnPolicy(this.#init.mesh.records, this.#init.mesh.peer)
    if (this.names.list().length > 0) this.#prepare()
    this.#schedule(MAINTENANCE_INTERVAL_MS)
  }

  /** Returns the kind of actor that is deployed under a name, or else that a Python program has defined. @param version - defaults to the current one */
  kind(name: string, version?: string): Kind | undefined {
    const { current, versions } = this.names.get(name) ?? {}
    if (current === undefined) return this.python.kind(name)
    const deployed = version === undefined ? current : versions?.find(known => known.version === version)
    if (deployed === undefined) return undefined
    const kind = this.#kinds.get(deployed) ?? this.#kind(name, deployed)
    this.#kinds.set(deployed, kind)
    return kind
  }

  /** A map keeps the version with which it has begun, unless a later one was deployed with `now` or has another form of state. */
  async versionForMap(name: string, begunWith: string | undefined): Promise<string | undefined> {
    if (begunWith === undefined && this.#init.mesh.isClient) await this.#catchUp()
    const { current, versions, now } = this.names.get(name) ?? {}
    const kept = versions?.find(({ version, traits }) => version === begunWith && !now && traits.state === current?.traits.state)
    return (kept ?? current)?.version
  }

  /** A deployment waits only until the nodes know it, so a client asks them. It asks two, because one may have just died. */
  async #catchUp(): Promise<void> {
    const { mesh, logger } = this.#init
    const signal = AbortSignal.timeout(CONFIRM_TIMEOUT_MS)
    const asked = mesh.alive().slice(0, 2)
    await Promise.any(asked.map(peer => mesh.records.compare(peer, { signal }))).catch(() =>
      logger.warn('no node has said which code is deployed, so the map uses the last version that this client knows')
    )
  }

  types(): string[] {
    return this.names.list().map(({ name }) => name)
  }

  actorLogger(name: string, logger: Logger): Logger {
    return this.logs.wrap(name, logger)
  }

  unreadable(name: string): Error | undefined {
    const traits = this.names.get(name)?.current?.traits
    const python = traits?.python
    return python === undefined ? this.names.unreadable(name) : this.python.obstacleTo(name, { ...traits!, python })
  }

  checkTarget({ actor }: Address): void {
    if (this.#systemActors.has(actor)) throw new AdmissionError(`${actor} is one of the nodes' own actors, which only the nodes may use`)
  }

  /**
   * Deploys a bundle: loads it in a sandbox to learn which actors it defines, signs it, replicates it, and publishes the actors' names.
   *
   * @throws InvalidParametersError if the module cannot be loaded, defines no actor, or uses a name that this node's program has registered
   * @throws AdmissionError if the other members do not accept this node as a member
   */
  async deploy(code: Uint8Array, options: DeployOptions = {}): Promise<Deployed> {
    const { api = RUNTIME_API, now = false, signal } = options
    if (api > RUNTIME_API) {
      throw new VersionError(`the bundle needs runtime API version ${api}, but this node has ${RUNTIME_API}; update gradmesh on this node`)
    }
    checkBundleSize('the bundle', code)
    const models = Object.keys(modelsOf(code))
    const described = isPythonBundle(code)
      ? describeBundle(code)
      : await this.#store.draft(code, (read, url) => this.sandboxes.describe({ url, read }))
    if (models.length > 0) for (const { traits } of described) traits.models = models
    const actors = this.#assignNames(described, options.name)
    const signed = sealManifest({ api, code: contentId(code), bytes: code.byteLength, actors }, this.#init.mesh.sign)
    const { version } = signed
    await this.#store.put(signed, code)
    const warnings = actors.flatMap(a => downgradeWarnings(a.name, this.names.get(a.name)?.current?.traits.state, a.traits.state))
    const names = actors.map(a => a.name)
    const { memory } = policyOf(this.#init.mesh.records, names)
    const needed = Math.max(...actors.map(a => a.traits.needs?.memory ?? 0))
    if (needed > memory)
      warnings.push(`${names.join(', ')}: ${needed} bytes are needed, but the policy allows a process ${memory}; see mesh policy --memory`)
    for (const { name, traits } of actors) {
      const obstacle = traits.python && this.python.obstacleTo(name, { ...traits, python: traits.python })
      if (obstacle !== undefined) warnings.push(obstacle.message)
    }
    let admissionError: Error | undefined
    const refused = (error: Error) => {
      if (error instanceof AdmissionError) admissionError = error
    }
    const holders = await this.#delivery.spread(version, { refused, signal })
    if (signal?.aborted) throw new AbortedError('the deployment was aborted')
    if (admissionError !== undefined && !holders.some(p => p !== this.#init.mesh.peer)) throw admissionError
    if (holders.length === 0) throw new UnreachableError('no node has stored the bundle; check mesh status, and deploy it again')
    const deployments = actors.map(({ name, defined, traits }) => this.names.deploy(name, { version, defined, traits }, now))
    return { version, names, holders, warnings, ...(await this.#confirmDeployments(deployments, signal)) }
  }

  /** Returns an ONNX model from a bundle that has it, preferably one that this node holds. @throws NotFoundError */
  async modelFiles(id: string): Promise<ModelFiles> {
    const versions = this.names.list().flatMap(({ versions }) => versions.filter(({ traits }) => traits.models?.includes(id)))
    const version = (versions.find(({ version }) => this.#store.has(version)) ?? versions.at(-1))?.version
    if (version === undefined) throw new NotFoundError(`no deployed module has the ONNX file ${id}; deploy its module again`)
    const signed = await this.#delivery.obtain(version)
    const bundle = await this.#store.code(version)
    checkCode(signed, bundle)
    const files = modelsOf(bundle)[id]
    if (files === undefined) throw new MalformedError(`bundle ${version} lacks the ONNX file ${id}; deploy its module again`)
    return files
  }

  /** Makes an earlier version the current one. @throws NotFoundError, InvalidParametersError */
  async rollBack(name: string, { to, now = false, signal }: RollBackOptions = {}): Promise<Deployed> {
    const before = this.names.get(name)?.current
    const deployment = this.names.rollBack(name, to, now)
    invariant(deployment.current !== undefined, 'a deployment has a current version after a rollback')
    const { version, traits } = deployment.current
    const warnings = downgradeWarnings(name, before?.traits.state, traits.state)
    const holders = await this.#delivery
      .obtain(version, { signal })
      .then(() => this.#delivery.spread(version, { signal }))
      .catch(error => {
        warnings.push((error as Error).message)
        return []
      })
    return { version, names: [name], holders, warnings, ...(await this.#confirmDeployments([deployment], signal)) }
  }

  /** Undeploys a name and ends its activations. Their persistent state remains for a later deployment. @throws NotFoundError */
  async undeploy(name: string, { signal }: { signal?: AbortSignal } = {}): Promise<Told> {
    return await this.#confirmDeployments([this.names.undeploy(name)], signal)
  }

  /** Waits until the other members have the policy that this node has just written, so that the next call runs under it. */
  async spreadPolicy(): Promise<void> {
    const { known, members } = await this.#confirm(POLICY_KNOWN_PROTOCOL, encode(policySequence(this.#init.mesh.records)), undefined)
    if (known < members) this.#init.logger.info(`${known} of ${members} members have confirmed the new policy; the others receive it later`)
  }

  /** See {@link takeOver}. */
  takeOver(options: TakeOverOptions): Promise<Leftovers> {
    return takeOver({ mesh: this.#init.mesh, names: this.names, store: this.#store, delivery: this.#delivery, deployments: this }, options)
  }

  /** Replicates this node's bundles to other members before it leaves. */
  async drain(options: { signal?: AbortSignal } = {}): Promise<void> {
    const members = this.#init.mesh.alive().filter(p => p !== this.#init.mesh.peer)
    if (members.length === 0) return
    for (const version of this.#referenced()) if (this.#store.has(version)) await this.#delivery.spread(version, { members, ...options })
  }

  async close(): Promise<void> {
    this.#cancel()
    for (const off of this.#offs) off()
    this.#delivery.close()
    await Promise.all([this.sandboxes.close(), this.python.close()])
  }

  #kind(name: string, { version, defined, traits }: DeployedVersion): Kind {
    const { fenced, runs, events = [], python } = traits
    if (python !== undefined) {
      const bundle = async () => {
        const signed = await this.#delivery.obtain(version)
        checkMatchesManifest(signed, name, defined, traits)
        const code = await this.#store.code(version)
        checkCode(signed, code)
        return code
      }
      return this.python.kindOf({ ...traits, python }, version, deployedCode(this.#init.mesh.records, { name, defined, version }, bundle))
    }
    const processName = (key: string) => {
      const process = processOf(traits, key, this.#processes(name).shared)
      return process && `${name}/${process}`
    }
    return {
      version,
      fenced,
      stateVersion: traits.state,
      definition: traits,
      traits: { ...traits, events },
      processes: () => this.#processes(name),
      processOf: key => this.sandboxes.started(version, processName(key))?.current,
      behaviour: services =>
        new SandboxBehaviour({
          defined,
          fenced,
          runs,
          services,
          sandbox: async () => {
            const { sandbox, signed } = await this.sandboxes.of(version, processName(services.address.key))
            checkMatchesManifest(signed, name, defined, traits)
            return sandbox
          }
        })
    }
  }

  /** A type gets a process for each core, as far as the node's memory could hold them at their limit. */
  #processes(name: string): { shared: number; isolated: number } {
    const known = this.#processCounts.get(name)
    if (known !== undefined) return known
    const { mesh } = this.#init
    const cores = coresOf(mesh.capabilities(mesh.peer))
    const fitting = Math.floor(this.#memory / policyOf(mesh.records, [name]).memory)
    const shared = Math.max(1, Math.min(cores, fitting))
    const counts = { shared, isolated: Math.max(1, Math.min(ISOLATED_WORKERS, fitting - shared)) }
    this.#processCounts.set(name, counts)
    return counts
  }

  #assignNames(described: Described[], name: string | undefined): ManifestActor[] {
    const names = described.map(d => d.defined)
    if (name !== undefined && described.length > 1) {
      throw new InvalidParametersError(`--name requires a module with one actor, but this module defines ${names.join(', ')}; omit --name`)
    }
    const actors = described.map(({ defined, traits }) => ({ name: name ?? defined, defined, traits }))
    for (const actor of actors) {
      address(actor.name, 'x')
      this.names.checkReadable(actor.name)
      if (this.#target?.registered.includes(actor.name)) {
        throw new InvalidParametersError(`${actor.name} is already registered by this node's own program; choose another name with --name`)
      }
    }
    return actors
  }

  /** Waits for the other members to confirm the deployment records that this node has just written. */
  async #confirmDeployments(deployments: Deployment[], signal: AbortSignal | undefined): Promise<Told> {
    return await this.#confirm(KNOWN_PROTOCOL, encode(deployments.map(({ name, sequence }) => ({ name, sequence }))), signal)
  }

  /** Sends a request to the other members and counts those that confirm it. */
  async #confirm(protocol: string, request: Uint8Array, signal: AbortSignal | undefined): Promise<Told> {
    const { mesh } = this.#init
    const alive = mesh.alive()
    const asked = alive.filter(p => p !== mesh.peer).slice(0, MAX_CONFIRMATIONS)
    const options = { deadline: CONFIRM_TIMEOUT_MS, signal }
    const answers = await Promise.allSettled(asked.map(peer => mesh.request(peer, protocol, request, options)))
    if (signal?.aborted) throw new AbortedError('waiting for confirmations was aborted; the other members will still receive the change')
    return { known: (mesh.isClient ? 0 : 1) + answers.filter(a => a.status === 'fulfilled').length, members: alive.length }
  }

  async #known(request: Uint8Array, from: string): Promise<Uint8Array> {
    const wanted = knownSchema.safeParse(decode(request))
    if (!wanted.success) throw new MalformedError('a request to confirm deployments must list their names and sequence numbers')
    const findMissing = () => wanted.data.find(({ name, sequence }) => (this.names.get(name)?.sequence ?? 0) < sequence)
    if (findMissing() !== undefined) await this.#init.mesh.records.compare(from)
    const missing = findMissing()
    if (missing !== undefined) throw new NotFoundError(`deployment ${missing.name} has not reached this node yet`)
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

  /** Handles a new deployment record. After an undeploy or a deployment with `now`, it ends the activations of other versions. */
  #changed({ name, current, now }: Deployment): void {
    this.#schedule(SETTLE_DELAY_MS)
    this.#prepare()
    const target = this.#target
    if (target === undefined || (!now && current !== undefined) || target.registered.includes(name)) return
    for (const active of target.active()) {
      if (!active.name.startsWith(`${name}/`) || active.version === current?.version) continue
      this.#replace(target, active, current).catch(error =>
        this.#init.logger.warn(`cannot replace the activation of ${active.name}: ${(error as Error).message}`)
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
      // Reactivate immediately, so that no other actor takes its place or its leases.
      if (pinned && current !== undefined) target.activate(type, key)
    } catch (error) {
      // The new version needs resources that this node lacks, or it is fenced and another node owns it.
      this.#init.logger.info(`${name} cannot stay on this node: ${(error as Error).message}`)
      stays = false
    }
    await ended
    // An actor with a run loop may never be called, so it must be woken. An undeployed actor cannot wake on any node, and the attempt
    // makes this node release it for a later deployment.
    if (!stays && (current === undefined || current.traits.runs)) target.wake(name)
  }

  #prepare(): void {
    if (this.#init.mesh.isClient) return
    this.sandboxes.prepare().catch(error => this.#init.logger.error(`deployed actors cannot run here: ${(error as Error).message}`))
  }

  /** Returns the versions that some deployment record refers to. */
  #referenced(): Set<string> {
    return new Set(this.names.list().flatMap(d => d.versions.map(v => v.version)))
  }

  #schedule(delay: number): void {
    const at = this.#init.clock.now() + delay
    // Never postpone a run, or constant membership changes would prevent maintenance altogether.
    if (at >= this.#due) return
    this.#cancel()
    this.#due = at
    this.#cancel = this.#init.clock.setTimer(delay, () => {
      this.#due = Number.POSITIVE_INFINITY
      this.#maintain().catch(error => this.#init.logger.warn(`bundle maintenance failed: ${(error as Error).message}`))
      this.#schedule(MAINTENANCE_INTERVAL_MS)
    })
  }

  /** Restores missing replicas, deletes unreferenced bundles, and renews deployment records before they expire. */
  async #maintain(): Promise<void> {
    const { mesh } = this.#init
    const referenced = this.#referenced()
    for (const version of this.#store.versions()) {
      if (!referenced.has(version)) {
        if (Date.now() - (await this.#store.modifiedAt(version)) > UNREFERENCED_TTL_MS) await this.#store.remove(version)
        continue
      }
      const missing = this.#delivery.keepers(version).filter(p => p !== mesh.peer && !this.#confirmedReplicas.has(`${version}/${p}`))
      if (missing.length === 0) continue
      for (const peer of await this.#delivery.spread(version)) this.#confirmedReplicas.add(`${version}/${peer}`)
    }
    if (this.#confirmedReplicas.size > 10_000) this.#confirmedReplicas.clear()
    const alive = mesh.alive()
    for (const deployment of this.names.list())
      if (this.#delivery.keepers(deployment.name, alive)[0] === mesh.peer) this.names.renew(deployment)
  }
}

const knownSchema = z.array(z.strictObject({ name: z.string().max(128), sequence: z.number() })).max(64)

/** Checks that a deployment record, which other nodes rely on for placement, agrees with the signed manifest. @throws MalformedError */
function checkMatchesManifest({ version, manifest }: SignedManifest, name: string, defined: string, traits: unknown): void {
  const actor = manifest.actors.find(a => a.name === name && a.defined === defined)
  if (actor === undefined || Buffer.compare(encode(actor.traits), encode(traits)) !== 0) {
    throw new MalformedError(`the deployment record of ${name} does not match the signed manifest of bundle ${version}; deploy it again`)
  }
}

function downgradeWarnings(name: string, before: number | undefined, after: number | undefined): string[] {
  if (before === undefined || after === undefined || after >= before) return []
  return [
    `the state of ${name} had version ${before} and this code knows ${after}; ` +
      'actors whose state was saved in the newer version cannot be activated until the newer code is deployed again'
  ]
}
