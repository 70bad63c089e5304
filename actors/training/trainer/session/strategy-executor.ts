import { type Clock, FencedError, pause, type Rng, Timers } from '../../../../common/index.ts'
import type { BulkChannel } from '../../../../mesh/bulk/index.ts'
import type { CollectiveBackend } from '../../collectives/collective.ts'
import { transferName } from '../../collectives/collective.ts'
import { StrategyRunner } from '../../collectives/runner.ts'
import { bytesOf } from '../../engines/arenas.ts'
import type { ExchangeStrategy, ExecutorEffect, Group, Range, StrategyEvent } from '../../exchange/strategy.ts'
import { rethrowEffectError } from '../../plugins/guarded.ts'
import { type Arenas, isArithmetic, runArithmetic, view } from '../../strategies/arithmetic.ts'
import type { Peers } from '../network/peers.ts'
import type { DeviceSync } from '../run/device-sync.ts'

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
 * cannot wait for the loop: a step that backup workers finish without this rank, or an update that follows a copy from a device, a request
 * to settle, or the strategy's request for the next step.
 */
export interface TrainingLoop {
  apply(update: Apply): void
  /** Makes the current state the one that a freeze rolls back to. Only strategies with `rounds` commit. */
  commit?(): void
  /** Called before an effect that may write to the parameters, the optimizer state or the strategy's state. */
  beforeWrite?(): void
  report?(name: string, value: number): void
  /** Called when a send starts. */
  exchangeStarted?(): void
  /** Called when a transfer to or from this trainer has failed. */
  fault(trainer: string, error: Error): void
}

export interface ExecutorInit {
  loop: TrainingLoop
  peers: Pick<Peers, 'channel' | 'send'>
  /** The memory that the strategy's ranges refer to. The trainer owns it. */
  arenas: Arenas
  /** Needed if the parameters and the optimizer state can be on a device. */
  device?: Pick<DeviceSync, 'current' | 'toHost' | 'changed'>
  clock: Clock
  random: Rng
}

/** A transfer in progress, with the name that its channel uses for it. */
interface Transfer {
  channel: BulkChannel
  name: string
}

const isState = (arena: unknown) => arena === 'parameters' || arena === 'optimizer'

/** Whether an effect accesses the parameters or the optimizer state on the host. */
function needsState(effect: ExecutorEffect): boolean {
  const operands: unknown[] = effect.type === 'kernel' ? [effect.into, ...effect.inputs] : Object.values(effect)
  return effect.type === 'commit' || operands.some(value => isState((value as Partial<Range> | undefined)?.arena))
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
  /** The effects that wait, in order, because the first of them needs state that is being copied from the device. */
  #deferred: ExecutorEffect[] | undefined
  /** Set if that copy has failed. */
  #failure: Error | undefined

  constructor(strategy: ExchangeStrategy<any>, state: unknown, init: ExecutorInit) {
    this.#strategy = strategy
    this.#state = state
    this.#init = init
    this.#timers = new Timers(init.clock, id => this.event({ type: 'timer', id }))
  }

  /** Whether the strategy waits for this trainer's own gradients. That includes evaluations, checkpoints and copies from a device. */
  get computing(): boolean {
    return this.#requested !== undefined || this.#deferred !== undefined
  }

  /**
   * Waits until the strategy asks for a step, which the loop must answer with `gradients` or `idle`. It is undefined after the freeze.
   *
   * @throws the engine's error if state could not be copied from the device
   */
  async nextStep(): Promise<number | undefined> {
    while (this.#runner !== undefined && this.#requested === undefined) {
      if (this.#failure !== undefined) throw this.#failure
      await this.#woken()
    }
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
    runner.onQueued = () => this.#wakeLoop()
    try {
      this.event(gradients)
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
        if (effect.type !== 'apply' && effect.type !== 'commit') this.#execute(effect)
        else if (!this.#defer(effect)) yield effect.type === 'apply' ? this.#applyOf(effect) : effect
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
   * @param timeoutMs - bounds the wait, because an update that a dead peer holds is lost anyway
   */
  async settle(type: 'drain' | 'leave', signal: AbortSignal, timeoutMs = Number.POSITIVE_INFINITY): Promise<void> {
    const { clock } = this.#init
    const until = clock.now() + timeoutMs
    this.event({ type })
    // The strategy takes its effects for done, also while they wait for a copy from the device.
    const isSettled = () => this.#failure !== undefined || (this.#deferred === undefined && this.#strategy.settled(this.#state))
    // The pause rejects only when the session ends. The session freezes this executor first, which ends the loop.
    while (this.#runner && !isSettled() && clock.now() < until) await pause(clock, 20, signal).catch(() => {})
  }

  /** Starts the generation after `step` applied steps. The arenas must hold its starting state. @param backend - by default, channels */
  start(group: Group, step: number, backend?: CollectiveBackend): void {
    const { clock, random } = this.#init
    const executor = { env: () => ({ now: clock.now(), random }), execute: (effect: ExecutorEffect) => this.#execute(effect) }
    this.#generation = group.generation
    this.#runner = new StrategyRunner(this.#strategy, this.#state, executor, backend)
    this.event({ type: 'group', group, step })
  }

  /**
   * Permanently stops the generation. When it returns, its timers and transfers are cancelled, no transfer touches an arena, and events are
   * ignored. The session must stop a native backend itself.
   */
  freeze(): void {
    this.#deferred = undefined
    this.event({ type: 'freeze' })
    this.#runner = undefined
    this.#requested = undefined
    this.#wakeLoop()
    this.#timers.clear()
    this.#cancel([...this.#transfers.keys()])
  }

  /** Passes an event to the strategy and executes the resulting effects. During an {@link exchange}, that does it a moment later. */
  event(event: StrategyEvent): void {
    if (event.type === 'gradients' || event.type === 'idle') this.#requested = undefined
    try {
      this.#runner?.deliver(event)
      // The callers of these events read the strategy's state right afterwards.
      if (event.type === 'freeze' || event.type === 'drain' || event.type === 'leave') this.#runner?.flush()
    } catch (error) {
      rethrowEffectError(this.#strategy, error)
    }
  }

  #execute(effect: ExecutorEffect): void {
    const { loop, peers, arenas, device } = this.#init
    if (this.#defer(effect)) return
    if (isArithmetic(effect)) {
      loop.beforeWrite?.()
      runArithmetic(effect, arenas)
      if (isState(effect.into.arena)) device?.changed([effect.into.arena])
      return
    }
    switch (effect.type) {
      case 'receive':
        if (isState(effect.into.arena) || effect.into.arena === 'state') loop.beforeWrite?.()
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
        this.#timers.apply(effect)
        break
    }
  }

  #applyOf({ scale = 1, from, ranks }: Extract<ExecutorEffect, { type: 'apply' }>): Apply {
    return { type: 'apply', scale, gradients: from && view(this.#init.arenas, from), ranks }
  }

  /** Holds an effect back if it, or an earlier one, needs state that is on the device. Returns whether it did. */
  #defer(effect: ExecutorEffect): boolean {
    const { device } = this.#init
    if (device?.current === false && this.#deferred === undefined && needsState(effect)) this.#deferUntil(device.toHost())
    this.#deferred?.push(effect)
    return this.#deferred !== undefined
  }

  /** Holds effects back until `copied` resolves. They then run without a pause, so a freeze discards either all of them or none. */
  #deferUntil(copied: Promise<void>): void {
    const effects: ExecutorEffect[] = []
    this.#deferred = effects
    copied
      .then(() => {
        if (this.#deferred !== effects) return
        this.#deferred = undefined
        for (const effect of effects) this.#execute(effect)
      })
      .catch(error => {
        this.#failure = error
        this.#wakeLoop()
      })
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
    channel[role](transfer.name, bytesOf(view(arenas, range))).then(
      () => {
        if (!ends()) return
        if (role === 'receive' && isState(range.arena)) device?.changed([range.arena])
        this.event({ type: role === 'send' ? 'sent' : 'landed', id })
      },
      error => {
        if (!ends()) return
        this.event({ type: 'failed', id })
        if (!(error instanceof FencedError)) loop.fault(peer, error)
      }
    )
  }
}
