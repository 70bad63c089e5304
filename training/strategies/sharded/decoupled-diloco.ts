import { integerOption, numberOption } from '../../exchange/options.ts'
import type { StrategyEffect } from '../../exchange/strategy.ts'
import type { PacedTrainer, Pacer, Push } from './pacer.ts'
import { type ShardMessage, sendShardMessage } from './shard-messages.ts'
import type { Quorum } from './shard-state.ts'
import { shards } from './shards.ts'

const NAME = 'decoupled-diloco'

/**
 * Decoupled DiLoCo. The shards are the fragments, and are merged in turn while all trainers continue to compute. A trainer that has taken
 * h/`fragments` steps since the last round calls the next one, and each trainer delivers its outer gradient g = θ_fetched − θ for that
 * fragment at once. Its weight is w = tokens²/steps, over the steps since its last delivery. The owner merges when all have delivered, or
 * `grace` ms after `quorum` have:
 *
 *     d = Σ w·g / Σ w;  m ← μm + d;  W ← W − lr·(d + μm)
 *
 * A trainer then continues from W plus the steps that it has taken since its delivery. A late gradient counts in the fragment's next round.
 * The paper has a central synchronizer, and averages the lengths and the directions of the gradients separately.
 *
 * Options: `h`; `fragments`; `quorum`; `grace`, ms; `patience`, the ms after which a round is merged without a quorum; `outer-lr`;
 * `outer-momentum` μ.
 *
 * The threaded Streaming DiLoCo in AI-Hypercomputer/maxtext has the same outer step, but gives all workers equal weights.
 *
 * @see Douillard et al. 2026, arXiv 2604.21428
 */
export const decoupledDiloco = shards<{ h: number; lr: number; momentum: number; quorum: Quorum }>({
  name: NAME,
  shardsOption: 'fragments',
  known: ['h', 'quorum', 'grace', 'patience', 'outer-lr', 'outer-momentum'],
  options: options => ({
    h: integerOption(NAME, options, 'h', 48, 1, 1_000_000),
    lr: numberOption(NAME, options, 'outer-lr', 0.7, { above: 0, to: 10 }),
    momentum: numberOption(NAME, options, 'outer-momentum', 0.9, { from: 0, below: 1 }),
    quorum: {
      size: integerOption(NAME, options, 'quorum', 1, 1, 4096),
      graceMs: integerOption(NAME, options, 'grace', 2000, 0, 3_600_000),
      patienceMs: integerOption(NAME, options, 'patience', 30_000, 1, 3_600_000)
    }
  }),
  // The momentum, and the weighted sum of the round's gradients.
  aux: 2,
  mirrored: true,
  // The parameters as they were delivered.
  local: 1,
  optimizer: true,
  every: ({ h }) => ({ push: h, fetch: h }),
  pacer: ({ h }, fragments) => new Rounds(Math.max(1, Math.round(h / fragments)), fragments),
  quorum: ({ quorum }) => quorum,
  pushed: (_, { parameters, fetched, outgoing: [g], local: [delivered] }) => [
    { type: 'copy', into: g, from: fetched },
    { type: 'combine', into: g, from: parameters, alpha: 1, beta: -1 },
    { type: 'copy', into: delivered, from: parameters }
  ],
  // A message holds the root of the weight, because the weight itself may exceed its limit.
  arrived: (_, { aux: [, sum], pieces: [g], rate: root }) => ({
    effects: [{ type: 'combine', into: sum, from: g, alpha: 1, beta: root ** 2 }],
    updated: false,
    weight: root ** 2
  }),
  finish({ lr, momentum }, { master, aux: [m, sum], weight }) {
    if (weight === 0) return []
    return [
      { type: 'combine', into: m, from: sum, alpha: momentum, beta: 1 / weight },
      { type: 'combine', into: master, from: sum, alpha: 1, beta: -lr / weight },
      { type: 'combine', into: master, from: m, alpha: 1, beta: -lr * momentum },
      { type: 'fill', into: sum, value: 0 }
    ]
  },
  fetched: (_, into, from, [delivered]) => [
    { type: 'combine', into, from: delivered, alpha: 1, beta: -1 },
    { type: 'reduce', into, from }
  ]
})

/** Takes part in the rounds that other trainers call, one after the other, and calls a round after `period` steps without one. */
class Rounds implements Pacer {
  readonly overlaps = true
  readonly #period: number
  /** This trainer's totals, now and when it last delivered each fragment. */
  #done = { steps: 0, tokens: 0 }
  readonly #delivered: { steps: number; tokens: number }[]
  /** The rounds that have been called, as the clock of each fragment, in the order of the calls. */
  readonly #called = new Map<number, number>()
  #next = 0
  #stepsSinceRound = 0

  constructor(period: number, fragments: number) {
    this.#period = period
    this.#delivered = new Array(fragments).fill(this.#done)
  }

  stepped(samples: number): void {
    this.#done = { steps: this.#done.steps + 1, tokens: this.#done.tokens + samples }
    this.#stepsSinceRound++
  }

  called({ shard, clock }: ShardMessage): void {
    this.#called.set(shard, Math.max(clock, this.#called.get(shard) ?? 0))
  }

  due({ clocks, participants, self }: PacedTrainer, effects: StrategyEffect[]): Push[] {
    for (const [shard, clock] of this.#called) {
      this.#called.delete(shard)
      // This trainer has the result of the round already if its own clock is ahead.
      if (clocks[shard] <= clock) return [this.#joinRound(shard, clock)]
    }
    if (this.#stepsSinceRound < this.#period) return []
    const push = this.#joinRound(this.#next, clocks[this.#next])
    for (const name of participants) if (name !== self) sendShardMessage(name, { ...push, type: 'call' }, effects)
    return [push]
  }

  remaining({ clocks }: PacedTrainer): Push[] {
    return clocks.map((clock, shard) => this.#deliver(shard, clock)).filter(({ value }) => value > 0)
  }

  #joinRound(shard: number, clock: number): Push {
    this.#next = (shard + 1) % this.#delivered.length
    this.#stepsSinceRound = 0
    return this.#deliver(shard, clock)
  }

  #deliver(shard: number, clock: number): Push {
    const [steps, tokens] = [this.#done.steps - this.#delivered[shard].steps, this.#done.tokens - this.#delivered[shard].tokens]
    this.#delivered[shard] = this.#done
    return { shard, clock, value: steps === 0 ? 0 : Math.min(tokens / Math.sqrt(steps), 2 ** 31) }
  }
}
