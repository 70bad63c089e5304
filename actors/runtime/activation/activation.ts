import {
  ActorError,
  CrashedError,
  DeadlineError,
  deadlines,
  FencedError,
  InvalidParametersError,
  OutcomeUnknownError,
  UnreachableError
} from '../../../common/index.ts'
import { formatAddress } from '../address.ts'
import { Moved } from '../calls/index.ts'
import type { Down } from '../definition.ts'
import { type KeptState, splitTimers, Timers, type TimerTurn } from '../state/index.ts'
import { type ActivationInit, type Behaviour, type Durable, deadlock, inputOf, mailboxOf, refusal } from './activation-types.ts'
import type { Effect } from './context.ts'
import { type MailboxEffect, mailboxStep } from './mailbox-core.ts'
import { Outbox } from './outbox.ts'
import { patiently } from './patience.ts'
import { Subscriptions } from './subscriptions.ts'
import type { IncomingCall, Turn } from './turn.ts'
import { Turns } from './turns.ts'

/**
 * One living actor: its mailbox, the turns it takes, what it keeps, who listens to it.
 *
 * A turn lasts until its handler has ended, and its stream with it, whatever has become of its caller. What it has changed is made safe
 * before anything of it is told: its answer, each item of its stream, its events.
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
  #sealed: Error | undefined
  #finishing: Promise<void> | undefined
  /** The state that a soft actor had committed when it failed. */
  #rescued: KeptState | undefined
  #killed = false
  /** Makes an orderly end stop waiting for the actor's code. */
  #stopWaiting: (() => void) | undefined
  lastUsed = performance.now()
  /** Nothing of it is to stay. */
  #erased = false
  /** Stays though another node would be its owner. */
  pinned = false

  constructor(init: ActivationInit) {
    this.#init = init
    this.id = init.id
    this.idle = init.traits.idle
    this.#name = formatAddress(init.address)
    this.#mailbox = mailboxOf(init)
    this.#subscriptions = new Subscriptions(this.#name, init.traits.events)
    this.#timers = new Timers({
      take: (method, argument, turn) => this.#own(method, argument, turn),
      failed: (name, error, retryMs) => {
        const outcome =
          retryMs === undefined
            ? `is still running; if it is stuck, run mesh kill ${this.#name}`
            : `failed and fires again in ${retryMs / 1000} s`
        if (this.#sealed === undefined) init.logger.warn(`timer ${name} of ${this.#name} ${outcome}: ${error.message}`)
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
    this.#opening = this.#begin()
    // A failed start is reported to each caller; without this line it would end the process first.
    this.#opening.catch(() => {})
  }

  get epoch(): number {
    return this.#durable?.epoch ?? 0
  }

  /** Settles when all that it has changed is safe; undefined when it is. Rejects after a kill, so a leftover handler cannot call others. */
  get unsafe(): Promise<void> | undefined {
    if (this.#killed) return Promise.reject(new FencedError(`this activation of ${this.#name} was killed and cannot call other actors`))
    return this.#outbox.unsafe
  }

  /** Settles once the actor can take turns; rejects with what stopped it from that. */
  get created(): Promise<void> {
    return this.#opening
  }

  /** Settles when a failed activation has released its resources. Returns the last committed state of a soft actor. */
  async over(): Promise<KeptState | undefined> {
    await patiently(this.#opening.catch(() => {}))
    await this.#finishing
    return this.#open ? this.#rescued : await this.#init.stashed
  }

  /** Returns the committed state and timers of an active actor without taking a turn. @throws FencedError, NoQuorumError */
  async committed(): Promise<KeptState | undefined> {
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
    const turn = this.#turns.add(call, `${this.#name}.${method}`)
    const { id } = turn
    deadlines.watch(this)
    const effects = mailboxStep(this.#mailbox, { type: 'arrived', id, numbered, aside: this.#init.traits.runs && method.startsWith('$') })
    this.#carryOut(effects)
    if (!turn.settled) turn.onAbort(() => this.#leave(turn, () => turn.giveUp()))
    return turn.promise
  }

  /** What it emits from now on. @throws NotFoundError when it defines no such event, and what stops it from being made */
  subscribe(event: string, signal: AbortSignal): Promise<AsyncIterable<Uint8Array>> {
    this.lastUsed = performance.now()
    return this.#subscriptions.add(event, signal, this.#opening)
  }

  /** Tells it that one it monitors is gone. */
  async down(down: Down): Promise<void> {
    if (this.#init.traits.hasDown) {
      await this.#own('$down', down).catch(error => this.#init.logger.warn(`down: ${(error as Error).message}`))
    }
    if (down.linked) this.fail(new CrashedError(`${formatAddress(down)}, which ${this.#name} is linked to, ended: ${down.reason}`))
  }

  /** Ends at once: it may not go on, or it crashed. */
  fail(error: Error): void {
    if (this.#ended) return
    this.#sealed = error
    this.#rescued = this.#softState()
    this.#finishing = this.#finish(error)
    this.#init.onEnd?.(error)
  }

  /**
   * Ends in order: what waits is refused, turns under way and the loop end, what they changed is made safe, then the code gives back
   * what it took.
   *
   * @returns the state, for an actor that is not fenced
   */
  async end(): Promise<KeptState | undefined> {
    if (this.#ended) return undefined
    this.#ended = true
    this.#carryOut(mailboxStep(this.#mailbox, { type: 'closed' }))
    const killed = new Promise<void>(resolve => (this.#stopWaiting = resolve))
    // A failed start has already been reported to the callers.
    if (!(await patiently(Promise.race([this.#opening.catch(() => {}), killed])))) {
      this.#sealed = new Moved()
      this.#refuseAll(this.#sealed)
    }
    let state: KeptState | undefined
    if (this.#open) {
      const lost = (error: Error) => {
        if (!this.#killed) this.#init.logger.warn(`the last changes of ${this.#name} may be lost: ${error.message}`)
      }
      await Promise.race([this.#drain(lost), killed])
      if (!this.#killed) this.#outbox.keep(this.#name, false)
      state = this.#softState()
      await this.#outbox.settled().catch(lost)
      this.#refuseAll(new UnreachableError('it had to end'))
    } else state = await this.#init.stashed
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
    this.#sealed ??= new UnreachableError(reason)
    this.#refuseAll(this.#open ? this.#sealed : new Moved())
    this.#stopWaiting?.()
  }

  /** Waits for the turns in progress and for the `run` loop. */
  async #drain(lost: (error: Error) => void): Promise<void> {
    const stopped = this.#behaviour.stop().catch(lost)
    await Promise.all(this.#turns.all().map(turn => this.#ends(turn)))
    if (!(await patiently(stopped))) lost(new DeadlineError('its loop does not end when its signal is aborted'))
  }

  #softState(): KeptState | undefined {
    return this.#durable === undefined && !this.#erased ? this.#outbox.committed() : undefined
  }

  sweep(now: number): boolean {
    let waits = 0
    for (const turn of this.#turns.all()) {
      if (turn.settled) continue
      waits++
      if (turn.deadlineAt <= now) this.#leave(turn, () => turn.late())
    }
    return waits > 0
  }

  async #begin(): Promise<void> {
    const { durable, stashed, after } = this.#init
    try {
      await after
      if (this.#sealed !== undefined) throw this.#sealed
      this.#durable = durable?.()
      this.#durable?.onLost(error => this.fail(error))
      const kept = await (this.#durable === undefined ? stashed : this.#durable.open())
      const { state, timers } = splitTimers(kept)
      this.#outbox.open(kept)
      await this.#openBehaviour(state)
      // Whoever failed meanwhile gives back what it has just taken.
      if (this.#sealed !== undefined) throw this.#sealed
      this.#timers.begin(timers)
    } catch (error) {
      this.#ended = true
      this.#durable?.close(false, true)
      this.#refuseAll(this.#killed ? new Moved() : error)
      await this.#behaviour.close().catch(() => {})
      throw error
    }
    // A turn that waits for this is still taken where it is to end at once, and kept like any other.
    this.#open = true
    this.#outbox.durable = this.#durable
    if (this.#ended) return
    this.#behaviour.run()?.then(
      () => this.#effect({ type: 'passivate' }),
      error => this.fail(new CrashedError(`${this.#name}: ${(error as Error).message}`, { cause: error }))
    )
  }

  /** Starts the actor's code, and logs what an operator needs to know about its stored state. */
  async #openBehaviour(state: KeptState | undefined): Promise<void> {
    const { logger } = this.#init
    try {
      const unknown = await this.#behaviour.open(state)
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
      const level = state === undefined || error instanceof ActorError || this.#sealed !== undefined ? 'debug' : 'warn'
      logger[level](`${this.#name} cannot be activated: ${error.message}`)
      throw error
    }
  }

  /** How a turn is named in chains of calls: no other one is, here or elsewhere. */
  #link(id: number): string {
    return `${this.#name}\n${this.id}.${id}`
  }

  /** Nobody waits for the answer any more. A turn that has begun goes on. */
  #leave(turn: Turn, settle: () => void): void {
    if (turn.settled) return
    const waited = this.#mailbox.waiting.includes(turn.id)
    if (waited) this.#carryOut(mailboxStep(this.#mailbox, { type: 'cancelled', id: turn.id }))
    settle()
    if (waited) this.#turns.over(turn)
  }

  async #ends(turn: Turn): Promise<void> {
    await turn.promise.catch(() => {})
    // Its reader is told where the actor went; a stream need not end by itself.
    if (turn.call.streams === true) turn.reject(new Moved())
    if (!turn.over) await patiently(turn.running)
  }

  #carryOut(effects: MailboxEffect[]): void {
    for (const effect of effects) {
      const turn = this.#turns.get(effect.id)
      if (turn === undefined) {
        // Given up while it waited: its place is free.
        if (effect.type === 'turn') this.#carryOut(mailboxStep(this.#mailbox, { type: 'finished', id: effect.id }))
        continue
      }
      if (effect.type === 'turn') turn.running = this.#turn(turn)
      else if (effect.type === 'same') void this.#same(turn, this.#turns.get(effect.first))
      else {
        turn.kept = false
        if (effect.type === 'refuse') {
          turn.reject(refusal(this.#name, effect.reason))
          this.#turns.over(turn)
        } else if (turn.over) this.#turns.forget(turn.id)
      }
    }
  }

  /** Answers a copy of a request as the first one. */
  async #same(turn: Turn, first: Turn | undefined): Promise<void> {
    turn.kept = false
    try {
      if (first === undefined) throw refusal(this.#name, 'forgotten')
      turn.resolve(await first.promise)
    } catch (error) {
      turn.reject(error)
    }
    this.#turns.over(turn)
  }

  async #turn(turn: Turn): Promise<void> {
    const { call } = turn
    let failed = false
    let value: unknown
    try {
      if (!this.#open) await this.#opening
      if (turn.settled) return this.#skip(turn)
      call.timer?.began()
      const result = this.#behaviour.turn(inputOf(turn, [...(call.chain ?? []), this.#link(turn.id)], item => this.#give(turn, item)))
      value = result instanceof Promise ? await result : result
    } catch (error) {
      failed = true
      value = error
    }
    // The caller has been told that the turn was abandoned, and its changes must not be committed.
    if (this.#killed) return
    call.timer?.ended(failed ? (value as Error) : undefined)
    turn.executed = true
    const safe = this.#outbox.keep(turn.what)
    // The next turn may begin on what this one left; no answer leaves before it is safe.
    this.#finished(turn, value instanceof Uint8Array ? value.byteLength : 0)
    try {
      if (safe !== undefined) await safe
    } catch (error) {
      failed = true
      value = error
    }
    if (failed) turn.reject(value)
    else turn.resolve(value)
    this.#turns.over(turn)
  }

  /** Its caller gave up before it could begin. */
  #skip(turn: Turn): void {
    this.#finished(turn, 0)
    this.#turns.over(turn)
  }

  /** Gives the caller an item of its stream, once what that rests on is safe. */
  async #give(turn: Turn, item: Uint8Array | undefined): Promise<boolean> {
    if (item !== undefined && !this.#killed) await this.#outbox.keep(turn.what)
    return await turn.give(item)
  }

  /** Ends the turn in the mailbox. */
  #finished(turn: Turn, bytes: number): void {
    this.lastUsed = performance.now()
    this.#carryOut(mailboxStep(this.#mailbox, { type: 'finished', id: turn.id, bytes }))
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
        // It fails the activation by itself.
        void this.#opening.then(() => this.#outbox.keep(this.#name, false)).catch(() => {})
        break
      case 'next':
        this.#carryOut(mailboxStep(this.#mailbox, { type: 'wanted' }))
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
        // Whoever waits has a new one; streams are read to their end.
        this.#carryOut(mailboxStep(this.#mailbox, { type: 'closed' }))
        void patiently(this.#init.traits.runs ? undefined : this.#turns.quiet()).then(() => this.#effect({ type: 'passivate' }))
        break
      case 'passivate':
        // Not within the turn that asks for it.
        setImmediate(() => {
          if (!this.#ended) this.#init.onEnd?.(undefined)
        })
        break
    }
  }

  /** A turn of the actor's own. */
  #own(method: string, argument: unknown, timer?: TimerTurn): Promise<unknown> {
    const own = { method, argument, from: this.#init.self, caller: this.#name, deadline: 60_000, reply: 'as-is' } as const
    return this.call(timer === undefined ? own : { ...own, timer })
  }

  async #finish(error: Error): Promise<void> {
    this.#ended = true
    mailboxStep(this.#mailbox, { type: 'closed' })
    this.#refuseAll(error)
    await this.#close(true)
  }

  /** Turns under way may have done anything; those that wait have not begun. */
  #refuseAll(error: unknown): void {
    for (const turn of this.#turns.all()) {
      // What waits to be made safe is answered by that.
      if (turn.settled || turn.executed) continue
      const begun = this.#open && this.#mailbox.current.has(turn.id)
      if (begun) turn.reject(new OutcomeUnknownError(`${this.#name} ended within ${turn.call.method}: ${(error as Error).message}`))
      else turn.reject(this.#open ? new Moved() : error)
    }
    this.#turns.clear()
  }

  async #close(failed = false): Promise<void> {
    deadlines.unwatch(this)
    this.#timers.close()
    this.#subscriptions.close(this.#sealed ?? new UnreachableError(`${this.#name} has ended here: subscribe again and it is found`))
    this.#durable?.close(this.#erased, failed || this.#killed)
    try {
      await this.#behaviour.close(this.#killed)
    } catch (error) {
      this.#init.logger.warn(`the end of ${this.#name}: ${(error as Error).message}`)
    }
  }
}
