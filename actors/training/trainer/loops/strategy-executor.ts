import { type Clock, type Env, FencedError, type Logger, pause, type Rng, Timers } from '../../../../common/index.ts'
import type { BulkChannel } from '../../../../mesh/bulk/index.ts'
import type { LaneSlice, SumSlice } from '../../../../native/index.ts'
import {
  type Arenas,
  type ExchangeStrategy,
  type Group,
  isArithmetic,
  type Range,
  runArithmetic,
  type StrategyEffect,
  type StrategyEvent,
  view
} from '../../strategies/index.ts'
import { bytesOf } from '../arenas.ts'

/** What a {@link StrategyExecutor} needs from its session. */
export interface ExchangePorts {
  clock: Clock
  random: Rng
  logger: Logger
  /** Returns the channel to a trainer of the group, if it is open. */
  channel(trainer: string): BulkChannel | undefined
  /** The memory that the strategy's ranges refer to. The trainer owns it. */
  readonly arenas: Arenas
  /** Starts computing the gradients of `step`. The session answers with a `gradients` or `idle` event. */
  compute(generation: number, step: number): void
  /**
   * Synchronously applies the gradients to the parameters, at `scale` times the learning rate. A scale of 0 only counts the step.
   *
   * @param of.gradients - used instead of the `gradients` arena
   * @param of.ranks - the ranks whose gradients are included, if the step leaves some out
   */
  apply(step: number, scale: number, of: { gradients?: Float32Array; ranks?: readonly number[] }): void
  /** Makes the current state the one that a freeze rolls back to. Only strategies with `rounds` commit. */
  commit?(step: number): void
  /** Runs a shared-memory allreduce (effect `sum`) if the group has `shared`. See native/shm-allreduce.ts for `ended`. */
  sum?(range: Range, slices: SumSlice[], ended: (error?: Error) => void): void
  /** Runs a native TCP allreduce (effect `allreduce`) if the group has `lanes`. */
  allreduce?(slices: LaneSlice[], ended: (error?: Error) => void): void
  /** Called when a send or a native allreduce starts. */
  onSend?(): void
  message(trainer: string, body: Uint8Array): void
  report(name: string, value: number): void
  /** Called when a transfer to or from this trainer has failed. */
  fault(trainer: string, error: Error): void
}

/** A transfer in progress, with the name that its channel uses for it. */
interface Transfer {
  channel: BulkChannel
  name: string
}

/** Runs a strategy's state machine and executes its effects: transfers over bulk channels, arithmetic on the arenas, and timers. */
export class StrategyExecutor {
  readonly #strategy: ExchangeStrategy<any>
  readonly #state: unknown
  readonly #ports: ExchangePorts
  readonly #timers: Timers
  readonly #queue: StrategyEvent[] = []
  #transfers = new Map<string, Transfer>()
  #generation = 0
  #running = false
  #frozen = true
  #computing = false

  constructor(strategy: ExchangeStrategy<any>, state: unknown, ports: ExchangePorts) {
    this.#strategy = strategy
    this.#state = state
    this.#ports = ports
    this.#timers = new Timers(ports.clock, id => this.event({ type: 'timer', id }))
  }

  /** Whether the strategy waits for this trainer's own gradients. That includes the evaluations and checkpoints between two steps. */
  get computing(): boolean {
    return this.#computing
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
    const { clock } = this.#ports
    const until = clock.now() + timeoutMs
    this.event({ type })
    // The pause rejects only when the session ends. The session freezes this executor first, which ends the loop.
    while (!this.#frozen && !this.#strategy.settled(this.#state) && clock.now() < until) await pause(clock, 20, signal).catch(() => {})
  }

  /** Starts a generation in which `step` steps have already been applied. The arenas must hold its starting state. */
  start(group: Group, step: number): void {
    this.#reset()
    this.#generation = group.generation
    this.#frozen = false
    this.event({ type: 'group', group, step })
  }

  /**
   * Permanently stops the current generation. When it returns, the generation's timers and transfers are cancelled, no transfer touches an
   * arena, and events are ignored until the next {@link start}. The session must stop a native allreduce itself.
   */
  freeze(): void {
    if (this.#frozen) return
    this.event({ type: 'freeze' })
    this.#frozen = true
    this.#reset()
  }

  /** Passes an event to the strategy and executes the resulting effects. An event that an effect raises waits until the others have run. */
  event(event: StrategyEvent): void {
    if (this.#frozen) return
    if (event.type === 'gradients' || event.type === 'idle') this.#computing = false
    this.#queue.push(event)
    if (this.#running) return
    this.#running = true
    try {
      for (let next = this.#queue.shift(); next !== undefined; next = this.#queue.shift()) {
        const env: Env = { now: this.#ports.clock.now(), random: this.#ports.random }
        for (const effect of this.#strategy.step(this.#state, next, env)) this.#execute(effect)
      }
    } finally {
      this.#running = false
    }
  }

  #reset(): void {
    this.#timers.clear()
    this.#computing = false
    const transfers = this.#transfers
    this.#transfers = new Map()
    cancel(transfers.values())
    this.#queue.length = 0
  }

  #execute(effect: StrategyEffect): void {
    const ports = this.#ports
    if (isArithmetic(effect)) {
      runArithmetic(effect, ports.arenas)
      return
    }
    switch (effect.type) {
      case 'receive':
        this.#transfer('receive', effect.id, effect.from, effect.into)
        break
      case 'send':
        ports.onSend?.()
        this.#transfer('send', effect.id, effect.to, effect.range)
        break
      case 'sum':
        ports.onSend?.()
        ports.sum!(effect.range, effect.slices, this.#completionCallback(effect.id))
        break
      case 'allreduce':
        ports.onSend?.()
        ports.allreduce!(effect.slices, this.#completionCallback(effect.id))
        break
      case 'apply':
        ports.apply(effect.step, effect.scale ?? 1, {
          ...(effect.from && { gradients: view(ports.arenas, effect.from) }),
          ...(effect.ranks && { ranks: effect.ranks })
        })
        break
      case 'commit':
        ports.commit?.(effect.step)
        break
      case 'compute':
        this.#computing = true
        ports.compute(effect.generation, effect.step)
        break
      case 'message':
        ports.message(effect.to, effect.body)
        break
      case 'cancel':
        this.#cancel(effect.id)
        break
      case 'report':
        ports.report(effect.name, effect.value)
        break
      case 'setTimer':
        this.#timers.set(effect.id, effect.delay)
        break
      case 'cancelTimer':
        this.#timers.cancel(effect.id)
        break
    }
  }

  /** Returns a callback that reports the end of a native allreduce to the strategy, unless its generation has ended by then. */
  #completionCallback(id: string): (error?: Error) => void {
    const transfers = this.#transfers
    return error => {
      if (transfers === this.#transfers) this.event({ type: error === undefined ? 'landed' : 'failed', id })
    }
  }

  #cancel(id: string): void {
    const keys = [`receive ${id}`, `send ${id}`]
    cancel(keys.flatMap(key => this.#transfers.get(key) ?? []))
    for (const key of keys) this.#transfers.delete(key)
  }

  #transfer(role: 'receive' | 'send', id: string, peer: string, range: Range): void {
    const channel = this.#ports.channel(peer)
    if (channel === undefined) {
      // The event is deferred, because a strategy must not receive one in the middle of its own effects.
      queueMicrotask(() => this.event({ type: 'failed', id }))
      this.#ports.fault(peer, new Error(`no channel to ${peer}`))
      return
    }
    const key = `${role} ${id}`
    const transfer = { channel, name: transferName(this.#generation, id) }
    this.#transfers.set(key, transfer)
    // Transfers are compared by identity, because after a freeze or a cancellation the same id may name another transfer.
    const ends = () => this.#transfers.get(key) === transfer && this.#transfers.delete(key)
    channel[role](transfer.name, bytesOf(view(this.#ports.arenas, range))).then(
      () => {
        if (ends()) this.event({ type: role === 'send' ? 'sent' : 'landed', id })
      },
      error => {
        if (!ends()) return
        this.event({ type: 'failed', id })
        if (!(error instanceof FencedError)) this.#ports.fault(peer, error)
      }
    )
  }
}

/** Cancels transfers by name. Abort signals would add a cost to every transfer. */
function cancel(transfers: Iterable<Transfer>): void {
  for (const [channel, own] of Map.groupBy(transfers, transfer => transfer.channel)) {
    const names = new Set(own.map(transfer => transfer.name))
    channel.cancel(name => names.has(name))
  }
}

/** Prefixes a transfer's id with its generation, so that a channel can cancel all transfers of a generation at once. */
export function transferName(generation: number, id: string): string {
  return `${generation}:${id}`
}
