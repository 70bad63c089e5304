import { type Clock, type Env, FencedError, type Logger, pause, type Rng, Timers } from '../../../../common/index.ts'
import type { BulkChannel } from '../../../../mesh/bulk/index.ts'
import type { LaneSlice, SumSlice } from '../../../../native/index.ts'
import {
  type Arenas,
  carryOut,
  type ExchangeStrategy,
  type Group,
  isArithmetic,
  type Range,
  type StrategyEffect,
  type StrategyEvent,
  view
} from '../../strategies/index.ts'
import { bytesOf } from '../arenas.ts'

/** What the driver asks of the trainer around it. */
export interface ExchangePorts {
  clock: Clock
  random: Rng
  logger: Logger
  /** The channel to a trainer of the group, if it stands. */
  channel(trainer: string): BulkChannel | undefined
  /** The memory behind the ranges; the trainer owns it. */
  readonly arenas: Arenas
  /** Compute the gradients of `step`; ends with {@link StrategyExecutor.event} `gradients`. */
  compute(generation: number, step: number): void
  /**
   * Apply arena `gradients` to arena `parameters`, at once, at `scale` times the rate; 0: only count the step.
   *
   * @param of.gradients - in the place of the arena  @param of.ranks - whose they are, where not all ranks count
   */
  apply(step: number, scale: number, of: { gradients?: Float32Array; ranks?: readonly number[] }): void
  /** What a freeze goes back to is the state as it now is; only strategies with `rounds` say it. */
  commit?(step: number): void
  /** Sums over memory that ranks share, where the group has `shared`; see effect `sum`. @param ended - as in native/shm-allreduce.ts */
  sum?(range: Range, slices: SumSlice[], ended: (error?: Error) => void): void
  /** Sums over lanes, where the group has `lanes`; see effect `allreduce`. */
  allreduce?(slices: LaneSlice[], ended: (error?: Error) => void): void
  /** A transfer to a peer begins, or a sum. */
  onSend?(): void
  message(trainer: string, body: Uint8Array): void
  report(name: string, value: number): void
  /** A transfer with this trainer cannot go on. */
  fault(trainer: string, error: Error): void
}

/** A transfer under way, by the name that its channel knows. */
interface Transfer {
  channel: BulkChannel
  name: string
}

/** Carries out what a strategy's core asks for: transfers over bulk channels, arithmetic on the arenas, timers. */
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

  /** What a checkpoint must hold of the strategy. */
  checkpoint(): unknown {
    return this.#strategy.checkpoint(this.#state)
  }

  /**
   * Lets the strategy end: waits until nothing of this trainer is on its way or owed.
   *
   * @param patience - ms; a share that a dead peer holds is lost anyway
   */
  async settle(type: 'drain' | 'leave', signal: AbortSignal, patience = Number.POSITIVE_INFINITY): Promise<void> {
    const { clock } = this.#ports
    const until = clock.now() + patience
    this.event({ type })
    while (!this.#frozen && !this.#strategy.settled(this.#state) && clock.now() < until) await pause(clock, 20, signal).catch(() => {})
  }

  /** Begins a generation after `step` applied steps. */
  start(group: Group, step: number): void {
    this.#reset()
    this.#generation = group.generation
    this.#frozen = false
    this.event({ type: 'group', group, step })
  }

  /** Stops the generation for good: when this returns nothing more of it is applied and no transfer touches an arena. */
  freeze(): void {
    if (this.#frozen) return
    this.event({ type: 'freeze' })
    this.#frozen = true
    this.#reset()
  }

  event(event: StrategyEvent): void {
    if (this.#frozen) return
    if (event.type === 'gradients' || event.type === 'idle') this.#computing = false
    this.#queue.push(event)
    if (this.#running) return
    this.#running = true
    try {
      for (let next = this.#queue.shift(); next !== undefined; next = this.#queue.shift()) {
        const env: Env = { now: this.#ports.clock.now(), random: this.#ports.random }
        for (const effect of this.#strategy.step(this.#state, next, env)) this.#carryOut(effect)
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

  #carryOut(effect: StrategyEffect): void {
    const ports = this.#ports
    if (isArithmetic(effect)) {
      carryOut(effect, ports.arenas)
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
        ports.sum!(effect.range, effect.slices, this.#endOf(effect.id))
        break
      case 'allreduce':
        ports.onSend?.()
        ports.allreduce!(effect.slices, this.#endOf(effect.id))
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

  /** What tells the strategy of a sum's end, unless its generation is over. */
  #endOf(id: string): (error?: Error) => void {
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
      // Later, because a core is told nothing in the middle of its own effects.
      queueMicrotask(() => this.event({ type: 'failed', id }))
      this.#ports.fault(peer, new Error(`no channel to ${peer}`))
      return
    }
    const key = `${role} ${id}`
    const transfer = { channel, name: transferName(this.#generation, id) }
    this.#transfers.set(key, transfer)
    // Compared by identity: after a freeze or a cancel the same id may name another transfer.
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

/** By their names and not by signals, which every transfer would pay for. */
function cancel(transfers: Iterable<Transfer>): void {
  for (const [channel, own] of Map.groupBy(transfers, transfer => transfer.channel)) {
    const names = new Set(own.map(transfer => transfer.name))
    channel.cancel(name => names.has(name))
  }
}

/** Transfers of one generation begin with its number, so that a channel can forget them all at once. */
export function transferName(generation: number, id: string): string {
  return `${generation}:${id}`
}
