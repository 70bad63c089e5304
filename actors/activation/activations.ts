import { type Clock, CrashedError, createRng, type Logger, NotFoundError, OverloadedError } from '../../common/index.ts'
import { type Address, formatAddress, parseAddress } from '../address.ts'
import { type Callable, Moved, outsideTurns, Refused, withVersionForMaps } from '../calls/index.ts'
import type { AnyDefinition } from '../definition.ts'
import { parseDeviceKey } from '../devices/key.ts'
import type { ProcessLoad } from '../map/growth-core.ts'
import { parseWorkerKey } from '../map/keys.ts'
import type { Lease, LeaseTable } from '../placement/lease-table.ts'
import type { ActiveActor, RuntimeMesh } from '../runtime-types.ts'
import { PassivationStore, type PersistentState, versioned } from '../state/index.ts'
import { Activation } from './activation.ts'
import type { Behaviour, Durable, Traits } from './activation-types.ts'
import { gated } from './gate.ts'
import { limitHeapGrowth } from './heap-growth.ts'
import { Instance, type InstanceServices } from './instance.ts'
import { OutgoingCalls } from './outgoing-calls.ts'
import { StopLog } from './stop-log.ts'
import { createSupervision, defaultRestart, type SupervisionState, supervisionStep } from './supervision-core.ts'
import { WorkerLeases } from './worker-leases.ts'

/** The time without a call after which an actor is passivated, unless its definition sets `idle`. */
export const DEFAULT_IDLE_MS = 300_000
/** The interval between scans for idle actors, and for passivated actors whose timers are due. */
const SCAN_INTERVAL_MS = 1000

/** Erasing an actor or replacing its state waits this long for the turns in progress, and then kills the activation. */
const GRACE_MS = 2000

/** A node that stops waits this long for the turns in progress. That of a task could otherwise keep it for a day. */
const STOP_GRACE_MS = 30_000

/** The default limit of active actors on one node. */
const MAX_ACTIVE = 50_000
/** Beyond this many idle fenced actors with persistent state, those that were called least recently are passivated early. */
const MAX_IDLE_DURABLE = 2000
/** That limit is checked after this many activations of such actors. */
const EVICTION_INTERVAL = 500
/** The most refused actors that a node remembers. */
const MAX_REFUSED = 50_000

/** A process that the workers of maps share. */
export interface MeasuredProcess {
  /** Resolves with undefined if the process has ended, and never rejects. */
  measure(): Promise<ProcessLoad | undefined>
}

/** An actor type that this node can activate, with code that runs either in this process or in a sandbox. */
export interface Kind {
  traits: Omit<Traits, 'idle'> & { idle?: number }
  definition: Pick<AnyDefinition, 'needs' | 'placement' | 'restart' | 'replicas'>
  fenced: boolean
  /** Marks a built-in type. It is exempt from the limit of active actors, so that jobs continue on a full node. */
  everywhere?: boolean
  /** Whether the workers of maps call a copy on their own node. */
  isCopiedForMaps?: boolean | undefined
  /** CID of the deployed bundle, or undefined if this node's own program registered the type. */
  version?: string
  /** What a node must publish to host the type. */
  features?: readonly string[]
  /** Whether its actors keep data in memory that cannot move. They stay on their node, and are passivated only if the type sets `idle`. */
  isResident?: boolean
  /** Version of the state's schema; undefined if the actor has no persistent state. */
  stateVersion?: number | undefined
  /** For a deployed type, how many processes the workers of maps share on this node, and how many more may try an input alone. */
  processes?(): { shared: number; isolated: number }
  /** For a deployed type, returns the running process of a worker, if there is one. */
  processOf?(key: string): MeasuredProcess | undefined
  behaviour(services: InstanceServices): Behaviour
}

export function kindOf(definition: AnyDefinition, fenced: boolean): Kind {
  const { mailbox, reentrant, idle, run, down, events = {} } = definition
  return {
    traits: { mailbox, reentrant, idle, runs: run !== undefined, hasDown: down !== undefined, events: Object.keys(events) },
    definition,
    fenced,
    stateVersion: definition.state === undefined ? undefined : versioned(definition.state).version,
    behaviour: services => new Instance(definition, services)
  }
}

/** Whether passivating an actor of this type loses nothing and frees all of its memory. */
function isDurable(kind: Kind): boolean {
  return kind.fenced && kind.stateVersion !== undefined
}

/** What the runtime gives to each of its parts. */
export interface RuntimeContext {
  mesh: RuntimeMesh
  /** Peer id of this node. */
  self: string
  /** A random id that distinguishes this run of the node from its earlier runs. */
  bootId: string
  clock: Clock
  logger: Logger
  /** Returns the current type for an actor name, if this node knows it. */
  kind(actor: string): Kind | undefined
  /** Activates an actor on the node where placement puts it. */
  wake(name: string): void
  /** Returns a logger whose lines also appear in `mesh logs`, if that applies to the actor. */
  actorLogger(target: Address, logger: Logger): Logger
}

export interface ActivationsInit extends RuntimeContext {
  leases: LeaseTable
  callable: Callable
  /** The most actors that may be active at a time. @default 50000 */
  maxActive: number | undefined
  timerClock?: Clock | undefined
  durable(target: Address, kind: Kind): Durable
  /**
   * Fetches the state of a soft actor from a node that has not handed it over yet. Returns undefined if no such node can exist.
   *
   * @param refused - whether this or another node has refused the actor before
   */
  recall(target: Address, refused: boolean): Promise<PersistentState | undefined> | undefined
  monitor(watcher: string, target: Address, linked: boolean, on: boolean): void
  /** Notifies the watchers of an actor that has crashed. */
  crashed(name: string, reason: string): void
  /** Called when an actor ends by its own choice. */
  finished?(name: string): void
}

interface Entry {
  activation: Activation
  kind: Kind
  lease: Lease | undefined
  /** How many nodes earlier in the placement order refused the actor. */
  choice: number
  /** Whether it takes the inputs of maps. */
  isWorker: boolean
}

/** An activation that is ending, or an operation on the stored state. The next activation of the actor waits for it. */
interface Ending {
  /** Settles with the state that a soft actor leaves. */
  over: Promise<PersistentState | undefined>
  /** Whether a later activation or operation has taken over the state and the lease. */
  followed: boolean
  lease: Lease | undefined
  /** Activations of the actor that have not finished ending. */
  activations: Set<Activation>
}

/** Creates, passivates and restarts the activations on this node. */
export class Activations {
  /** The states of the soft actors that are passivated on this node. */
  readonly passivated: PassivationStore
  readonly workerLeases: WorkerLeases
  readonly #init: ActivationsInit
  /** The ends of the activations whose leases were released early. */
  readonly #evictions = new Set<Promise<void>>()
  readonly #stopLog: StopLog
  readonly #entries = new Map<string, Entry>()
  readonly #restarts = new Map<string, { state: SupervisionState; cancel: () => void }>()
  /** The actors whose activation is ending. */
  readonly #ending = new Map<string, Ending>()
  /** States that are in transit from another node, or that an unfinished handover may return. */
  readonly #incoming = new Map<string, Promise<PersistentState | undefined>>()
  /** Soft actors that this node has refused. Each may be running on the next node in its placement order. */
  readonly #refused = new Set<string>()
  /** Pinned actors with a `run` loop whose restart was refused. The periodic scan retries them. */
  readonly #pendingRestarts = new Map<string, Entry>()
  readonly #scanTimer: NodeJS.Timeout
  #sequence = 0
  #durableStarts = 0
  /** When the turns in progress are killed, once the node has begun to stop. */
  #stopsAt: number | undefined

  constructor(init: ActivationsInit) {
    this.#init = init
    this.#stopLog = new StopLog(init.clock, init.logger)
    this.passivated = new PassivationStore(init.logger)
    this.workerLeases = new WorkerLeases(init.leases, name => this.evict(name))
    this.#scanTimer = setInterval(() => this.#scan(), SCAN_INTERVAL_MS)
    this.#scanTimer.unref()
  }

  get(name: string): Activation | undefined {
    return this.#entries.get(name)?.activation
  }

  /** Returns the type with which an active actor was started. */
  kindOf(name: string): Kind | undefined {
    return this.#entries.get(name)?.kind
  }

  /** Every actor that is active here. */
  list(): { name: string; activation: Activation; kind: Kind; choice: number }[] {
    return [...this.#entries].map(([name, { activation, kind, choice }]) => ({ name, activation, kind, choice }))
  }

  /** Resolves when the actor's state is no longer in transit to this node. */
  async arrived(name: string): Promise<void> {
    await this.#incoming.get(name)
  }

  /** Returns a summary of each active actor. */
  active(): ActiveActor[] {
    return this.list().map(({ name, activation, kind }) => ({
      name,
      version: kind.version,
      epoch: activation.epoch,
      pinned: activation.pinned,
      busy: activation.busy,
      idle: performance.now() - activation.lastUsed
    }))
  }

  /** Returns the names of the actors whose activation is ending. */
  ending(): string[] {
    return [...this.#ending.keys()]
  }

  /** Whether an actor is active, ending or passivated on this node. */
  has(name: string): boolean {
    return this.#entries.has(name) || this.#ending.has(name) || this.passivated.has(name)
  }

  /** Whether this node refused the actor at its last call. */
  refuses(name: string): boolean {
    return this.#refused.has(name)
  }

  /** Whether this node has reached its limit of active actors. */
  get full(): boolean {
    return this.#entries.size >= (this.#init.maxActive ?? MAX_ACTIVE)
  }

  /**
   * Stores the state of an actor that moves here, or that no other node has accepted. An activation that starts before the state arrives
   * waits for it. If the actor is already active here, it keeps its own state.
   *
   * @param returned - the state comes back from a failed handover, and the other node may have accepted it anyway
   */
  async adopt(name: string, coming: Promise<PersistentState | undefined>, returned = false): Promise<void> {
    // A soft actor whose state was lost in transit starts with a new one.
    const arrives = coming.catch(() => undefined)
    if (!this.#entries.has(name)) this.#incoming.set(name, arrives)
    const waits = () => this.#incoming.get(name) === arrives
    try {
      const state = await coming
      if (waits() && state !== undefined) this.passivated.adopt(name, state, returned)
    } finally {
      if (waits()) this.#incoming.delete(name)
    }
  }

  /**
   * Starts an activation.
   *
   * @throws Refused if the node is full or cannot lease the resources that the actor needs
   * @throws Moved if the actor is waiting to be restarted after a crash, or CrashedError in that case if the call is pinned
   * @throws CrashedError if the actor has crashed too often
   */
  activate(target: Address, kind: Kind, choice: number, pinned: boolean): Activation {
    const name = formatAddress(target)
    if (this.full && kind.everywhere !== true)
      throw this.#refuse(kind, name, `cannot activate ${name}: this node has reached its limit of active actors`)
    const supervised = this.#restarts.get(name)?.state
    if (supervised?.phase === 'waiting') {
      const why = `${name} has just crashed and will be restarted shortly`
      throw pinned ? new CrashedError(why) : new Moved(why)
    }
    if (supervised?.phase === 'failed')
      throw new CrashedError(`${name} crashed too often and is not restarted for now`, { retryable: false })
    const { self, clock, callable, actorLogger } = this.#init
    const logger = actorLogger(target, this.#init.logger.child(name))
    const before = this.#ending.get(name)
    // The new activation inherits the lease of the one that is ending.
    const lease = before === undefined || before.followed ? this.#admit(kind, name) : (before.lease ?? this.#admit(kind, name))
    const state = this.#takeState(target, !kind.fenced && !pinned && !kind.isResident, this.#refused.delete(name) || choice > 0)
    const previousState = lease !== undefined && this.#evictions.size > 0 ? Promise.all(this.#evictions).then(() => state) : state
    const outgoing = new OutgoingCalls()
    const own = kind.version === undefined ? callable : withVersionForMaps(callable, kind.version)
    const gate = kind.everywhere === true && !kind.fenced ? own : outgoing.track(gated(own, () => activation.pendingCommit))
    const eviction = {
      idleSince: () => (activation.isIdle ? activation.lastUsed : undefined),
      passivate: () => outsideTurns(() => this.end(name))
    }
    const activation: Activation = outsideTurns(
      () =>
        new Activation({
          address: target,
          traits: { ...kind.traits, idle: kind.traits.idle ?? DEFAULT_IDLE_MS },
          logger,
          id: `${this.#init.bootId}.${++this.#sequence}`,
          self,
          behaviour: ({ address, epoch, effect }) =>
            kind.behaviour({
              address,
              epoch,
              effect,
              logger,
              callable: gate,
              devices: lease?.devices ?? [],
              builtIn: kind.everywhere,
              eviction: kind.stateVersion === undefined ? undefined : eviction
            }),
          durable: kind.fenced ? () => this.#init.durable(target, kind) : undefined,
          after: previousState instanceof Promise ? previousState : undefined,
          previousState,
          outgoing,
          timerClock: this.#init.timerClock,
          onMonitor: (watched, linked, on) => this.#init.monitor(name, watched, linked, on),
          onEnd: crash => this.#ended(name, activation, crash, clock.now())
        })
    )
    activation.pinned = pinned && !kind.fenced
    const isWorker = (pinned || kind.fenced) && parseWorkerKey(target.key) !== undefined
    this.#entries.set(name, { activation, kind, lease, choice, isWorker })
    if (isWorker && lease !== undefined && !kind.traits.runs) this.workerLeases.holders.set(name, { name, activation, lease })
    // A failed start is reported to the callers. It frees its slot, and the next call tries again.
    activation.created.catch(() => this.#drop(name, activation))
    if (isDurable(kind) && ++this.#durableStarts % EVICTION_INTERVAL === 0) this.#evictIdle()
    return activation
  }

  /** Keeps the memory of a node bounded when many durable actors are called in a short time. */
  #evictIdle(): void {
    const idle = [...this.#entries].filter(([, { activation, kind }]) => isDurable(kind) && activation.active && activation.quiet)
    if (idle.length <= MAX_IDLE_DURABLE) return
    limitHeapGrowth()
    idle.sort(([, a], [, b]) => b.activation.lastUsed - a.activation.lastUsed)
    outsideTurns(() => {
      for (const [name] of idle.slice(MAX_IDLE_DURABLE)) void this.end(name)
    })
  }

  /**
   * Takes the state of a soft actor from wherever it is: the previous activation, the passivation store or another node.
   *
   * @param recall - whether to ask other nodes if this one has no state
   * @param refused - whether a node has refused the actor, so that another one may have its state
   * @returns a promise if an earlier activation must end first, or the state must arrive first
   */
  #takeState(target: Address, recall: boolean, refused: boolean): PersistentState | undefined | Promise<PersistentState | undefined> {
    const name = formatAddress(target)
    const before = this.#ending.get(name)
    const passivated = this.passivated.take(name)
    if (before !== undefined) before.followed = true
    const arrives = before?.over ?? this.#incoming.get(name)
    this.#incoming.delete(name)
    const elsewhere = () => passivated ?? (recall ? this.#init.recall(target, refused) : undefined)
    return arrives === undefined ? elsewhere() : arrives.then(state => state ?? elsewhere())
  }

  /**
   * Runs `operation` while the actor has no activation on this node. Calls that arrive meanwhile wait for it.
   *
   * @param options.stop - end the current activation, and kill it if it does not end in time. Without it there must be none
   * @param options.soft - whether the state is held by the node that hosts the actor, rather than by voters
   * @param operation - receives the state of a soft actor and returns the state that the actor has afterwards
   */
  async exclusive(
    target: Address,
    { stop, soft, choice }: { stop: boolean; soft: boolean; choice: number },
    operation: (state: PersistentState | undefined) => Promise<PersistentState | undefined>
  ): Promise<void> {
    const name = formatAddress(target)
    const entry = this.#entries.get(name)
    if (stop) {
      this.forgetCrashes(name)
      this.endWithin(name, GRACE_MS, 'it was killed so that its state could be erased or replaced')
    }
    const earlier = this.#ending.get(name)
    const lease = earlier?.followed === false ? earlier.lease : undefined
    const before = Promise.resolve(this.#takeState(target, soft, this.#refused.has(name) || choice > 0))
    const after = before.then(operation)
    // If the operation fails, the actor keeps its state and the error is thrown below.
    await this.#retire(
      name,
      { lease },
      after.catch(() => before)
    )
    const state = await after
    if (stop && entry?.activation.pinned === true && state !== undefined) this.#restartPinned(name, entry)
  }

  /**
   * Ends the actor's activation without waiting for its turns. The committed state stays, and a `run` loop starts again.
   *
   * @returns whether the actor had an activation on this node
   */
  async kill(name: string, reason: string): Promise<boolean> {
    const entry = this.#entries.get(name)
    if (entry === undefined && !this.#ending.get(name)?.activations.size) return false
    this.forgetCrashes(name)
    this.endWithin(name, 0, reason)
    this.#init.crashed(name, reason)
    await this.#ending.get(name)?.over
    if (entry?.activation.pinned === true) this.#restartPinned(name, entry)
    else if (entry?.kind.traits.runs === true) this.#init.wake(name)
    return true
  }

  /** Starts to end the actor's activation gracefully, and kills it if it has not ended after `graceMs`. */
  endWithin(name: string, graceMs: number, reason: string): void {
    this.end(name).catch(error => this.#init.logger.warn(`${name} did not end cleanly: ${error.message}`))
    this.#killAfter(name, graceMs, reason)
  }

  /** Limits the time that activations may take to end, because the node is stopping. */
  beginStop(): void {
    if (this.#stopsAt !== undefined) return
    this.#stopsAt = this.#init.clock.now() + STOP_GRACE_MS
    for (const name of this.#ending.keys()) this.#limitStop(name)
  }

  #limitStop(name: string): void {
    // The nodes' own actors limit their turns themselves.
    if (this.#stopsAt === undefined || this.#init.kind(parseAddress(name).actor)?.everywhere === true) return
    const reason = `it was killed because its node had waited ${STOP_GRACE_MS / 1000} s to stop`
    this.#killAfter(name, Math.max(GRACE_MS, this.#stopsAt - this.#init.clock.now()), reason)
  }

  #killAfter(name: string, graceMs: number, reason: string): void {
    const ending = this.#ending.get(name)
    if (ending === undefined) return
    const activations = [...ending.activations]
    const kill = () => {
      const stuck = activations.filter(activation => ending.activations.has(activation))
      if (stuck.length > 0) this.#loggerOf(name).warn(`${name} has ended: ${reason}`)
      for (const activation of stuck) activation.kill(reason)
    }
    if (graceMs === 0) kill()
    else {
      const cancel = this.#init.clock.setTimer(graceMs, kill)
      ending.over.then(cancel, cancel)
    }
  }

  /** Ends an activation gracefully, but releases its lease at once. An actor that takes a lease meanwhile starts after that end. */
  evict(name: string): void {
    const entry = this.#entries.get(name)
    if (entry === undefined) return
    const { lease } = entry
    entry.lease = undefined
    const ended = outsideTurns(() => this.end(name)).catch(error => this.#init.logger.warn(`${name} did not end cleanly: ${error.message}`))
    if (lease === undefined) return
    this.#evictions.add(ended)
    void ended.then(() => this.#evictions.delete(ended))
    lease.release()
  }

  forgetCrashes(name: string): void {
    this.#restarts.get(name)?.cancel()
    this.#restarts.delete(name)
  }

  /** A logger whose lines also appear in `mesh logs`. */
  #loggerOf(name: string): Logger {
    return this.#init.actorLogger(parseAddress(name), this.#init.logger)
  }

  /** Ends an activation gracefully. The state of a soft actor is passed to `move`, or else to the passivation store. */
  async end(name: string, move?: (state: PersistentState) => Promise<void>): Promise<void> {
    this.#pendingRestarts.delete(name)
    const entry = this.#entries.get(name)
    if (entry === undefined) {
      await this.#ending.get(name)?.over
      return
    }
    await this.#retire(name, entry, entry.activation.end(), move)
  }

  /** Marks an actor as ending. A later call gets a new activation, which waits for `over` and inherits the state and the lease. */
  async #retire(
    name: string,
    { lease, activation }: Pick<Entry, 'lease'> & Partial<Entry>,
    over: Promise<PersistentState | undefined>,
    move = async (state: PersistentState) => this.passivated.put(name, state)
  ): Promise<void> {
    this.#entries.delete(name)
    this.workerLeases.holders.delete(name)
    const activations = this.#ending.get(name)?.activations ?? new Set<Activation>()
    if (activation !== undefined) activations.add(activation)
    const ending = { over, followed: false, lease, activations }
    this.#ending.set(name, ending)
    if (activation?.busy) this.#limitStop(name)
    const state = await over
    if (activation !== undefined) activations.delete(activation)
    if (this.#ending.get(name) === ending) this.#ending.delete(name)
    if (ending.followed) return
    lease?.release()
    if (state !== undefined) await move(state)
  }

  async close(): Promise<void> {
    this.beginStop()
    clearInterval(this.#scanTimer)
    this.#stopLog.flush()
    for (const { cancel } of this.#restarts.values()) cancel()
    await Promise.all([...this.#entries.keys(), ...this.#ending.keys()].map(name => this.end(name)))
  }

  #admit(kind: Kind, name: string): Lease | undefined {
    const { needs = {}, placement } = kind.definition
    const device = placement === 'each-device' ? parseDeviceKey(parseAddress(name).key)?.device : undefined
    if (device === undefined && needs.devices === undefined && needs.memory === undefined) return undefined
    if (this.workerLeases.holders.size > 0) this.workerLeases.reclaim(needs, () => true, device)
    try {
      return this.#init.leases.admit(needs, name, device)
    } catch (error) {
      if (error instanceof OverloadedError || error instanceof NotFoundError) throw this.#refuse(kind, name, error.message)
      throw error
    }
  }

  #refuse({ fenced }: Kind, name: string, why: string): Refused {
    if (!fenced) this.#refused.add(name)
    if (this.#refused.size > MAX_REFUSED) this.#refused.delete(this.#refused.values().next().value as string)
    return new Refused(why)
  }

  #drop(name: string, activation: Activation): boolean {
    const entry = this.#entries.get(name)
    if (entry?.activation !== activation) return false
    this.#retire(name, entry, activation.over()).catch(error => this.#init.logger.warn(`${name} did not end cleanly: ${error.message}`))
    return true
  }

  #ended(name: string, activation: Activation, crash: Error | undefined, now: number): void {
    if (crash === undefined) {
      this.#init.finished?.(name)
      void this.end(name)
      return
    }
    const entry = this.#entries.get(name)
    if (!this.#drop(name, activation) || entry === undefined) return
    // The actor was fenced off or lost its quorum. That is not a crash, and it may continue on another node.
    if (!(crash instanceof CrashedError)) {
      this.#stopLog.stopped(name, crash.message, this.#loggerOf(name))
      return
    }
    this.#loggerOf(name).warn(crash.message)
    this.#init.crashed(name, crash.message)
    this.#restart(name, entry, crash, now)
  }

  #restart(name: string, entry: Entry, crash: Error, now: number): void {
    const policy = { ...defaultRestart, ...entry.kind.definition.restart }
    const known = this.#restarts.get(name) ?? { state: createSupervision(policy), cancel: () => {} }
    this.#restarts.set(name, known)
    const { state } = known
    if (state.phase === 'failed') state.phase = 'running'
    const random = createRng(name)
    const { clock } = this.#init
    const restartLoop = () => {
      if (!entry.kind.traits.runs || this.#entries.has(name)) return
      if (entry.activation.pinned) this.#restartPinned(name, entry)
      // Placement may have assigned the actor to another node in the meantime.
      else outsideTurns(() => this.#init.wake(name))
    }
    // After a full window none of the earlier restarts count any more, so the actor gets another chance.
    const forget = (then = () => {}) =>
      clock.setTimer(policy.window, () => {
        this.#restarts.delete(name)
        then()
      })
    for (const effect of supervisionStep(state, { type: 'exited', reason: crash.message }, { now, random })) {
      known.cancel()
      if (effect.type === 'setTimer') {
        known.cancel = clock.setTimer(effect.delay, () => {
          supervisionStep(state, { type: 'timer', id: effect.id }, { now: clock.now(), random })
          known.cancel = forget()
          restartLoop()
        })
      } else if (effect.type === 'giveUp') {
        this.#loggerOf(name).error(effect.reason)
        known.cancel = forget(restartLoop)
      }
    }
  }

  #restartPinned(name: string, entry: Entry): void {
    const target = parseAddress(name)
    // The actor's code may have been replaced or undeployed in the meantime.
    const kind = this.#init.kind(target.actor)
    if (kind === undefined || this.#entries.has(name)) return
    // The scan of the free devices restarts these, unless a job has been given the device.
    if (kind.definition.placement === 'each-device') return
    try {
      this.activate(target, kind, entry.choice, true)
    } catch (error) {
      if (error instanceof Refused) this.#pendingRestarts.set(name, entry)
      else this.#init.logger.warn(`could not restart ${name}: ${(error as Error).message}`)
    }
  }

  /** An actor of an outdated deployment is passivated like any other, so that it gets the new code. */
  #isKept(name: string, { isResident, traits, version }: Kind): boolean {
    return isResident === true && traits.idle === undefined && this.#init.kind(parseAddress(name).actor)?.version === version
  }

  #scan(): void {
    for (const name of this.passivated.due(this.#init.timerClock?.now() ?? Date.now())) this.#init.wake(name)
    const now = performance.now()
    // A full node passivates idle actors early to make room.
    const maxIdleMs = this.full ? SCAN_INTERVAL_MS : Number.POSITIVE_INFINITY
    for (const [name, { activation, kind, isWorker }] of this.#entries) {
      const idle = now - activation.lastUsed > Math.min(activation.idle, maxIdleMs)
      if (!idle || (!isWorker && this.#isKept(name, kind))) continue
      // A worker is pinned only to spread the inputs. One with persistent state stays, because its timers would wake it on another node.
      const isSpare =
        (isWorker || kind.isCopiedForMaps === true) && kind.stateVersion === undefined && activation.active && activation.quiet
      if (activation.isIdle || isSpare) void this.end(name)
    }
    for (const [name, entry] of [...this.#pendingRestarts]) {
      this.#pendingRestarts.delete(name)
      if (!this.#entries.has(name)) this.#restartPinned(name, entry)
    }
  }
}
