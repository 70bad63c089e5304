import { booleanOption, integerOption, numberOption } from '../../exchange/options.ts'
import type { StrategyEffect } from '../../exchange/strategy.ts'
import type { Grace } from './grace-period.ts'
import type { PacedTrainer, Pacer, Push } from './pacer.ts'
import { sendShardMessage } from './shard-messages.ts'
import { shards } from './shards.ts'

const NAME = 'async-diloco'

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
 * The toy notebook in google-deepmind/asyncdiloco lacks the delayed update, and creates a new inner optimizer in each round. Its grace
 * period is 0.5 s, and it knows when each worker will finish.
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

/**
 * Exchanges all shards after `h` steps. With `isDynamic`, the first trainer to get there calls the others, which push after their current
 * step. The paper derives each trainer's steps from speeds that are known and constant. Measured speeds are neither, and trainers whose
 * rounds follow from them drift out of each other's grace periods, so that every push is a round old.
 */
class LocalSteps implements Pacer {
  readonly overlaps = false
  readonly #h: number
  readonly #isDynamic: boolean
  #unpushed = 0
  #isCalled = false

  constructor(h: number, isDynamic: boolean) {
    this.#h = h
    this.#isDynamic = isDynamic
  }

  stepped(): void {
    this.#unpushed++
  }

  called(): void {
    // A trainer that has just pushed or joined has nothing to add to this round.
    if (this.#unpushed > 0) this.#isCalled = true
  }

  due(state: PacedTrainer, effects: StrategyEffect[]): Push[] {
    if (this.#isCalled) return this.remaining(state)
    if (this.#unpushed < this.#h) return []
    if (this.#isDynamic) for (const name of state.participants) if (name !== state.self) sendShardMessage(name, { type: 'call' }, effects)
    return this.remaining(state)
  }

  remaining({ clocks }: PacedTrainer): Push[] {
    const hasSteps = this.#unpushed > 0
    this.#unpushed = 0
    this.#isCalled = false
    return hasSteps ? clocks.map((clock, shard) => ({ shard, clock, value: 0 })) : []
  }
}
