import {
  ActorError,
  CrashedError,
  DeadlineError,
  deadlines,
  FencedError,
  InvalidParametersError,
  OutcomeUnknownError,
  UnreachableError
} from '../../common/index.ts'
import { formatAddress } from '../address.ts'
import { DOWN, type IncomingCall, Moved } from '../calls/index.ts'
import type { Down } from '../definition.ts'
import { isPayload } from '../payload.ts'
import { type PersistentState, splitTimers, Timers, type TimerTurn, timerNames } from '../state/index.ts'
import { type ActivationInit, type Behaviour, type Durable, deadlock, inputOf, mailboxOf, refusal } from './activation-types.ts'
import type { Effect } from './context.ts'
import { type MailboxEffect, mailboxStep } from './mailbox-core.ts'
import { Outbox } from './outbox.ts'
import { Subscriptions } from './subscriptions.ts'
import type { Turn } from './turn.ts'
import { Turns } from './turns.ts'
import { waitForShutdown } from './wait-for-shutdown.ts'

/** The turn of a timer or a monitor has no deadline until its activation must end. It then has this long. */
const OWN_TURN_GRACE_MS = 60_000
const EARLY_TIMEOUT_MS = 250

/**
 * One running instance of an actor, with its mailbox, turns, timers and subscribers.
 *
 * A turn lasts until its handler and its result stream have ended, even if the caller has cancelled. The turn's changes become durable
 * before any of its output is sent, whether that is a reply, a stream item or an event.
 */
export class Activation {
  readonly id: string
  readonly #init: ActivationInit
  readonly #name: string
  readonly #mailbox
  readonly #turns = new Turns()
  readonly #behaviour: Behaviour
  readonly #subscriptions: Subscriptions
  readonly #timers: Timers
  readonly #outbox: Outbox
  readonly #opening: Promise<void>
  readonly idle: number
  #durable: Durable | undefined
  #open = false
  #ended = false
  /** The error with which the activation failed or was abandoned. */
  #failure: Error | undefined
  #finishing: Promise<void> | undefined
  /** The state that a soft actor had committed when it failed. */
  #rescued: PersistentState | undefined
  #killed = false
  /** Makes an orderly end stop waiting for the actor's code. */
  #stopWaiting: (() => void) | undefined
  lastUsed = performance.now()
  /** Whether the actor has erased itself. */
  #erased = false
  /** Whether the activation stays on this node regardless of placement. */
  pinned = false

  constructor(init: ActivationInit) {
    this.#init = init
    this.id = init.id
    this.idle = init.traits.idle
    this.#name = formatAddress(init.address)
    this.#mailbox = mailboxOf(init)
    this.#subscriptions = new Subscriptions(this.#name, init.traits.events)
    this.#timers = new Timers({
      clock: init.timerClock,
      take: (method, argument, turn) => this.#selfCall(method, argument, Infinity, turn),
      failed: (name, error, retryMs) => {
        if (this.#failure !== undefined) return
        init.logger.warn(`timer ${name} of ${this.#name} failed and fires again in ${retryMs / 1000} s: ${error.message}`)
      },
      stillRunning: (name, elapsedMs) => {
        if (this.#failure !== undefined) return
        const advice = `if it is stuck, run mesh kill ${this.#name}`
        init.logger.info(`timer ${name} of ${this.#name} is still running after ${elapsedMs / 1000} s; ${advice}`)
      }
    })
    this.#behaviour = init.behaviour({
      address: init.address,
      epoch: () => this.epoch,
      effect: effect => this.#effect(effect)
    })
    this.#outbox = new Outbox({
      behaviour: this.#behaviour,
      timers: this.#timers,
      subscriptions: this.#subscriptions,
      lost: error => this.fail(error)
    })
    this.#opening = this.#start()
    // A failed start is reported to each caller; without this line it would end the process first.
    this.#opening.catch(() => {})
  }

  get epoch(): number {
    return this.#durable?.epoch ?? 0
  }

  /** Settles when all changes are durable, or is undefined if they already are. Rejects after a kill, so a leftover handler cannot call. */
  get pendingCommit(): Promise<void> | undefined {
    if (this.#killed) return Promise.reject(new FencedError(`this activation of ${this.#name} was killed and cannot call other actors`))
    return this.#outbox.pendingCommit
  }

  /** Resolves when the actor can take turns, and rejects if it cannot be activated. */
  get created(): Promise<void> {
    return this.#opening
  }

  /** Settles when a failed activation has released its resources. Returns the last committed state of a soft actor. */
  async over(): Promise<PersistentState | undefined> {
    // A failed start has already been reported to the callers.
    await waitForShutdown(this.#opening.catch(() => {}))
    await this.#finishing
    return this.#open ? this.#rescued : await this.#init.previousState
  }

  /** Returns the committed state and timers of an active actor without taking a turn. @throws FencedError, NoQuorumError */
  async committed(): Promise<PersistentState | undefined> {
    const state = this.#outbox.committed()
    // An empty commit waits for earlier ones and confirms that this node still owns the actor.
    await this.#durable?.commit(undefined)
    return state
  }

  get active(): boolean {
    return this.#open && !this.#ended
  }

  /** Whether it may be passivated now. */
  get quiet(): boolean {
    return this.#turns.pending === 0 && this.#subscriptions.size === 0 && !this.#init.traits.runs
  }

  /** Whether the node may passivate it to free memory. */
  get isIdle(): boolean {
    return !this.pinned && this.active && this.quiet
  }

  get hasCrashed(): boolean {
    return this.#failure instanceof CrashedError
  }

  get subscribers(): number {
    return this.#subscriptions.size
  }

  get busy(): boolean {
    return this.#mailbox.current.size > 0 || this.#mailbox.waiting.length > 0
  }

  call(call: IncomingCall): Promise<unknown> {
    if (this.#ended) return Promise.reject(new Moved())
    this.lastUsed = performance.now()
    const { chain, numbered, method } = call
    if (chain !== undefined) {
      const busy = this.#init.traits.reentrant === true ? [] : Array.from(this.#mailbox.current, id => this.#link(id))
      const error = deadlock(this.#name, chain, busy, !this.#open && this.#init.after !== undefined)
      if (error !== undefined) return Promise.reject(error)
    }
    const turn = this.#turns.add(call, `${call.map === undefined ? this.#name : this.#init.address.actor}.${method}`)
    const { id } = turn
    deadlines.watch(this)
    const effects = mailboxStep(this.#mailbox, { type: 'arrived', id, numbered, aside: this.#init.traits.runs && method.startsWith('$') })
    this.#applyEffects(effects)
    if (!turn.settled) turn.onAbort(() => this.#abandon(turn, () => turn.cancel()))
    return turn.promise
  }

  /** Returns the events that the actor emits from now on. @throws NotFoundError if it has no such event, or the activation's error */
  subscribe(event: string, signal: AbortSignal): Promise<AsyncIterable<Uint8Array>> {
    this.lastUsed = performance.now()
    return this.#subscriptions.add(event, signal, this.#opening)
  }

  /** Notifies the actor that an actor it monitors has ended. */
  async down(down: Down): Promise<void> {
    if (this.#init.traits.hasDown) {
      await this.#selfCall(DOWN, down, down.linked ? OWN_TURN_GRACE_MS : Infinity).catch(error =>
        this.#init.logger.warn(`the down handler failed: ${(error as Error).message}`)
      )
    }
    if (down.linked) this.fail(new CrashedError(`${formatAddress(down)}, which ${this.#name} is linked to, ended: ${down.reason}`))
  }

  /** Ends the activation immediately, because it crashed or lost ownership. */
  fail(error: Error): void {
    if (this.#ended) return
    this.#failure = error
    this.#rescued = this.#softState()
    this.#finishing = this.#finish(error)
    this.#init.onEnd?.(error)
  }

  /**
   * Ends the activation gracefully. It refuses waiting calls, lets the turns in progress and the `run` loop finish, makes their changes
   * durable, and then lets the actor's code release its resources.
   *
   * @returns the state of a soft actor
   */
  async end(): Promise<PersistentState | undefined> {
    if (this.#ended) return undefined
    this.#ended = true
    this.#applyEffects(mailboxStep(this.#mailbox, { type: 'closed' }))
    const killed = new Promise<void>(resolve => (this.#stopWaiting = resolve))
    // A failed start has already been reported to the callers.
    if (!this.#open && !(await waitForShutdown(Promise.race([this.#opening.catch(() => {}), killed])))) {
      this.#failure = new Moved()
      this.#refuseAll(this.#failure)
    }
    let state: PersistentState | undefined
    if (this.#open) {
      const lost = (error: Error) => {
        if (!this.#killed) this.#init.logger.warn(`the last changes of ${this.#name} may be lost: ${error.message}`)
      }
      await Promise.race([this.#drain(lost), killed])
      // A failure is reported by `settled`.
      if (!this.#killed && !this.#unused) void this.#outbox.flush(this.#name, false)
      state = this.#softState()
      await this.#outbox.settled().catch(lost)
      if (this.#turns.pending > 0) this.#refuseAll(new UnreachableError('the activation was stopped'))
    } else state = await this.#init.previousState
    await this.#close()
    return state
  }

  /**
   * Abandons the turns in progress: their callers get OutcomeUnknownError and their changes are discarded. Call it after {@link end},
   * which then returns without waiting for the actor's code.
   */
  kill(reason: string): void {
    if (this.#killed) return
    this.#killed = true
    this.#failure ??= new UnreachableError(reason)
    this.#refuseAll(this.#open ? this.#failure : new Moved())
    this.#stopWaiting?.()
  }

  /** Whether a fenced actor without a stored state has run no turn. A late wake for a timer must not create an erased actor again. */
  get #unused(): boolean {
    return this.#durable !== undefined && this.#turns.count === 0 && !this.#init.traits.runs && !this.#outbox.committed()?.fields.size
  }

  /** Waits for the turns in progress and for the `run` loop. */
  async #drain(lost: (error: Error) => void): Promise<void> {
    const stopped = this.#behaviour.stop().catch(lost)
    if (this.#turns.pending > 0) await Promise.all(this.#turns.all().map(turn => this.#waitForTurn(turn)))
    if (!(await waitForShutdown(stopped))) lost(new DeadlineError('its run loop did not end after its signal was aborted'))
  }

  #softState(): PersistentState | undefined {
    return this.#durable === undefined && !this.#erased ? this.#outbox.committed() : undefined
  }

  sweep(now: number): boolean {
    let waits = 0
    for (const turn of this.#turns.all()) {
      if (turn.settled) continue
      waits++
      if (turn.deadlineAt - Math.min(EARLY_TIMEOUT_MS, turn.call.deadline / 10) > now) continue
      // An actor's call has the deadline of its turn. It must fail a little earlier for the reason to reach that turn's caller.
      const mayBeCycle = turn.call.caller !== undefined && turn.running === undefined && Boolean(this.#init.outgoing?.size)
      if (mayBeCycle || turn.deadlineAt <= now) this.#abandon(turn, () => turn.timeOut(this.#reasonForTimeout(turn)))
    }
    return waits > 0
  }

  /** Says which calls the actor waits for, and logs a cycle. A cycle is not refused at once, because a handler need not await its calls. */
  #reasonForTimeout(turn: Turn): string | undefined {
    const { outgoing, logger } = this.#init
    if (!outgoing?.size) return undefined
    const waits = `${this.#name} is waiting for ${outgoing.describe()}`
    if (turn.running !== undefined || !outgoing.reach(turn.call.chain ?? [])) return waits
    const cycle = `${waits}, so the actors wait for each other; let only one call the other, or in TypeScript define one as reentrant`
    logger.warn(`the call from ${turn.call.caller} to ${turn.what} timed out: ${cycle}`)
    return cycle
  }

  async #start(): Promise<void> {
    const { durable, previousState, after } = this.#init
    try {
      await after
      if (this.#failure !== undefined) throw this.#failure
      this.#durable = durable?.()
      this.#durable?.onLost(error => this.fail(error))
      const kept = await (this.#durable === undefined ? previousState : this.#durable.open())
      const { state, timers } = splitTimers(kept)
      this.#outbox.open(kept)
      await this.#openBehaviour(state, timerNames(timers))
      // If the activation failed in the meantime, the catch block releases what was just acquired.
      if (this.#failure !== undefined) throw this.#failure
      this.#timers.begin(timers)
    } catch (error) {
      this.#ended = true
      this.#durable?.close(false, true)
      this.#refuseAll(this.#killed ? new Moved() : error)
      // The error that prevented the start is more useful than any error from cleaning up after it.
      await this.#behaviour.close().catch(() => {})
      throw error
    }
    // Turns that waited for the start still run and are committed, even if the activation is already ending.
    this.#open = true
    this.#outbox.durable = this.#durable
    if (this.#ended) return
    this.#behaviour.run()?.then(
      () => this.#effect({ type: 'passivate' }),
      error => this.fail(new CrashedError(`${this.#name}: ${(error as Error).message}`, { cause: error }))
    )
  }

  /** Starts the actor's code, and logs what an operator needs to know about its stored state. */
  async #openBehaviour(state: PersistentState | undefined, timers: string[]): Promise<void> {
    const { logger } = this.#init
    try {
      const unknown = await this.#behaviour.open(state, timers)
      if (unknown.length === 0) return
      logger.warn(
        `the stored state of ${this.#name} has fields that its schema does not know: ${unknown.join(', ')}. They stay stored; ` +
          'to rename or remove them, raise the state version and add a migration'
      )
    } catch (cause) {
      let error = cause as Error
      if (state !== undefined && error instanceof InvalidParametersError) {
        const advice = `inspect it with mesh state get ${this.#name}, then repair it with mesh state set or remove it with mesh erase`
        error = new InvalidParametersError(`${error.message}; ${advice}`)
      }
      // The instance has already logged an exception of the actor's code. Without stored state, other errors are answers to the caller.
      const level = state === undefined || error instanceof ActorError || this.#failure !== undefined ? 'debug' : 'warn'
      logger[level](`${this.#name} cannot be activated: ${error.message}`)
      throw error
    }
  }

  /** Returns the name of a turn in call chains, which is unique across the mesh. */
  #link(id: number): string {
    return `${this.#name}\n${this.id}.${id}`
  }

  /** Stops waiting for a turn because its caller cancelled or timed out. A turn that has started keeps running. */
  #abandon(turn: Turn, settle: () => void): void {
    if (turn.settled) return
    const waited = this.#mailbox.waiting.includes(turn.id)
    if (waited) this.#applyEffects(mailboxStep(this.#mailbox, { type: 'cancelled', id: turn.id }))
    settle()
    if (waited) this.#turns.over(turn)
  }

  async #waitForTurn(turn: Turn): Promise<void> {
    const isOwn = turn.call.timer !== undefined || turn.call.method === DOWN
    if (isOwn) turn.deadlineAt = performance.now() + OWN_TURN_GRACE_MS
    // The turn's caller receives its error.
    await turn.promise.catch(() => {})
    // A stream may never end by itself, so its reader is notified that the actor is moving.
    if (turn.call.streams === true) turn.reject(new Moved())
    if (!turn.over) await waitForShutdown(turn.running)
  }

  #applyEffects(effects: MailboxEffect[]): void {
    for (const effect of effects) {
      const turn = this.#turns.get(effect.id)
      if (turn === undefined) {
        // The call was cancelled while it waited, so its slot is free.
        if (effect.type === 'turn') this.#applyEffects(mailboxStep(this.#mailbox, { type: 'finished', id: effect.id }))
        continue
      }
      if (effect.type === 'turn') turn.running = this.#runTurn(turn)
      else if (effect.type === 'same') void this.#replyToDuplicate(turn, this.#turns.get(effect.first))
      else {
        turn.kept = false
        if (effect.type === 'refuse') {
          turn.reject(refusal(this.#name, effect.reason))
          this.#turns.over(turn)
        } else if (turn.over) this.#turns.forget(turn.id)
      }
    }
  }

  /** Gives a resent request the reply of the original. */
  async #replyToDuplicate(turn: Turn, first: Turn | undefined): Promise<void> {
    turn.kept = false
    try {
      if (first === undefined) throw refusal(this.#name, 'forgotten')
      turn.resolve(await first.promise)
    } catch (error) {
      turn.reject(error)
    }
    this.#turns.over(turn)
  }

  async #runTurn(turn: Turn): Promise<void> {
    const { call } = turn
    let failed = false
    let value: unknown
    try {
      if (!this.#open) await this.#opening
      if (turn.settled) return this.#skip(turn)
      const timer = call.timer?.began()
      if (call.timer !== undefined && timer === undefined) return this.#skip(turn)
      const input = inputOf(turn, [...(call.chain ?? []), this.#link(turn.id)], item => this.#sendItem(turn, item))
      input.timer = timer
      const result = this.#behaviour.turn(input)
      value = result instanceof Promise ? await result : result
    } catch (error) {
      failed = true
      value = error
    }
    // The caller already knows that the turn was abandoned, so its changes must not be committed.
    if (this.#killed) return
    call.timer?.ended(failed ? (value as Error) : undefined)
    turn.executed = true
    const durable = this.#outbox.flush(turn.what)
    // The next turn may start from this turn's state, but no reply is sent until that state is durable.
    this.#finished(turn, isPayload(value) ? value.byteLength : 0)
    try {
      if (durable !== undefined) await durable
    } catch (error) {
      failed = true
      value = error
    }
    if (failed) turn.reject(value)
    else turn.resolve(value)
    this.#turns.over(turn)
  }

  /** Ends a turn whose call or timer was cancelled before it started. */
  #skip(turn: Turn): void {
    turn.resolve(undefined)
    // The loop never sees this message, so it is still waiting for one.
    if (this.#init.traits.runs) this.#effect({ type: 'next' })
    this.#finished(turn, 0)
    this.#turns.over(turn)
  }

  /** Sends a stream item to the caller, once the changes that precede it are durable. */
  async #sendItem(turn: Turn, item: Uint8Array | undefined): Promise<boolean> {
    if (item !== undefined && !this.#killed) await this.#outbox.flush(turn.what)
    return await turn.give(item)
  }

  /** Ends the turn in the mailbox. */
  #finished(turn: Turn, bytes: number): void {
    this.lastUsed = performance.now()
    this.#applyEffects(mailboxStep(this.#mailbox, { type: 'finished', id: turn.id, bytes }))
  }

  #effect(effect: Effect): void {
    if (this.#killed) return
    switch (effect.type) {
      case 'emit':
        this.#outbox.emit(effect.event, effect.value)
        break
      case 'timers':
        this.#timers.change(effect.changes)
        break
      case 'keep':
        // A failed start is reported to the callers, and a failed flush fails the activation.
        void this.#opening.then(() => this.#outbox.flush(this.#name, false)).catch(() => {})
        break
      case 'next':
        this.#applyEffects(mailboxStep(this.#mailbox, { type: 'wanted' }))
        break
      case 'monitor':
      case 'unmonitor':
        this.#init.onMonitor?.(effect.target, effect.type === 'monitor' && effect.linked, effect.type === 'monitor')
        break
      case 'lost':
        this.fail(effect.error)
        break
      case 'erase':
        this.#erased = true
        this.#timers.erase()
        // Waiting calls go to a new activation. Streams in progress are read to their end.
        this.#applyEffects(mailboxStep(this.#mailbox, { type: 'closed' }))
        void waitForShutdown(this.#init.traits.runs ? undefined : this.#turns.quiet()).then(() => this.#effect({ type: 'passivate' }))
        break
      case 'passivate':
        // The turn that requested passivation must be able to finish first.
        setImmediate(() => {
          if (!this.#ended) this.#init.onEnd?.(undefined)
        })
        break
    }
  }

  /** Runs a turn that the actor itself causes, through a timer or a monitor. */
  #selfCall(method: string, argument: unknown, deadline: number, timer?: TimerTurn): Promise<unknown> {
    return this.call({ method, argument, from: this.#init.self, caller: this.#name, deadline, reply: 'as-is', timer })
  }

  async #finish(error: Error): Promise<void> {
    this.#ended = true
    mailboxStep(this.#mailbox, { type: 'closed' })
    this.#refuseAll(error)
    await this.#close(true)
  }

  /** Rejects all unfinished turns. Those in progress have an unknown outcome, and those that have not started can be retried. */
  #refuseAll(error: unknown): void {
    for (const turn of this.#turns.all()) {
      // An executed turn gets its reply when its commit succeeds or fails.
      if (turn.settled || turn.executed) continue
      const begun = this.#open && this.#mailbox.current.has(turn.id)
      const name = turn.call.map === undefined ? this.#name : `a worker of ${this.#init.address.actor}`
      if (begun) turn.reject(new OutcomeUnknownError(`${name} ended during ${turn.call.method}: ${(error as Error).message}`))
      else turn.reject(this.#open ? new Moved() : error)
    }
    this.#turns.clear()
  }

  async #close(failed = false): Promise<void> {
    deadlines.unwatch(this)
    this.#timers.close()
    if (this.#subscriptions.size > 0)
      this.#subscriptions.close(this.#failure ?? new UnreachableError(`${this.#name} has ended on this node: subscribe again`))
    this.#durable?.close(this.#erased, failed || this.#killed)
    try {
      await this.#behaviour.close(this.#killed)
    } catch (error) {
      this.#init.logger.warn(`${this.#name} did not end cleanly: ${(error as Error).message}`)
    }
  }
}
