import { booleanOption, integerOption, numberOption } from '../../exchange/options.ts'
import type { StrategyEffect } from '../../exchange/strategy.ts'
import type { Grace } from './grace-period.ts'
import type { PacedTrainer, Pacer, Push } from './pacer.ts'
import { type ShardMessage, sendShardMessage } from './shard-messages.ts'
import { shards } from './shards.ts'

const NAME = 'async-diloco'
/** A step's time counts this much in a trainer's pace. */
const PACE_WEIGHT = 0.2

interface Options {
  h: number
  lr: number
  momentum: number
  /** The number of outer gradients between two updates of the momentum, or 0 for the number of trainers. */
  buffer: number
  dynamic: boolean
  grace: Grace
}

/**
 * Asynchronous DiLoCo with delayed Nesterov momentum. A trainer takes `h` steps with the job's optimizer, pushes its outer gradient
 * g = θ_fetched − θ, and continues from the shards that it gets back. The owner applies g at once, but its momentum only once in N times:
 *
 *     u ← u + g/N;  θ ← θ − lr·g/N;  and with every Nth gradient:  θ ← θ − lr·μ·u;  u ← μ·u
 *
 * This is the paper's rule with c = 0. The array u stands for μ·m + Δ/N there, so that one array has to survive an owner's failure. If N
 * trainers push from the same parameters, the result is DiLoCo's outer step. The owner holds its replies for a grace period, so that
 * equally fast trainers all continue from that result.
 *
 * Options: `h`; `outer-lr`; `outer-momentum` μ; `buffer` N; `dynamic`, which gives each trainer local steps in proportion to its speed;
 * `grace`, in ms or `auto`.
 *
 * @see Liu et al. 2024, arXiv 2401.09135
 */
export const asyncDiloco = shards<Options>({
  name: NAME,
  known: ['h', 'outer-lr', 'outer-momentum', 'buffer', 'dynamic', 'grace'],
  options: options => ({
    h: integerOption(NAME, options, 'h', 50, 1, 1_000_000),
    lr: numberOption(NAME, options, 'outer-lr', 0.4, { above: 0, to: 10 }),
    momentum: numberOption(NAME, options, 'outer-momentum', 0.9, { from: 0, below: 1 }),
    buffer: integerOption(NAME, options, 'buffer', 0, 0, 4096),
    dynamic: booleanOption(NAME, options, 'dynamic', false),
    grace: (options['grace'] ?? 'auto') === 'auto' ? 'auto' : integerOption(NAME, options, 'grace', 0, 0, 3_600_000)
  }),
  aux: 1,
  mirrored: true,
  optimizer: true,
  every: ({ h }) => ({ push: h, fetch: h }),
  pacer: ({ h, dynamic }) => new LocalSteps(h, dynamic),
  grace: ({ grace }) => grace,
  pushed: (_, { parameters, fetched, outgoing: [g] }) => [
    { type: 'copy', into: g, from: fetched },
    { type: 'combine', into: g, from: parameters, alpha: 1, beta: -1 }
  ],
  arrived({ lr, momentum, buffer }, { master, aux: [u], pieces: [g], trainers, clock }) {
    const n = buffer === 0 ? Math.max(1, trainers) : buffer
    const effects: StrategyEffect[] = [
      { type: 'combine', into: u, from: g, alpha: 1, beta: 1 / n },
      { type: 'combine', into: master, from: g, alpha: 1, beta: -lr / n }
    ]
    if ((clock + 1) % n === 0) {
      effects.push(
        { type: 'combine', into: master, from: u, alpha: 1, beta: -lr * momentum },
        { type: 'combine', into: u, from: u, alpha: momentum, beta: 0 }
      )
    }
    return { effects, updated: true }
  }
})

/** Exchanges all shards after `h` steps. With `isDynamic`, a slower trainer takes as many steps as fit into the fastest one's `h`. */
class LocalSteps implements Pacer {
  readonly overlaps = false
  readonly #h: number
  readonly #isDynamic: boolean
  /** The milliseconds per step of each trainer, including this one. */
  readonly #paces = new Map<string, number>()
  #timedSteps = 0
  #unpushed = 0

  constructor(h: number, isDynamic: boolean) {
    this.#h = h
    this.#isDynamic = isDynamic
  }

  stepped(state: PacedTrainer, { ms }: { ms: number | undefined }, effects: StrategyEffect[]): void {
    this.#unpushed++
    if (!this.#isDynamic || ms === undefined) return
    // The first step also allocates and compiles, so the second one replaces its time.
    const weight = ++this.#timedSteps <= 2 ? 1 : PACE_WEIGHT
    this.#paces.set(state.self, weight * ms + (1 - weight) * (this.#paces.get(state.self) ?? 0))
    if (this.#timedSteps === 2) this.#announce(state, effects)
  }

  heard(_state: PacedTrainer, from: string, { type, value }: ShardMessage): void {
    if (type === 'pace' && value > 0) this.#paces.set(from, value)
  }

  due(state: PacedTrainer, effects: StrategyEffect[]): Push[] {
    const own = this.#paces.get(state.self) ?? 0
    const fastest = Math.min(own, ...[...state.participants].flatMap(name => this.#paces.get(name) ?? []))
    const steps = own === 0 || this.#timedSteps < 2 ? this.#h : Math.max(1, Math.round((this.#h * fastest) / own))
    if (this.#unpushed < steps) return []
    this.#announce(state, effects)
    return this.remaining(state)
  }

  remaining({ clocks }: PacedTrainer): Push[] {
    const hasSteps = this.#unpushed > 0
    this.#unpushed = 0
    return hasSteps ? clocks.map((clock, shard) => ({ shard, clock, value: 0 })) : []
  }

  #announce({ self, participants }: PacedTrainer, effects: StrategyEffect[]): void {
    const value = this.#paces.get(self)
    if (value === undefined) return
    for (const name of participants) if (name !== self) sendShardMessage(name, { type: 'pace', value }, effects)
  }
}
