import { type Clock, CrashedError, createRng, type Logger, NotFoundError, OverloadedError } from '../../../common/index.ts'
import { type Address, formatAddress, parseAddress } from '../address.ts'
import { type Callable, Moved, outsideTurns, Refused } from '../calls/index.ts'
import type { AnyDefinition } from '../definition.ts'
import type { Lease, Ledger } from '../placement/index.ts'
import type { ActiveActor } from '../runtime-types.ts'
import { type KeptState, Stash, versioned } from '../state/index.ts'
import { Activation } from './activation.ts'
import type { Behaviour, Durable, Traits } from './activation-types.ts'
import { gated } from './gate.ts'
import { Instance, type InstanceServices } from './instance.ts'
import { createSupervision, defaultRestart, type SupervisionState, supervisionStep } from './supervision-core.ts'

/** Time without a call after which an actor is passivated, unless its definition says another, ms. */
const IDLE = 300_000
/** Between two looks for idle actors, and for sleeping ones whose timers are due, ms. */
const LOOK = 1000

/** Erasing an actor or replacing its state waits this long for the turns in progress, and then kills the activation. */
const GRACE_MS = 2000

/** Actors that may be active on one node. */
const MAX_ACTIVE = 50_000
/** Of those that found no room a node remembers so many. */
const MAX_REFUSED = 50_000

/** What can be activated under one name: its code, here or in a process of its own. */
export interface Kind {
  traits: Omit<Traits, 'idle'> & { idle?: number }
  definition: Pick<AnyDefinition, 'needs' | 'placement' | 'restart' | 'replicas'>
  fenced: boolean
  /** One of the nodes' own, which always finds room: jobs go on. */
  everywhere?: boolean
  /** CID of the bundle that its code is of; none of what this node's own program registered. */
  version?: string
  /** Version of the state's schema; undefined if the actor has no persistent state. */
  stateVersion?: number | undefined
  behaviour(services: InstanceServices): Behaviour
}

export function kindOf(definition: AnyDefinition, fenced: boolean): Kind {
  const { mailbox, reentrant, idle, needs } = definition
  return {
    traits: {
      ...(mailbox === undefined ? {} : { mailbox }),
      ...(reentrant === undefined ? {} : { reentrant }),
      ...(idle === undefined ? {} : { idle }),
      ...(needs === undefined ? {} : { needs }),
      runs: definition.run !== undefined,
      hasDown: definition.down !== undefined,
      events: Object.keys(definition.events ?? {})
    },
    definition,
    fenced,
    stateVersion: definition.state === undefined ? undefined : versioned(definition.state).version,
    behaviour: services => new Instance(definition, services)
  }
}

export interface ActivationsInit {
  self: string
  life: string
  clock: Clock
  logger: Logger
  ledger: Ledger
  callable: Callable
  /** Actors that may be active at a time. @default 50000 */
  most: number | undefined
  /** What is activated under a name now. */
  kind(actor: string): Kind | undefined
  durable(target: Address, kind: Kind): Durable
  /** Has what an actor logs kept, if it is to be. */
  heard(target: Address, logger: Logger): Logger
  /**
   * What a soft actor left on another node that has not handed it over yet, if there may be such a one.
   *
   * @param refused - it found no room before, here or on another node
   */
  recall(target: Address, refused: boolean): Promise<KeptState | undefined> | undefined
  monitor(watcher: string, target: Address, linked: boolean, on: boolean): void
  /** Has an actor activated wherever it belongs. */
  wake(name: string): void
  /** It crashed: whoever monitors it is told. */
  crashed(name: string, reason: string): void
}

interface Entry {
  activation: Activation
  kind: Kind
  lease: Lease | undefined
  /** So many nodes of its placement would not take it. */
  choice: number
}

/** An activation that is ending, or an operation on the stored state. The next activation of the actor waits for it. */
interface Ending {
  /** Settles with the state that a soft actor leaves. */
  over: Promise<KeptState | undefined>
  /** Whether a later activation or operation has taken over the state and the lease. */
  followed: boolean
  lease: Lease | undefined
  /** Activations of the actor that have not finished ending. */
  activations: Set<Activation>
}

/** The actors that live on this node. */
export class Activations {
  readonly #init: ActivationsInit
  readonly #entries = new Map<string, Entry>()
  readonly #restarts = new Map<string, { state: SupervisionState; cancel: () => void }>()
  readonly #stash: Stash
  /** Activations that are ending, and whether the next one of that name goes on with what they leave. */
  readonly #ending = new Map<string, Ending>()
  /** States that other nodes are handing over, or may give back. */
  readonly #coming = new Map<string, Promise<KeptState | undefined>>()
  /** Soft actors that found no room here: each may live on the next node of its placement. */
  readonly #refused = new Set<string>()
  /** Pinned loops that were to begin again after a crash and found no room. */
  readonly #waiting = new Map<string, Entry>()
  readonly #cancel: NodeJS.Timeout
  #sequence = 0

  constructor(init: ActivationsInit) {
    this.#init = init
    this.#stash = new Stash(init.logger)
    this.#cancel = setInterval(() => this.#look(), LOOK)
    this.#cancel.unref()
  }

  get(name: string): Activation | undefined {
    return this.#entries.get(name)?.activation
  }

  /** Every actor that is active here. */
  list(): { name: string; activation: Activation; kind: Kind; choice: number }[] {
    return [...this.#entries].map(([name, { activation, kind, choice }]) => ({ name, activation, kind, choice }))
  }

  /** Settles when no state of that name is on its way to this node. */
  async arrived(name: string): Promise<void> {
    await this.#coming.get(name)
  }

  /** What is told of each. */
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

  /** Names of those that are ending. */
  ending(): string[] {
    return [...this.#ending.keys()]
  }

  /** Whether an actor lives or sleeps here. */
  has(name: string): boolean {
    return this.#entries.has(name) || this.#ending.has(name) || this.#stash.has(name)
  }

  /** Whether it found no room here when it was called last. */
  refuses(name: string): boolean {
    return this.#refused.has(name)
  }

  /** Whether as many are active as may be: others are to go to another node. */
  get full(): boolean {
    return this.#entries.size >= (this.#init.most ?? MAX_ACTIVE)
  }

  /** Actors that sleep here with their state. */
  get stash(): Stash {
    return this.#stash
  }

  /**
   * Sets aside the state of an actor that moves here, or that no other node has taken. One that is activated before it has arrived waits
   * for it; one that lives here has its own.
   *
   * @param returned - it was here before, and another node may have taken it all the same
   */
  async adopt(name: string, coming: Promise<KeptState | undefined>, returned = false): Promise<void> {
    // A soft actor whose state got lost begins anew.
    const arrives = coming.catch(() => undefined)
    if (!this.#entries.has(name)) this.#coming.set(name, arrives)
    const waits = () => this.#coming.get(name) === arrives
    try {
      const state = await coming
      if (waits() && state !== undefined) this.#stash.adopt(name, state, returned)
    } finally {
      if (waits()) this.#coming.delete(name)
    }
  }

  /**
   * Begins an activation.
   *
   * @throws Refused when there is no room for it, or the node's ledger has not what it needs
   * @throws Moved when it crashed a moment ago and is started again soon, CrashedError when it crashed too often, or is asked for here alone
   */
  activate(target: Address, kind: Kind, choice: number, pinned: boolean): Activation {
    const name = formatAddress(target)
    if (this.full && kind.everywhere !== true)
      throw this.#refuse(kind, name, `${name} finds no room: as many actors are active on this node as may be`)
    const supervised = this.#restarts.get(name)?.state
    if (supervised?.phase === 'waiting') {
      const why = `${name} crashed a moment ago and is started again soon`
      throw pinned ? new CrashedError(why) : new Moved(why)
    }
    if (supervised?.phase === 'failed') throw new CrashedError(`${name} crashed too often and is given up for now`, { retryable: false })
    const { self, clock, callable, heard } = this.#init
    const logger = heard(target, this.#init.logger.child(name))
    const before = this.#ending.get(name)
    // What the one that ends has leased is the next one's.
    const lease = before === undefined || before.followed ? this.#admit(kind, name) : (before.lease ?? this.#admit(kind, name))
    const stashed = this.#takeState(target, !kind.fenced && !pinned, this.#refused.delete(name) || choice > 0)
    const gate = kind.everywhere === true && !kind.fenced ? callable : gated(callable, () => activation.unsafe)
    const activation: Activation = outsideTurns(
      () =>
        new Activation({
          address: target,
          traits: { ...kind.traits, idle: kind.traits.idle ?? IDLE },
          logger,
          id: `${this.#init.life}.${++this.#sequence}`,
          self,
          behaviour: ({ address, epoch, effect }) =>
            kind.behaviour({ address, epoch, effect, logger, callable: gate, devices: lease?.devices ?? [] }),
          ...(kind.fenced ? { durable: () => this.#init.durable(target, kind) } : {}),
          after: stashed instanceof Promise ? stashed : undefined,
          ...(stashed === undefined ? {} : { stashed }),
          onMonitor: (watched, linked, on) => this.#init.monitor(name, watched, linked, on),
          onEnd: crash => this.#ended(name, activation, crash, clock.now())
        })
    )
    activation.pinned = pinned && !kind.fenced
    const entry = { activation, kind, lease, choice }
    this.#entries.set(name, entry)
    // One that could not be made is made anew with the next call, and takes no place until then.
    activation.created.catch(() => this.#drop(name, activation))
    return activation
  }

  /**
   * Takes the state of a soft actor from wherever it is: the activation before, the passivation store or another node.
   *
   * @param recall - whether to ask other nodes if this one has no state
   * @param refused - whether a node has refused the actor, so that another one may have its state
   * @returns a promise if an earlier activation must end first, or the state must arrive first
   */
  #takeState(target: Address, recall: boolean, refused: boolean): KeptState | undefined | Promise<KeptState | undefined> {
    const name = formatAddress(target)
    const before = this.#ending.get(name)
    const asleep = this.#stash.take(name)
    if (before !== undefined) before.followed = true
    const arrives = before?.over ?? this.#coming.get(name)
    this.#coming.delete(name)
    const elsewhere = () => asleep ?? (recall ? this.#init.recall(target, refused) : undefined)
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
    operation: (state: KeptState | undefined) => Promise<KeptState | undefined>
  ): Promise<void> {
    const name = formatAddress(target)
    const entry = this.#entries.get(name)
    if (stop) {
      this.#forgetCrashes(name)
      this.endWithin(name, GRACE_MS, 'it was killed so that its state could be erased or replaced')
    }
    const earlier = this.#ending.get(name)
    const lease = earlier?.followed === false ? earlier.lease : undefined
    const before = Promise.resolve(this.#takeState(target, soft, this.#refused.has(name) || choice > 0))
    const after = before.then(operation)
    // If the operation fails, the actor keeps its state and the error is thrown below.
    await this.#leave(
      name,
      { lease },
      after.catch(() => before)
    )
    const state = await after
    if (stop && entry?.activation.pinned === true && state !== undefined) this.#again(name, entry)
  }

  /**
   * Ends the actor's activation without waiting for its turns. The committed state stays, and a `run` loop starts again.
   *
   * @returns whether the actor had an activation on this node
   */
  async kill(name: string, reason: string): Promise<boolean> {
    const entry = this.#entries.get(name)
    if (entry === undefined && !this.#ending.get(name)?.activations.size) return false
    this.#forgetCrashes(name)
    this.endWithin(name, 0, reason)
    this.#init.crashed(name, reason)
    await this.#ending.get(name)?.over
    if (entry?.activation.pinned === true) this.#again(name, entry)
    else if (entry?.kind.traits.runs === true) this.#init.wake(name)
    return true
  }

  /** Starts to end the actor's activation in order, and kills it if it has not ended after `graceMs`. */
  endWithin(name: string, graceMs: number, reason: string): void {
    this.end(name).catch(error => this.#init.logger.warn(`${name} did not end cleanly: ${error.message}`))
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

  #forgetCrashes(name: string): void {
    this.#restarts.get(name)?.cancel()
    this.#restarts.delete(name)
  }

  /** A logger whose lines also appear in `mesh logs`. */
  #loggerOf(name: string): Logger {
    return this.#init.heard(parseAddress(name), this.#init.logger)
  }

  /** Ends one in order. Its state, where no other nodes keep it, is set aside or given to `move`. */
  async end(name: string, move?: (state: KeptState) => Promise<void>): Promise<void> {
    this.#waiting.delete(name)
    const entry = this.#entries.get(name)
    if (entry === undefined) {
      await this.#ending.get(name)?.over
      return
    }
    await this.#leave(name, entry, entry.activation.end(), move)
  }

  /** A call that comes from now on waits for a new activation, and that for the end of this one: it has what this one leaves and had leased. */
  async #leave(
    name: string,
    { lease, activation }: Pick<Entry, 'lease'> & Partial<Entry>,
    over: Promise<KeptState | undefined>,
    move = async (state: KeptState) => this.#stash.put(name, state)
  ): Promise<void> {
    this.#entries.delete(name)
    const activations = this.#ending.get(name)?.activations ?? new Set<Activation>()
    if (activation !== undefined) activations.add(activation)
    const ending = { over, followed: false, lease, activations }
    this.#ending.set(name, ending)
    const state = await over
    if (activation !== undefined) activations.delete(activation)
    if (this.#ending.get(name) === ending) this.#ending.delete(name)
    if (ending.followed) return
    lease?.release()
    if (state !== undefined) await move(state)
  }

  async close(): Promise<void> {
    clearInterval(this.#cancel)
    for (const { cancel } of this.#restarts.values()) cancel()
    await Promise.all([...this.#entries.keys(), ...this.#ending.keys()].map(name => this.end(name)))
  }

  #admit(kind: Kind, name: string): Lease | undefined {
    const { needs } = kind.traits
    if (needs?.devices === undefined && needs?.memory === undefined) return undefined
    try {
      return this.#init.ledger.admit(needs, name)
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
    this.#leave(name, entry, activation.over()).catch(error => this.#init.logger.warn(`the end of ${name}: ${error.message}`))
    return true
  }

  #ended(name: string, activation: Activation, crash: Error | undefined, now: number): void {
    if (crash === undefined) {
      void this.end(name)
      return
    }
    const entry = this.#entries.get(name)
    if (!this.#drop(name, activation) || entry === undefined) return
    // Fenced or without its voters: it did nothing wrong, and may go on elsewhere.
    if (!(crash instanceof CrashedError)) {
      this.#loggerOf(name).info(`${name} stopped here: ${crash.message}`)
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
    const again = () => {
      if (!entry.kind.traits.runs || this.#entries.has(name)) return
      if (entry.activation.pinned) this.#again(name, entry)
      // It may belong to another node by now, and live there.
      else outsideTurns(() => this.#init.wake(name))
    }
    // None of its restarts counts any more then: it has another chance.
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
          again()
        })
      } else if (effect.type === 'giveUp') {
        this.#loggerOf(name).error(effect.reason)
        known.cancel = forget(again)
      }
    }
  }

  #again(name: string, entry: Entry): void {
    const target = parseAddress(name)
    // Its code may be another by now, or none.
    const kind = this.#init.kind(target.actor)
    if (kind === undefined || this.#entries.has(name)) return
    try {
      this.activate(target, kind, entry.choice, true)
    } catch (error) {
      if (error instanceof Refused) this.#waiting.set(name, entry)
      else this.#init.logger.warn(`${name} was not started again: ${(error as Error).message}`)
    }
  }

  #look(): void {
    for (const name of this.#stash.due(Date.now())) this.#init.wake(name)
    const now = performance.now()
    // A full node needs the room of those that nobody calls at the moment.
    const patience = this.full ? LOOK : Number.POSITIVE_INFINITY
    for (const [name, { activation }] of this.#entries) {
      const idle = now - activation.lastUsed > Math.min(activation.idle, patience)
      if (!activation.pinned && activation.active && activation.quiet && idle) void this.end(name)
    }
    for (const [name, entry] of [...this.#waiting]) {
      this.#waiting.delete(name)
      if (!this.#entries.has(name)) this.#again(name, entry)
    }
  }
}
