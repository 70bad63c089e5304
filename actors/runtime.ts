import { randomBytes } from 'node:crypto'
import {
  AdmissionError,
  type Clock,
  createRng,
  InvalidParametersError,
  type Logger,
  NotFoundError,
  OverloadedError,
  systemClock,
  UnreachableError
} from '../common/index.ts'
import { type CallChannels, type KeyValue, MAX_ACTORS, usable } from '../mesh/index.ts'
import { Activations, type IncomingCall, type Kind, kindOf, type RuntimeContext } from './activation/index.ts'
import { type Address, address, formatAddress, parseAddress } from './address.ts'
import { Administration, isAdministration } from './administration.ts'
import { ArrayTransfers } from './calls/array-transfers.ts'
import {
  type Callable,
  createHandle,
  currentTurn,
  DOWN,
  Elsewhere,
  type Handle,
  type HandleOptions,
  KILL,
  type ListWorkers,
  type MapCalls,
  mapCalls,
  REWATCH,
  type ReceivedCall,
  Refused,
  Router,
  type RouterInit,
  serveCalls,
  WAKE,
  WATCH,
  Watches,
  type WorkerList,
  type WorkerQuery
} from './calls/index.ts'
import { type ActorType, type CallTable, type Down, type EventTable, identityOf } from './definition.ts'
import { DeviceActors, type DevicePlan } from './devices/device-actors.ts'
import type { DevicePeer } from './devices/view.ts'
import { peersOf, viewActor } from './devices/view-actor.ts'
import {
  actorOf,
  type DeferredFlushInit,
  Fenced,
  isPartition,
  partitionOf,
  REPLICAS,
  type RecoverOptions,
  type Recovery
} from './fenced/index.ts'
import { Inventory } from './inventory/index.ts'
import { parseWorkerKey } from './map/keys.ts'
import { placeMapWorkers } from './map/placement.ts'
import { MapQueue } from './map/queue.ts'
import { Moves } from './moves.ts'
import { LeaseTable, type LeaseTableInit, Places } from './placement/index.ts'
import { Processes, type ProcessHost, type SpawnOptions } from './process/index.ts'
import type { ActiveActor, RuntimeMesh } from './runtime-types.ts'
import { Attempts } from './tasks/attempts.ts'
import { type MeshTasks, tasksOf } from './tasks/client.ts'
import { listTasks } from './tasks/list.ts'
import { taskActor } from './tasks/task-actor.ts'
import { encodeValue } from './values.ts'

export interface RuntimeInit {
  mesh: RuntimeMesh
  logger: Logger
  /** Where this node stores its replicas of actor state. */
  store: KeyValue
  /** The actors whose commits do not make the event loop wait for the disk, unless they are in partitions. */
  deferredFlush?: DeferredFlushInit
  /** Bytes that actors with `needs.memory` may reserve on this node. @default the memory that is free at startup */
  memory?: number
  /** The most actors that may be active on this node at a time. @default 50000 */
  active?: number
  /** The number of ownership records in the mesh from which numerous types of fenced actors are partitioned. @default 1000 */
  partitionFrom?: number
  /** Stops other nodes on this machine from using a GPU that is leased to an actor; see `LeaseTableInit`. */
  hold?: LeaseTableInit['hold']
  /** The deployed actor types. The runtime closes them when it closes. */
  deployed?: DeployedKinds
  /** Replaces the time of day for the timers of soft actors, in tests. */
  timerClock?: Clock
  /** Keeps per-device actors off the devices that jobs are about to use. */
  plan?: DevicePlan
  /** Carries the large arrays of calls. The runtime closes them when it closes. @default the control connections */
  channels?: CallChannels
}

export interface RegisterOptions {
  /** Marks a built-in type. Every node registers it, so it can be placed on any node without being announced. @default false */
  everywhere?: boolean
  /**
   * Limits where an actor of this type is placed. It must give the same answer on every node that has the same view. It does not apply
   * to a fenced actor in a partition.
   */
  eligible?(key: string, peer: string): boolean
  /** Runs each actor where its caller is, even in a client. @default false */
  local?: boolean
  /** Gives the workers of maps a copy of each actor on their own node. All copies must give the same answers. @default false */
  isCopiedForMaps?: boolean
}

/** The actor types whose code was deployed to the mesh, rather than registered by this program. */
export interface DeployedKinds {
  /** @param version - defaults to the current one */
  kind(name: string, version?: string): Kind | undefined
  /** Returns the version for the next inputs of a map. @param begunWith - undefined for a map that is beginning */
  versionForMap?(name: string, begunWith: string | undefined): Promise<string | undefined>
  /** The names that have a deployment record. */
  types?(): string[]
  /** @throws AdmissionError if deployed code may not access that actor */
  checkTarget(to: Address): void
  /** Returns a logger whose lines also appear in `mesh logs`. It is used for registered actors as well as deployed ones. */
  actorLogger?(name: string, logger: Logger): Logger
  /** Returns the reason if the name has a deployment record that this release cannot read, or that no node can run. */
  unreadable?(name: string): Error | undefined
  drain(options: { signal?: AbortSignal }): Promise<void>
  close(): Promise<void>
}

/** Hosts the actors of one node, and routes calls to actors on other nodes. */
export class Runtime {
  readonly leases: LeaseTable
  /** Reads, replaces and erases the state of actors, and kills activations. */
  readonly administration: Administration
  /** Lists, exports and imports the actors of the whole mesh. */
  readonly inventory: Inventory
  readonly tasks: MeshTasks
  /** The type that stores tasks. The node registers it with the other built-in types that deployed code may call. */
  readonly taskActor: ActorType<any>
  readonly #mesh: RuntimeMesh
  readonly #logger: Logger
  readonly #types = new Map<string, { type: ActorType<any>; kind: Kind | undefined } & RegisterOptions>()
  readonly #deployed: RuntimeInit['deployed']
  readonly #processes: Processes
  readonly #activations: Activations
  readonly #router: Router
  readonly #transfers: ArrayTransfers
  readonly #watches: Watches
  readonly #fenced: Fenced
  readonly #places: Places
  readonly #moves: Moves
  readonly #deviceActors: DeviceActors
  readonly #mapQueue: MapQueue
  readonly #attempts: Attempts
  readonly #unregister: (() => void)[]
  #closed = false

  constructor(init: RuntimeInit) {
    const { mesh, logger } = init
    this.#mesh = mesh
    this.#logger = logger
    this.#deployed = init.deployed
    const bootId = randomBytes(6).toString('base64url')
    const context: RuntimeContext = {
      mesh,
      self: mesh.peer,
      bootId,
      clock: systemClock,
      logger,
      kind: actor => this.#kind(actor),
      wake: name => this.wake(name),
      actorLogger: (target, logger) => this.#actorLogger(target, logger)
    }
    this.#transfers = new ArrayTransfers({ mesh, bootId, channels: init.channels })
    const local: Pick<RouterInit, 'transfers' | 'callLocal' | 'subscribeLocal'> = {
      transfers: this.#transfers,
      callLocal: (target, call, choice, pinned) => this.#callLocal(target, call, choice, pinned),
      subscribeLocal: async (target, event, signal, choice, pinned) => this.#activation(target, choice, pinned).subscribe(event, signal)
    }
    this.leases = new LeaseTable({
      devices: () => usable(mesh.capabilities(mesh.peer)?.devices ?? []),
      memory: init.memory,
      hold: init.hold,
      onChange: () => this.#closed || mesh.publishCapabilities({ free: this.leases.free(), held: this.leases.held() })
    })
    this.#places = new Places({
      ...context,
      everywhere: actor => this.#types.get(actor)?.everywhere === true || this.#deployed?.kind(actor) !== undefined,
      eligible: (target, peer) => {
        const { local, eligible } = this.#types.get(target.actor) ?? {}
        return local ? peer === mesh.peer : (eligible?.(target.key, peer) ?? true)
      },
      ownerOf: name => this.#fenced.ownerOf(name),
      partitionOf: name => this.#fenced.partitionOf(name)
    })
    this.#router = new Router({
      ...context,
      ...local,
      random: createRng(`${mesh.peer}/${bootId}`),
      place: (target, choice) => this.#places.where(target, this.#kind(target.actor), choice),
      mapWorkers: (name, query) => this.#mapWorkers({ name }, query),
      usesOwnCopy: (caller, actor) =>
        this.#types.get(actor)?.kind?.isCopiedForMaps === true && parseWorkerKey(parseAddress(caller).key) !== undefined,
      isLocal: name => this.#activations.get(name)?.active === true,
      stale: scope => scope && this.#fenced.stale(scope.actor, scope.epoch)
    })
    this.#processes = new Processes({ ...context, callable: this.#router, ended: (name, reason) => this.#watches.crashed(name, reason) })
    this.#watches = new Watches({
      ...context,
      callable: this.#router,
      check: (watcher, target) => {
        if (this.#kind(parseAddress(watcher).actor)?.version !== undefined) this.#deployed?.checkTarget(target)
      },
      down: (watcher, down) => this.#down(watcher, down)
    })
    this.#fenced = new Fenced({
      ...init,
      ...context,
      passivate: name => this.#activations.end(name),
      moved: name => {
        const actors = isPartition(name) ? [...this.#watches.names()].filter(actor => partitionOf(actor) === name) : [name]
        for (const actor of actors) void this.#watches.moved(actor)
      },
      locate: name => this.#places.where(parseAddress(name), this.#kind(actorOf(name)), 0),
      preferred: partition => this.#places.partitionOrder(actorOf(partition), partition)[0],
      staying: () => this.#places.candidates().map(c => c.peer),
      runnable: actor => this.#places.candidates(actor).length > 0
    })
    this.#activations = new Activations({
      ...context,
      leases: this.leases,
      callable: this.#router,
      timerClock: init.timerClock,
      maxActive: init.active,
      finished: name => this.#deviceActors.finished(name),
      durable: (target, kind) => this.#fenced.durable(target, kind),
      recall: (target, refused) => this.#moves.recall(target, refused),
      monitor: (watcher, target, linked, on) => void this.#watches.change(watcher, target, linked, on),
      crashed: (name, reason) => this.#watches.crashed(name, reason)
    })
    this.#moves = new Moves({ ...context, places: this.#places, activations: this.#activations, watches: this.#watches })
    const parts = { ...context, router: this.#router, places: this.#places, activations: this.#activations, fenced: this.#fenced }
    this.administration = new Administration({ ...parts, processes: this.#processes, missing: actor => this.#missing(actor) })
    this.inventory = new Inventory({ ...parts, isBuiltIn: actor => this.#types.get(actor)?.everywhere === true })
    const types = () => [...this.#types.keys(), ...(this.#deployed?.types?.() ?? [])]
    this.#deviceActors = new DeviceActors({ ...parts, leases: this.leases, plan: init.plan, types })
    this.#mapQueue = new MapQueue({
      ...parts,
      activation: (target, choice, pinned) => this.#activation(target, choice, pinned),
      restart: ({ actor, key }) => this.activate({ name: actor }, key)
    })
    const attempts = new Attempts(parts)
    this.#attempts = attempts
    const { inventory } = this
    this.tasks = { ...tasksOf(this.#router), list: ({ signal } = {}) => listTasks(inventory, attempts, signal) }
    this.taskActor = taskActor(attempts, to => {
      this.#deployed?.checkTarget(to)
      if (this.#places.candidates(to.actor).length === 0) throw this.#missing(to.actor)
    })
    this.register(viewActor(context), { everywhere: true, local: true })
    this.#unregister = [
      () => this.#deviceActors.close(),
      () => this.#mapQueue.close(),
      () => attempts.close(),
      () => this.inventory.close(),
      ...serveCalls({
        mesh,
        ...local,
        streams: this.#router.streams,
        check: received => this.#check(received),
        activationIdOf: name => this.#activations.get(name)?.id
      }),
      mesh.onMembers(({ change, member }) => {
        if (change === 'dead' || change === 'left') {
          this.#watches.nodeGone(member.peer, `its node ${mesh.hostName(member.peer)} ${change === 'dead' ? 'is dead' : 'has left'}`)
        }
      })
    ]
  }

  /**
   * Registers a type of actor on this node, and announces to the mesh that this node can run it.
   *
   * @throws InvalidParametersError if the name is taken, or the node has reached its limit of registered types
   */
  register(type: ActorType<any>, { everywhere = false, isCopiedForMaps, ...placing }: RegisterOptions = {}): void {
    if (this.#mesh.isClient && !everywhere)
      throw new InvalidParametersError(`a client hosts no actors; deploy the module of ${type.name}, or join without the option client`)
    if (this.#types.has(type.name)) throw new InvalidParametersError(`an actor named ${type.name} is already registered`)
    const { definition } = type
    const own = [...this.#types].flatMap(([name, known]) => (known.everywhere ? [] : [name]))
    if (own.length >= MAX_ACTORS)
      throw new InvalidParametersError(`cannot register ${type.name}: a node can register ${MAX_ACTORS} actors at most`)
    const kind = definition && { ...kindOf(definition, identityOf(definition) === 'fenced'), everywhere, isCopiedForMaps }
    this.#types.set(type.name, { type, kind, everywhere, ...placing })
    if (!everywhere) this.#mesh.publishCapabilities({ actors: [...own, type.name] })
    if (definition?.placement === 'each-device') this.startDeviceActors()
  }

  /** Starts the missing per-device actors now, instead of at the next periodic scan. */
  startDeviceActors(): void {
    if (!this.#closed) this.#deviceActors.scan()
  }

  /** Lists the running actors of a type with `placement: 'each-device'`. */
  peers(type: Pick<ActorType<any>, 'name'>): DevicePeer[] {
    return peersOf({ mesh: this.#mesh, kind: actor => this.#kind(actor) }, type.name)
  }

  /** Returns a handle to an actor. It starts nothing: the first call activates the actor. `options.node` pins the calls to one node. */
  at<Calls extends CallTable, Events extends EventTable = any>(
    type: ActorType<Calls, Events>,
    key: string,
    options: HandleOptions = {}
  ): Handle<Calls, Events> {
    return createHandle(this.#router, type, key, options)
  }

  readonly map: MapCalls = (type, method, inputs, options = {}) => {
    const listWorkers: ListWorkers = query => this.#mapWorkers(type, query)
    return mapCalls({ callable: this.#router, actor: type.name, method, options, listWorkers }, inputs)
  }

  /** @param type - has the definition of an actor that only other nodes have registered, if the caller knows it */
  async #mapWorkers({ name, definition, process }: ActorType<any>, query: WorkerQuery): Promise<WorkerList> {
    if (process !== undefined) throw new InvalidParametersError(`${name} must be spawned, so map cannot start it; define it with actor()`)
    const version = this.#types.has(name) ? undefined : await this.#deployed?.versionForMap?.(name, query.version)
    const candidates = this.#places.candidates(name)
    if (candidates.length === 0 && this.#mesh.alive().length > 0) throw this.#missing(name)
    const kind = this.#kind(name, version) ?? (definition && kindOf(definition, identityOf(definition) === 'fenced'))
    const workers =
      kind?.definition.placement === 'each-device'
        ? peersOf({ mesh: this.#mesh, kind: () => kind }, name)
        : placeMapWorkers(name, kind, candidates, query.concurrency, currentTurn()?.chain)
    return { workers, version: version ?? '' }
  }

  /** Returns the type that must compute the input of a map. Its errors make the map try again. */
  #kindForMap(actor: string, version: string): Kind {
    if (this.#closed) throw new UnreachableError('this node is stopping')
    if (this.#mesh.isClient) throw new Refused(`a client cannot host ${actor}`)
    const kind = this.#kind(actor, version || undefined)
    if (kind !== undefined) return kind
    throw this.#kind(actor) === undefined
      ? this.#missing(actor)
      : new OverloadedError(`version ${version} of ${actor} has not reached this node yet`)
  }

  /** Returns the node on which an unpinned actor runs or would run, according to this node's view of the mesh. */
  owner(actor: string, key: string): string {
    return this.#places.where(address(actor, key), this.#kind(actor), 0)
  }

  /**
   * Starts an actor in its own process on this node.
   *
   * @throws InvalidParametersError if the actor is already running, or its type is not a registered process actor
   */
  spawn(type: ActorType<any>, key: string, argument: unknown, options: SpawnOptions = {}): ProcessHost {
    if (!this.#types.has(type.name)) throw new InvalidParametersError(`${type.name} is not registered on this node: register it first`)
    return this.#processes.spawn(type, key, argument, options, this.#types.get(type.name)!.everywhere)
  }

  /** Stops the process of an actor and does not restart it. */
  async stop(type: ActorType<any>, key: string): Promise<void> {
    await this.#processes.stop(`${type.name}/${key}`)
  }

  /** Activates the actor in this process if necessary. A new activation is pinned here regardless of placement. */
  activate(type: Pick<ActorType<any>, 'name'>, key: string): void {
    const kind = this.#kind(type.name)
    if (kind?.definition.placement !== 'each-device') this.#activation(address(type.name, key), 0, true)
    else if (!this.isActive(type, key)) this.#deviceActors.start(address(type.name, key), kind)
  }

  /**
   * Ends an activation in this process. The next call activates the actor again.
   *
   * @param limit - kills the activation, with the given reason, if it has not ended after `graceMs`
   */
  async deactivate(type: Pick<ActorType<any>, 'name'>, key: string, limit?: { graceMs: number; reason: string }): Promise<void> {
    if (limit !== undefined) this.#activations.endWithin(`${type.name}/${key}`, limit.graceMs, limit.reason)
    await this.#activations.end(`${type.name}/${key}`)
  }

  /** Delivers calls by address, also those of the runtime's own methods. */
  get callable(): Callable {
    return this.#router
  }

  /** Lets a test mesh decide when actors are passivated and woken. */
  get activations(): Activations {
    return this.#activations
  }

  /** Every actor that is active on this node. */
  active(): ActiveActor[] {
    return this.#activations.active()
  }

  /** Names of the actors that this node's own program has registered. */
  get registered(): string[] {
    return [...this.#types.keys()]
  }

  isActive(type: ActorType<any>, key: string): boolean {
    return this.#activations.get(`${type.name}/${key}`) !== undefined
  }

  /** Returns the voters of a fenced actor or its partition. An actor outside a partition has none if it was erased or never active. */
  voters({ actor, key }: Address): string[] {
    const record = this.#fenced.record(`${actor}/${key}`)
    return record === undefined || record.erased === true ? [] : [...record.voters]
  }

  /**
   * Recovers a fenced actor that has lost a majority of its voters. Changes that only the missing voters stored are lost. If those voters
   * are still running somewhere, two actors will have the same address. An actor in a partition is recovered with that whole partition.
   *
   * @throws InvalidParametersError if recovery is unnecessary or not forced, NotFoundError if no replica is left
   */
  recover({ actor, key }: Address, options: RecoverOptions): Promise<Recovery> {
    return this.#fenced.recover(address(actor, key), this.#kind(actor)?.definition.replicas ?? REPLICAS, options)
  }

  /** Moves the actors to other nodes before this node leaves. */
  async drain(options: { signal?: AbortSignal } = {}): Promise<void> {
    this.#places.drain()
    this.#activations.beginStop()
    await this.#deployed?.drain(options)
    await this.#fenced.drain(options)
    // No other node can take the remaining actors, so they end with this node.
    if (this.#mesh.alive().length < 2) return
    await this.#moves.drain()
    // Hand over the monitors of the fenced actors that this node owned. Pinned actors end with the node.
    for (const name of this.#watches.names()) {
      const stays = this.#activations.get(name) !== undefined || this.#processes.runs(name)
      if (!stays && !options.signal?.aborted) await this.#watches.moved(name)
    }
    await this.#fenced.release(options)
  }

  /** Ends every activation and process of this node. */
  async close(): Promise<void> {
    this.#closed = true
    this.#moves.close()
    for (const off of this.#unregister) off()
    await Promise.all([this.#processes.close(), this.#activations.close()])
    this.leases.close()
    await this.#deployed?.close()
    this.#router.close()
    this.#fenced.close()
    await this.#transfers.close()
  }

  /** Rejects a remote call to a local-only actor, and a call from an activation that has been fenced off. */
  #check({ to, call, epoch }: ReceivedCall): void {
    if (this.#types.get(to.actor)?.type.process?.remote === false)
      throw new AdmissionError(`${to.actor} takes calls from its own node only`)
    const stale = call.caller === undefined ? undefined : this.#fenced.stale(call.caller, epoch)
    if (stale !== undefined) throw stale
  }

  /** Returns a logger whose lines also appear in `mesh logs`, unless the actor is built in. */
  #actorLogger(target: Address, logger: Logger): Logger {
    if (this.#types.get(target.actor)?.everywhere === true) return logger
    return this.#deployed?.actorLogger?.(formatAddress(target), logger) ?? logger
  }

  /** Returns the error for an actor whose code this node does not have. */
  #missing(actor: string): Error {
    return (
      this.#deployed?.unreadable?.(actor) ?? new NotFoundError(`no actor is named ${actor}: neither registered by a program nor deployed`)
    )
  }

  #kind(actor: string, version?: string): Kind | undefined {
    return this.#types.get(actor)?.kind ?? this.#deployed?.kind(actor, version)
  }

  /** Executes a call on this node. To keep calls in order, nothing is awaited before the call is in its mailbox. */
  #callLocal(target: Address, call: IncomingCall, choice: number, pinned: boolean): Promise<unknown> {
    try {
      const { method } = call
      const isMonitorCall = method === DOWN || method === REWATCH
      if (method !== KILL && this.#types.get(target.actor)?.type.process !== undefined) {
        if (this.#closed) throw new UnreachableError('this node is stopping')
        if (!isMonitorCall && method !== WATCH) return this.#processes.call(target, call)
        const name = formatAddress(target)
        // Other nodes have registered this type too, so a refusal makes the caller try them.
        if (!this.#processes.runs(name)) throw new Refused(`${name} does not run on this node`)
        return this.#watches.answer(name, call)
      }
      if (isAdministration(method)) {
        if (this.#closed) throw new UnreachableError('this node is stopping')
        return this.administration.answer(target, call, choice)
      }
      if (isMonitorCall) {
        const name = formatAddress(target)
        const here = this.#activations.get(name) !== undefined
        const owner = here ? this.#mesh.peer : this.#places.where(target, this.#kind(target.actor), choice)
        if (owner !== this.#mesh.peer) throw new Elsewhere(owner)
        return this.#watches.answer(name, call)
      }
      // An erased actor has no timers or loop to wake for. Only a real call creates it again.
      if (method === WAKE && this.#fenced.record(formatAddress(target))?.erased) throw new NotFoundError('it was erased')
      const attempt = call.execution?.attempt
      if (attempt) call.onBegin = () => this.#attempts.begun({ node: call.from, id: attempt })
      if (call.map !== undefined) return this.#mapQueue.call(target, call, this.#kindForMap(target.actor, call.map.version), choice, pinned)
      const activation = this.#activation(target, choice, pinned)
      if (method !== WAKE && method !== WATCH) return activation.call(call)
      if (method === WATCH) this.#watches.onWatch(formatAddress(target), call.argument)
      const { peer } = this.#mesh
      return activation.created.then(() => (call.reply === 'bytes' ? encodeValue(peer, 'result') : peer))
    } catch (error) {
      return Promise.reject(error)
    }
  }

  /** Notifies a watcher. A passivated watcher is activated for this if it has a `down` handler. */
  #down(watcher: string, down: Down): void {
    const target = parseAddress(watcher)
    this.#processes.down(watcher, down)
    if (this.#activations.get(watcher) === undefined && this.#kind(target.actor)?.traits.hasDown !== true) return
    try {
      void this.#activation(target, 0, false).down(down)
    } catch (error) {
      this.#logger.warn(`could not notify ${watcher} that ${formatAddress(down)} has ended: ${(error as Error).message}`)
    }
  }

  /** @throws Elsewhere, Refused, NotFoundError, UnreachableError */
  #activation(target: Address, choice: number, pinned: boolean) {
    const name = formatAddress(target)
    const known = this.#activations.get(name)
    // A copy that workers use must not move away from them.
    if (known !== undefined && pinned && this.#activations.kindOf(name)?.isCopiedForMaps) known.pinned = true
    if (known !== undefined) return known
    if (this.#closed) throw new UnreachableError('this node is stopping')
    const kind = this.#kind(target.actor)
    if (!pinned || kind?.fenced === true) {
      const owner = this.#places.where(target, kind, choice)
      if (owner !== this.#mesh.peer) throw new Elsewhere(owner)
    }
    if (kind === undefined) throw this.#missing(target.actor)
    if (kind.definition.placement === 'each-device') throw this.#deviceActors.absence(target)
    const isForThisNode = pinned || this.#types.get(target.actor)?.local === true
    if (this.#mesh.isClient && (!isForThisNode || kind.version !== undefined)) throw new Refused(`a client cannot host ${name}`)
    return this.#activations.activate(target, kind, choice, pinned)
  }

  /** Activates an actor on the node where placement puts it. */
  wake(name: string): void {
    this.#router
      .call(parseAddress(name), WAKE, null, { idempotent: true })
      .catch(error => (error instanceof NotFoundError ? this.#fenced.carry(name) : Promise.reject(error)))
      .catch(error => this.#logger.debug(`could not wake ${name}: ${error.message}`))
  }
}
