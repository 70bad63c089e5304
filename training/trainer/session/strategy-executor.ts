import { type Clock, FencedError, pause, type Rng, Timers } from '../../../common/index.ts'
import type { BulkChannel } from '../../../mesh/bulk/index.ts'
import type { CollectiveBackend } from '../../collectives/collective.ts'
import { transferName } from '../../collectives/collective.ts'
import { StrategyRunner } from '../../collectives/runner.ts'
import { bytesOf } from '../../engines/arenas.ts'
import { turnsTaken } from '../../engines/sliced-work.ts'
import { type Slices, silenceMs } from '../../exchange/slices.ts'
import type { ExchangeStrategy, ExecutorEffect, Group, Range, StrategyEvent } from '../../exchange/strategy.ts'
import { rethrowEffectError } from '../../plugins/guarded.ts'
import { type ArithmeticEffect, view } from '../../strategies/arithmetic.ts'
import type { Peers } from '../network/peers.ts'
import { EffectQueue, type EffectQueueInit, isResident } from './effect-queue.ts'
import { Patience, progressOf } from './patience.ts'

/** An optimizer step that the strategy asks for. */
export interface Apply {
  type: 'apply'
  /** It multiplies the learning rate. A scale of 0 only counts the step. */
  scale: number
  /** They are used instead of the `gradients` arena. */
  gradients: Float32Array | undefined
  /** The ranks whose gradients are included, if the step leaves some out. */
  ranks: readonly number[] | undefined
}

/** The effects that change the progress of the run, which the training loop carries out itself. */
export type Update = Apply | { type: 'commit' }

/**
 * The methods through which a strategy acts on its training loop. They are synchronous, because later effects depend on them.
 *
 * The loop normally takes its updates from {@link StrategyExecutor.exchange}. The executor calls `apply` and `commit` only for one that
 * cannot wait for the loop: a step that backup workers finish without this rank, or an update that follows large arithmetic, a copy
 * from a device, a request to settle, or the strategy's request for the next step.
 */
export interface TrainingLoop {
  apply(update: Apply): void
  /** Makes the current state the one that a freeze rolls back to. Only strategies with `rounds` commit. */
  commit?(): void
  /** Called before an effect that may write to the parameters, the optimizer state or the strategy's state. */
  beforeWrite?(): void
  /** Returns a promise if `beforeWrite` would block until then. */
  writable?(): Promise<void> | undefined
  report?(name: string, value: number): void
  /** Called when a send starts. */
  exchangeStarted?(): void
  /** Called when a transfer to or from this trainer has failed. */
  fault(trainer: string, error: Error): void
}

export interface ExecutorInit extends EffectQueueInit {
  loop: TrainingLoop
  peers: Pick<Peers, 'channel' | 'send'>
  clock: Clock
  random: Rng
}

/** A transfer in progress, with the name that its channel uses for it. */
interface Transfer {
  channel: BulkChannel
  name: string
}

/** Runs a strategy for one generation and executes its effects: transfers over bulk channels, arithmetic on the arenas, and timers. */
export class StrategyExecutor {
  readonly #strategy: ExchangeStrategy<any>
  readonly #state: unknown
  readonly #init: ExecutorInit
  readonly #timers: Timers
  readonly #transfers = new Map<string, Transfer>()
  /** It is undefined before the start and after the freeze. */
  #runner: StrategyRunner | undefined
  #generation = 0
  /** The step whose gradients the strategy is waiting for. */
  #requested: number | undefined
  #wakeLoop = () => {}
  readonly #queue: EffectQueue
  /** The error of an effect, after which no other runs. */
  #failure: unknown
  /** How long a peer may take for its arithmetic. It is 0 for a small model. */
  #silenceMs = 0
  readonly #expiredTimers = new Set<string>()
  /** For each timer that awaits transfers: those that were open when it first expired, and their progress when it last did. */
  readonly #patientTimers = new Map<string, { delay: number; transfers?: Transfer[]; progress?: number }>()

  constructor(strategy: ExchangeStrategy<any>, state: unknown, init: ExecutorInit) {
    this.#strategy = strategy
    this.#state = state
    this.#init = init
    this.#timers = new Timers(init.clock, id => this.#expired(id))
    this.#queue = new EffectQueue(init, {
      execute: effect => this.#execute(effect),
      beforeWrite: () => init.loop.beforeWrite?.(),
      writable: () => init.loop.writable?.(),
      failed: error => {
        this.#failure ??= error
        this.#wakeLoop()
      }
    })
  }

  /** Whether the strategy waits for this trainer's own gradients. That includes evaluations, checkpoints and copies from a device. */
  get computing(): boolean {
    return this.#requested !== undefined || this.hasEffects
  }

  /** Whether effects are running, or wait for a copy from the device. */
  get hasEffects(): boolean {
    return !this.#queue.isEmpty && this.#failure === undefined
  }

  /** Calls `action` when no arithmetic is under way, which is usually at once. The state is whole until it awaits anything. */
  betweenEvents<T>(action: () => T | Promise<T>): Promise<T> {
    const attempt = async () => await action()
    return new Promise(resolve => this.#queue.betweenEvents(() => resolve(attempt())))
  }

  /** Runs other work on the arenas after the effects so far. Events wait for it. */
  addWork(slices: Slices): void {
    if (this.#failure !== undefined) throw this.#failure
    this.#queue.add({ type: 'slices', slices })
  }

  /** Lets {@link TrainingLoop.apply} leave its arithmetic to the executor, which runs it before any other effect. */
  addToUpdate(effect: ArithmeticEffect): void {
    this.#queue.insert(effect)
  }

  /**
   * Waits until the strategy asks for a step, which the loop must answer with `gradients` or `idle`. It is undefined after the freeze.
   *
   * @throws the error of an effect, or of a copy from the device
   */
  async nextStep(): Promise<number | undefined> {
    while (this.#runner !== undefined && this.#requested === undefined && this.#failure === undefined) await this.#woken()
    if (this.#queue.isRunning) await this.betweenEvents(() => {})
    if (this.#runner !== undefined && this.#failure !== undefined) rethrowEffectError(this.#strategy, this.#failure)
    return this.#requested
  }

  /**
   * Gives the strategy the gradients of the requested step, and runs its exchange until it asks for the next step or is frozen.
   *
   * Whenever events have arrived, it yields an iterable that runs their effects and pauses at each update. The loop must consume that
   * without awaiting anything, so that a freeze or a checkpoint never sees only some of the effects of an event.
   */
  async *exchange(gradients: Extract<StrategyEvent, { type: 'gradients' }>): AsyncGenerator<Iterable<Update>> {
    const runner = this.#runner
    if (runner === undefined) return
    const begin = () => {
      runner.onQueued = () => this.#wakeLoop()
      this.event(gradients)
    }
    try {
      if (this.#queue.isRunning) await this.betweenEvents(begin)
      else begin()
      while (this.#runner !== undefined && this.#failure === undefined) {
        if (runner.pending) yield this.#updates(runner)
        else if (this.#requested === undefined) await this.#woken()
        else return
      }
    } finally {
      runner.onQueued = undefined
    }
  }

  *#updates(runner: StrategyRunner): Generator<Update> {
    try {
      for (const effect of runner.effects()) {
        if ((effect.type !== 'apply' && effect.type !== 'commit') || !this.#queue.isDue(effect)) this.#queue.add(effect)
        else yield effect.type === 'apply' ? this.#applyOf(effect) : effect
      }
    } catch (error) {
      rethrowEffectError(this.#strategy, error)
    }
  }

  #woken(): Promise<void> {
    return new Promise(resolve => {
      this.#wakeLoop = resolve
    })
  }

  /** Asks the loop for a step, unless a request is open already. */
  requestStep(step: number): void {
    if (this.#runner !== undefined) this.#requested ??= step
    this.#wakeLoop()
  }

  /** Returns the part of the strategy's state that a checkpoint must hold. */
  checkpoint(): unknown {
    return this.#strategy.checkpoint(this.#state)
  }

  /**
   * Asks the strategy to wind down, and waits until this trainer has no update in flight or still to send, or until it is frozen.
   *
   * @param timeoutMs - bounds a wait without progress, because an update that a dead peer holds is lost anyway
   */
  async settle(type: 'drain' | 'leave', signal: AbortSignal, timeoutMs = Number.POSITIVE_INFINITY): Promise<void> {
    const { clock } = this.#init
    const channels = () => [...this.#transfers.values()].map(({ channel }) => channel)
    const progress = () => (this.#silenceMs > 0 ? turnsTaken() + progressOf(channels()) : 0)
    const patience = new Patience(clock, timeoutMs + this.#silenceMs, progress)
    this.event({ type })
    // The strategy takes its effects for done, also while they wait in the queue.
    const isSettled = () => this.#failure !== undefined || (this.#queue.isEmpty && this.#strategy.settled(this.#state))
    // The pause rejects only when the session ends. The session freezes this executor first, which ends the loop.
    while (this.#runner && !isSettled() && !patience.isOver()) await pause(clock, 20, signal).catch(() => {})
  }

  /** Starts the generation after `step` applied steps. The arenas must hold its starting state. @param backend - by default, channels */
  start(group: Group, step: number, backend?: CollectiveBackend): void {
    const { clock, random } = this.#init
    const executor = { env: () => ({ now: clock.now(), random }), execute: (effect: ExecutorEffect) => this.#queue.add(effect) }
    this.#generation = group.generation
    this.#runner = new StrategyRunner(this.#strategy, this.#state, executor, backend && this.#inOrder(backend))
    this.#silenceMs = silenceMs(group.size)
    this.#deliver({ type: 'group', group, step })
  }

  /** A native collective reads the arena itself, so it must not begin before the effects that write its contribution. */
  #inOrder(backend: CollectiveBackend): CollectiveBackend {
    return {
      usesChannels: backend.usesChannels,
      create: (init, listener) => {
        const collective = backend.create(init, listener)
        return {
          contribute: from => this.#queue.add({ type: 'call', run: () => collective.contribute(from) }),
          transferred: id => collective.transferred?.(id) ?? false
        }
      }
    }
  }

  /**
   * Permanently stops the generation. When it returns, its timers and transfers are cancelled, no transfer touches an arena, and events are
   * ignored. The session must stop a native backend itself. Call it {@link betweenEvents}, or it blocks until the arithmetic is done.
   */
  freeze(): void {
    this.#queue.close()
    this.#deliver({ type: 'freeze' })
    this.#queue.close()
    this.#runner = undefined
    this.#requested = undefined
    this.#wakeLoop()
    this.#timers.clear()
    this.#cancel([...this.#transfers.keys()])
  }

  /** Passes an event to the strategy and executes the resulting effects. During an {@link exchange}, that does it a moment later. */
  event(event: StrategyEvent): void {
    if (event.type === 'gradients' || event.type === 'idle') this.#requested = undefined
    this.#queue.betweenEvents(() => this.#deliver(event))
  }

  #deliver(event: StrategyEvent): void {
    try {
      this.#runner?.deliver(event)
      // The callers of these events read the strategy's state right afterwards.
      if (event.type === 'freeze' || event.type === 'drain' || event.type === 'leave') this.#runner?.flush()
    } catch (error) {
      rethrowEffectError(this.#strategy, error)
    }
  }

  #execute(effect: Exclude<ExecutorEffect, ArithmeticEffect>): void {
    const { loop, peers } = this.#init
    switch (effect.type) {
      case 'receive':
        if (isResident(effect.into.arena) || effect.into.arena === 'state') loop.beforeWrite?.()
        this.#transfer('receive', effect.id, effect.from, effect.into)
        break
      case 'send':
        loop.exchangeStarted?.()
        this.#transfer('send', effect.id, effect.to, effect.range)
        break
      case 'apply':
        loop.apply(this.#applyOf(effect))
        break
      case 'commit':
        loop.commit?.()
        break
      case 'compute':
        this.requestStep(effect.step)
        break
      case 'message':
        peers.send(effect.to, { type: 'strategy', generation: this.#generation, body: effect.body })
        break
      case 'cancel':
        this.#cancel([`receive ${effect.id}`, `send ${effect.id}`])
        break
      case 'report':
        loop.report?.(effect.name, effect.value)
        break
      case 'setTimer':
      case 'cancelTimer':
        this.#setTimer(effect)
        break
    }
  }

  #applyOf({ scale = 1, from, ranks }: Extract<ExecutorEffect, { type: 'apply' }>): Apply {
    return { type: 'apply', scale, gradients: from && view(this.#init.arenas, from), ranks }
  }

  #setTimer(effect: Extract<ExecutorEffect, { type: 'setTimer' | 'cancelTimer' }>): void {
    const { id } = effect
    this.#patientTimers.delete(id)
    this.#expiredTimers.delete(id)
    if (effect.type === 'setTimer' && effect.awaitsTransfers && this.#silenceMs > 0) {
      const delay = effect.delay + this.#silenceMs
      this.#patientTimers.set(id, { delay })
      this.#timers.set(id, delay)
    } else this.#timers.apply(effect)
  }

  #expired(id: string): void {
    const timer = this.#patientTimers.get(id)
    if (timer !== undefined) {
      const open = new Set(this.#transfers.values())
      timer.transfers = (timer.transfers ?? [...open]).filter(transfer => open.has(transfer))
      const before = timer.progress
      timer.progress = progressOf(timer.transfers.map(({ channel }) => channel))
      if (timer.transfers.length > 0 && timer.progress !== before) {
        this.#timers.set(id, timer.delay)
        return
      }
    }
    // The effects that are under way may still cancel it.
    this.#expiredTimers.add(id)
    this.#queue.betweenEvents(() => this.#expiredTimers.delete(id) && this.#deliver({ type: 'timer', id }))
  }

  /** Cancels transfers by name. Abort signals would add a cost to every transfer. */
  #cancel(keys: string[]): void {
    const transfers = keys.flatMap(key => this.#transfers.get(key) ?? [])
    for (const key of keys) this.#transfers.delete(key)
    for (const [channel, own] of Map.groupBy(transfers, transfer => transfer.channel)) {
      const names = new Set(own.map(transfer => transfer.name))
      channel.cancel(name => names.has(name))
    }
  }

  #transfer(role: 'receive' | 'send', id: string, peer: string, range: Range): void {
    const { loop, peers, arenas, device } = this.#init
    const channel = peers.channel(peer)
    if (channel === undefined) {
      // The event is deferred, because a strategy must not receive one in the middle of its own effects.
      queueMicrotask(() => this.event({ type: 'failed', id }))
      loop.fault(peer, new Error(`no channel to ${peer}`))
      return
    }
    const key = `${role} ${id}`
    const transfer = { channel, name: transferName(this.#generation, id) }
    this.#transfers.set(key, transfer)
    // Transfers are compared by identity, because after a freeze or a cancellation the same id may name another transfer.
    const ends = () => this.#transfers.get(key) === transfer && this.#transfers.delete(key)
    const completed = () => {
      if (!ends()) return
      if (role === 'receive' && isResident(range.arena)) device?.changed([range.arena])
      this.#deliver({ type: role === 'send' ? 'sent' : 'landed', id })
    }
    const failed = (error: Error) => {
      if (!ends()) return
      this.#deliver({ type: 'failed', id })
      if (!(error instanceof FencedError)) loop.fault(peer, error)
    }
    channel[role](transfer.name, bytesOf(view(arenas, range))).then(
      () => this.#queue.betweenEvents(completed),
      error => this.#queue.betweenEvents(() => failed(error))
    )
  }
}
