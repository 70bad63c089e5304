import { randomBytes } from 'node:crypto'
import {
  AdmissionError,
  createRng,
  InvalidParametersError,
  type Logger,
  NotFoundError,
  systemClock,
  UnreachableError
} from '../../common/index.ts'
import { MAX_ACTORS, usable } from '../../mesh/index.ts'
import { Activations, type IncomingCall, type Kind, kindOf } from './activation/index.ts'
import { type Address, address, formatAddress, parseAddress } from './address.ts'
import { Administration, isAdministration } from './administration.ts'
import {
  createHandle,
  DOWN,
  Elsewhere,
  type Handle,
  type HandleOptions,
  KILL,
  type ReceivedCall,
  Refused,
  Router,
  serveCalls,
  TIES,
  WAKE,
  WATCH,
  Watches
} from './calls/index.ts'
import { type ActorType, type CallTable, type Down, type EventTable, identityOf } from './definition.ts'
import { Fenced, REPLICAS, type RecoverOptions, type Recovery } from './fenced/index.ts'
import { Moves } from './moves.ts'
import { Ledger, Places } from './placement/index.ts'
import { Processes, type ProcessHost, type SpawnOptions } from './process/index.ts'
import type { ActiveActor, RegisterOptions, RuntimeInit, RuntimeMesh } from './runtime-types.ts'
import { encodeValue } from './values.ts'

/** The actors of one node, and the way to all others. */
export class Runtime {
  readonly ledger: Ledger
  /** Reads, replaces and erases the state of actors, and kills activations. */
  readonly administration: Administration
  readonly #mesh: RuntimeMesh
  readonly #logger: Logger
  readonly #types = new Map<
    string,
    { type: ActorType<any>; kind: Kind | undefined; everywhere: boolean; eligible: RegisterOptions['eligible'] }
  >()
  readonly #deployed: RuntimeInit['deployed']
  readonly #processes: Processes
  readonly #activations: Activations
  readonly #router: Router
  readonly #watches: Watches
  readonly #fenced: Fenced
  readonly #places: Places
  readonly #moves: Moves
  readonly #offs: (() => void)[]
  #closed = false

  constructor(init: RuntimeInit) {
    const { mesh, logger } = init
    this.#mesh = mesh
    this.#logger = logger
    this.#deployed = init.deployed
    const life = randomBytes(6).toString('base64url')
    this.ledger = new Ledger({
      devices: () => usable(mesh.capabilities(mesh.peer)?.devices ?? []),
      ...(init.memory === undefined ? {} : { memory: init.memory }),
      hold: init.hold,
      onChange: () => this.#closed || mesh.publishCapabilities({ free: this.ledger.free(), held: this.ledger.held() })
    })
    this.#places = new Places({
      mesh,
      kind: actor => this.#kind(actor),
      everywhere: actor => this.#types.get(actor)?.everywhere === true || this.#deployed?.kind(actor) !== undefined,
      eligible: (target, peer) => this.#types.get(target.actor)?.eligible?.(target.key, peer) ?? true,
      ownerOf: name => this.#fenced.ownerOf(name)
    })
    this.#router = new Router({
      mesh,
      clock: systemClock,
      random: createRng(`${mesh.peer}/${life}`),
      life,
      place: (target, choice) => this.#places.where(target, this.#kind(target.actor), choice),
      here: (target, call, choice, pinned) => this.#here(target, call, choice, pinned),
      isHere: name => this.#activations.get(name)?.active === true,
      stale: scope => scope && this.#fenced.stale(scope.actor, scope.epoch),
      subscribeHere: async (target, event, signal, choice, pinned) =>
        await this.#activation(target, choice, pinned).subscribe(event, signal)
    })
    this.#processes = new Processes({
      self: mesh.peer,
      clock: systemClock,
      logger,
      callable: this.#router,
      heard: (target, logger) => this.#heard(target, logger),
      ended: (name, reason) => this.#watches.crashed(name, reason)
    })
    this.#watches = new Watches({
      self: mesh.peer,
      callable: this.#router,
      logger,
      check: (watcher, target) => {
        if (this.#kind(parseAddress(watcher).actor)?.version !== undefined) this.#deployed?.checkTarget(target)
      },
      down: (watcher, down) => this.#down(watcher, down)
    })
    this.#fenced = new Fenced({
      ...init,
      life,
      clock: systemClock,
      wake: name => this.wake(name),
      passivate: name => this.#activations.end(name),
      moved: name => void this.#watches.moved(name),
      staying: () => this.#places.candidates().map(c => c.peer),
      runnable: actor => this.#places.candidates(actor).length > 0
    })
    this.#activations = new Activations({
      self: mesh.peer,
      life,
      clock: systemClock,
      logger,
      ledger: this.ledger,
      callable: this.#router,
      most: init.active,
      kind: actor => this.#kind(actor),
      heard: (target, logger) => this.#heard(target, logger),
      durable: (target, kind) => this.#fenced.durable(target, kind),
      recall: (target, refused) => this.#moves.recall(target, refused),
      wake: name => this.wake(name),
      monitor: (watcher, target, linked, on) => void this.#watches.change(watcher, target, linked, on),
      crashed: (name, reason) => this.#watches.crashed(name, reason)
    })
    this.#moves = new Moves({
      mesh,
      clock: systemClock,
      logger,
      places: this.#places,
      activations: this.#activations,
      watches: this.#watches,
      kind: actor => this.#kind(actor)
    })
    this.administration = new Administration({
      mesh,
      router: this.#router,
      places: this.#places,
      activations: this.#activations,
      processes: this.#processes,
      fenced: this.#fenced,
      kind: actor => this.#kind(actor),
      missing: actor => this.#missing(actor),
      wake: name => this.wake(name)
    })
    this.#offs = [
      ...serveCalls({
        mesh,
        router: this.#router,
        check: received => this.#check(received),
        here: (target, call, choice, pinned) => this.#here(target, call, choice, pinned),
        subscribe: async (target, event, signal, choice, pinned) => await this.#activation(target, choice, pinned).subscribe(event, signal),
        lifeOf: name => this.#activations.get(name)?.id
      }),
      mesh.onMembers(({ change, member }) => {
        if (change === 'dead' || change === 'left') {
          this.#watches.nodeGone(member.peer, `its node ${mesh.hostName(member.peer)} ${change === 'dead' ? 'is dead' : 'has left'}`)
        }
      })
    ]
  }

  /**
   * Makes a kind of actor known to this node, and this node known as one that can run it.
   *
   * @throws InvalidParametersError when the name is taken, or the node has registered as many as it may
   */
  register(type: ActorType<any>, { everywhere = false, eligible }: RegisterOptions = {}): void {
    if (this.#types.has(type.name)) throw new InvalidParametersError(`an actor named ${type.name} is already registered`)
    const { definition } = type
    const own = [...this.#types].flatMap(([name, known]) => (known.everywhere ? [] : [name]))
    if (own.length >= MAX_ACTORS)
      throw new InvalidParametersError(`${type.name} is not registered: a node names ${MAX_ACTORS} actors at most`)
    const kind = definition && { ...kindOf(definition, identityOf(definition) === 'fenced'), everywhere }
    this.#types.set(type.name, { type, kind, everywhere, eligible })
    if (!everywhere) this.#mesh.publishCapabilities({ actors: [...own, type.name] })
  }

  /** The address of an actor; nobody is spawned, the first call activates. `node` pins it. */
  at<Calls extends CallTable, Events extends EventTable = any>(
    type: ActorType<Calls, Events>,
    key: string,
    options: HandleOptions = {}
  ): Handle<Calls, Events> {
    return createHandle(this.#router, type, key, options)
  }

  /** Who runs an actor that is pinned nowhere, as this node sees it. */
  owner(actor: string, key: string): string {
    return this.#places.where(address(actor, key), this.#kind(actor), 0)
  }

  /**
   * Starts an actor that lives in a process of its own on this node.
   *
   * @throws InvalidParametersError when it already runs, or the type has no process or is not registered
   */
  spawn(type: ActorType<any>, key: string, argument: unknown, options: SpawnOptions = {}): ProcessHost {
    if (!this.#types.has(type.name)) throw new InvalidParametersError(`${type.name} is not registered here: nobody could call it`)
    return this.#processes.spawn(type, key, argument, options)
  }

  /** Stops the process of an actor, for good. */
  async stop(type: ActorType<any>, key: string): Promise<void> {
    await this.#processes.stop(`${type.name}/${key}`)
  }

  /** Makes sure that the actor is active in this process and stays here, whoever owns its placement. */
  activate(type: Pick<ActorType<any>, 'name'>, key: string): void {
    this.#activation(address(type.name, key), 0, true)
  }

  /**
   * Ends an activation in this process; its next call wakes it.
   *
   * @param limit - kills the activation, with the given reason, if it has not ended after `graceMs`
   */
  async deactivate(type: Pick<ActorType<any>, 'name'>, key: string, limit?: { graceMs: number; reason: string }): Promise<void> {
    if (limit !== undefined) this.#activations.endWithin(`${type.name}/${key}`, limit.graceMs, limit.reason)
    await this.#activations.end(`${type.name}/${key}`)
  }

  /** Every actor that is active on this node. */
  active(): ActiveActor[] {
    return this.#activations.active()
  }

  /** Deletes an actor's state and timers, wherever it lives, without activating it. */
  async erase(target: Address): Promise<void> {
    await this.administration.erase(target)
  }

  /** Names of the actors that this node's own program has registered. */
  get registered(): string[] {
    return [...this.#types.keys()]
  }

  isActive(type: ActorType<any>, key: string): boolean {
    return this.#activations.get(`${type.name}/${key}`) !== undefined
  }

  /** Nodes that keep the state of a fenced actor; none when it was never active. */
  voters({ actor, key }: Address): string[] {
    const record = this.#fenced.record(`${actor}/${key}`)
    return record === undefined || record.erased === true ? [] : [...record.voters]
  }

  /**
   * Lets a fenced actor go on without a majority of its voters. What only the missing ones held is lost; if they still run somewhere,
   * there will be two actors of one name.
   *
   * @throws InvalidParametersError when it is not needed or not forced, NotFoundError when no copy is left
   */
  recover({ actor, key }: Address, options: RecoverOptions): Promise<Recovery> {
    return this.#fenced.recover(address(actor, key), this.#kind(actor)?.definition.replicas ?? REPLICAS, options)
  }

  /** Moves the actors away, before the node leaves. */
  async drain(options: { signal?: AbortSignal } = {}): Promise<void> {
    this.#places.drain()
    await this.#deployed?.drain(options)
    await this.#fenced.drain(options)
    // Nobody is left who could take the others: they end with the node.
    if (this.#mesh.alive().length < 2) return
    await this.#moves.drain()
    // What this node owned as fenced actors; those that are pinned end with it.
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
    for (const off of this.#offs) off()
    await Promise.all([this.#processes.close(), this.#activations.close()])
    this.ledger.close()
    await this.#deployed?.close()
    this.#router.close()
    this.#fenced.close()
  }

  /** What a peer may not do. */
  #check({ to, call, epoch }: ReceivedCall): void {
    if (this.#types.get(to.actor)?.type.process?.remote === false)
      throw new AdmissionError(`${to.actor} takes calls from its own node only`)
    const stale = call.caller === undefined ? undefined : this.#fenced.stale(call.caller, epoch)
    if (stale !== undefined) throw stale
  }

  /** Returns a logger whose lines also appear in `mesh logs`, unless the actor is one of the nodes' own. */
  #heard(target: Address, logger: Logger): Logger {
    if (this.#types.get(target.actor)?.everywhere === true) return logger
    return this.#deployed?.heard?.(formatAddress(target), logger) ?? logger
  }

  /** Returns the error for an actor whose code this node does not have. */
  #missing(actor: string): Error {
    return (
      this.#deployed?.unreadable?.(actor) ?? new NotFoundError(`no actor is named ${actor}: neither registered by a program nor deployed`)
    )
  }

  #kind(actor: string): Kind | undefined {
    return this.#types.get(actor)?.kind ?? this.#deployed?.kind(actor)
  }

  /** Executes a call on this node. Nothing is awaited before it is in its mailbox, so that calls stay in order. */
  #here(target: Address, call: IncomingCall, choice: number, pinned: boolean): Promise<unknown> {
    try {
      const { method } = call
      const isTie = method === DOWN || method === TIES
      if (method !== KILL && this.#types.get(target.actor)?.type.process !== undefined) {
        if (this.#closed) throw new UnreachableError('this node is stopping')
        if (!isTie && method !== WATCH) return this.#processes.call(target, call)
        const name = formatAddress(target)
        // Other nodes know its kind, too: the one that runs it is looked for among them.
        if (!this.#processes.runs(name)) throw new Refused(`${name} does not run on this node`)
        return this.#watches.answer(name, call)
      }
      if (isAdministration(method)) {
        if (this.#closed) throw new UnreachableError('this node is stopping')
        return this.administration.answer(target, call, choice)
      }
      if (isTie) {
        const name = formatAddress(target)
        const here = this.#activations.get(name) !== undefined
        const owner = here ? this.#mesh.peer : this.#places.where(target, this.#kind(target.actor), choice)
        if (owner !== this.#mesh.peer) throw new Elsewhere(owner)
        return this.#watches.answer(name, call)
      }
      // Nothing is left to be woken for; whoever calls it begins it anew.
      if (method === WAKE && this.#fenced.record(formatAddress(target))?.erased) throw new NotFoundError('it was erased')
      const activation = this.#activation(target, choice, pinned)
      if (method !== WAKE && method !== WATCH) return activation.call(call)
      if (method === WATCH) this.#watches.asked(formatAddress(target), call.argument)
      const { peer } = this.#mesh
      return activation.created.then(() => (call.reply === 'bytes' ? encodeValue(peer, 'result') : peer))
    } catch (error) {
      return Promise.reject(error)
    }
  }

  /** One that sleeps is woken for it, if it wants to know. */
  #down(watcher: string, down: Down): void {
    const target = parseAddress(watcher)
    this.#processes.down(watcher, down)
    if (this.#activations.get(watcher) === undefined && this.#kind(target.actor)?.traits.hasDown !== true) return
    try {
      void this.#activation(target, 0, false).down(down)
    } catch (error) {
      this.#logger.warn(`${watcher} was not told that ${formatAddress(down)} is gone: ${(error as Error).message}`)
    }
  }

  /** @throws Elsewhere, Refused, NotFoundError, UnreachableError */
  #activation(target: Address, choice: number, pinned: boolean) {
    const name = formatAddress(target)
    const known = this.#activations.get(name)
    if (known !== undefined) return known
    if (this.#closed) throw new UnreachableError('this node is stopping')
    const kind = this.#kind(target.actor)
    if (!pinned || kind?.fenced === true) {
      const owner = this.#places.where(target, kind, choice)
      if (owner !== this.#mesh.peer) throw new Elsewhere(owner)
    }
    if (kind === undefined) throw this.#missing(target.actor)
    return this.#activations.activate(target, kind, choice, pinned)
  }

  /** Has an actor activated wherever it belongs. */
  wake(name: string): void {
    this.#router
      .call(parseAddress(name), WAKE, null, { idempotent: true })
      .catch(error => (error instanceof NotFoundError ? this.#fenced.carry(name) : Promise.reject(error)))
      .catch(error => this.#logger.debug(`${name} was not woken: ${error.message}`))
  }
}
