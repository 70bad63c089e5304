import { type Env, invariant } from '../../common/index.ts'
import type { ArenaSizes, ExchangeStrategy, ExecutorEffect, Group, GroupLayout, StrategyEvent } from '../exchange/strategy.ts'
import { channelBackend, receiveBufferSize } from './channels.ts'
import type { Collective, CollectiveBackend } from './collective.ts'
import { algorithmNamed, reductionShapeOf } from './schedules.ts'

/** Runs a strategy's state machine. It passes the strategy's allreduces to collectives and all other effects to an executor. */
export class StrategyRunner {
  /** While this is set, `deliver` only queues an event and calls it. Whoever set it takes the {@link effects}. */
  onQueued: (() => void) | undefined
  readonly #strategy: ExchangeStrategy<any>
  readonly #state: unknown
  readonly #backend: CollectiveBackend
  readonly #executor: { env(): Env; execute(effect: ExecutorEffect): void }
  readonly #collectives = new Map<string, Collective>()
  readonly #queue: StrategyEvent[] = []
  #running = false

  constructor(
    strategy: ExchangeStrategy<any>,
    state: unknown,
    executor: { env(): Env; execute(effect: ExecutorEffect): void },
    backend = channelBackend
  ) {
    this.#strategy = strategy
    this.#state = state
    this.#executor = executor
    this.#backend = backend
  }

  /** Handles an event. One that an effect raises waits until the other effects have run. A freeze discards the events that wait. */
  deliver(event: StrategyEvent): void {
    if (event.type === 'freeze') this.#queue.length = 0
    this.#queue.push(event)
    if (this.onQueued === undefined) this.flush()
    else this.onQueued()
  }

  /** Whether any event waits to be handled. */
  get pending(): boolean {
    return this.#queue.length > 0
  }

  /** Handles the events that wait, and passes their effects to the executor. */
  flush(): void {
    for (const effect of this.effects()) this.#executor.execute(effect)
  }

  /** Handles the events that wait, and yields their effects. The caller must run each effect before it takes the next. */
  *effects(): Generator<ExecutorEffect> {
    if (this.#running) return
    this.#running = true
    try {
      for (let next = this.#queue.shift(); next !== undefined; next = this.#queue.shift()) yield* this.#handle(next)
    } finally {
      this.#running = false
    }
  }

  *#handle(event: StrategyEvent): Generator<ExecutorEffect> {
    if (event.type === 'group' || event.type === 'freeze') this.#collectives.clear()
    if (event.type === 'group') this.#createCollectives(event.group, event.step)
    if (event.type === 'landed' || event.type === 'sent') {
      for (const collective of this.#collectives.values()) if (collective.transferred?.(event.id)) return
    }
    for (const effect of this.#strategy.step(this.#state, event, this.#executor.env())) {
      if (effect.type !== 'allreduce') yield effect
      else {
        const collective = this.#collectives.get(effect.id)
        invariant(collective !== undefined, 'a strategy asks only for allreduces that it has declared')
        collective.contribute(effect.from)
      }
    }
  }

  #createCollectives(group: Group, step: number): void {
    const { members, rank, buckets = [0] } = group
    const common = { trainers: members.map(m => m.trainer), rank, buckets, execute: (e: ExecutorEffect) => this.#executor.execute(e) }
    for (const plan of planAllreduces(this.#strategy, this.#state, group, group.generation, step, this.#backend.usesChannels).plans) {
      const { id } = plan
      const listener = {
        summed: (from: number) => from === 0 && this.deliver({ type: 'landed', id }),
        released: () => this.deliver({ type: 'sent', id })
      }
      this.#collectives.set(id, this.#backend.create({ ...common, ...plan }, listener))
    }
  }
}

/** Chooses the algorithm of each allreduce, and places its receive buffers after the strategy's own in arena `landing`. */
function planAllreduces(
  strategy: ExchangeStrategy<any>,
  state: unknown,
  group: GroupLayout,
  generation: number,
  step: number,
  usesChannels = true
) {
  let end = strategy.arenas(state, group).landing
  const plans = (strategy.allreduces?.(state, group, generation, step) ?? []).map(spec => {
    const algorithm = algorithmNamed(spec.algorithm, reductionShapeOf(group.members, spec.range.length))
    const landing = end
    if (usesChannels) end += receiveBufferSize(algorithm, group.members.length, spec.range.length)
    return { ...spec, algorithm, landing }
  })
  return { plans, end }
}

/** Returns the arena sizes that a strategy and its collectives need together. */
export function arenaSizes(strategy: ExchangeStrategy<any>, state: unknown, group: GroupLayout, backend = channelBackend): ArenaSizes {
  const sizes = strategy.arenas(state, group)
  return backend.usesChannels ? { ...sizes, landing: planAllreduces(strategy, state, group, 0, 0).end } : sizes
}

/** Returns a strategy that emits the transfers of an allreduce over channels instead of the effect `allreduce`, for simple executors. */
export function overChannels<S>(strategy: ExchangeStrategy<S>): ExchangeStrategy<S> {
  const { allreduces, ...rest } = strategy
  if (allreduces === undefined) return strategy
  const runners = new WeakMap<object, StrategyRunner>()
  const effects: ExecutorEffect[] = []
  let current: Env
  const executor = { env: () => current, execute: (effect: ExecutorEffect) => effects.push(effect) }
  return {
    ...rest,
    arenas: (state, group) => arenaSizes(strategy, state, group),
    step(state, event, env) {
      const runner = runners.get(state as object) ?? new StrategyRunner(strategy, state, executor)
      runners.set(state as object, runner)
      current = env
      runner.deliver(event)
      return effects.splice(0)
    }
  }
}
