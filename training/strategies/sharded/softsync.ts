import { choiceOption, integerOption, numberOption } from '../../exchange/options.ts'
import type { StrategyEffect } from '../../exchange/strategy.ts'
import type { Arrival } from './shard-state.ts'
import { shards } from './shards.ts'

/** c: the number of gradients in one update. */
const gradientsPerUpdate = (n: number, trainers: number) => Math.max(1, Math.floor(trainers / (n === 0 ? trainers : n)))

/** Applies the sum of `count` gradients to the shard. */
function update(momentum: number, { master, aux, rate, count }: Pick<Arrival, 'master' | 'aux' | 'rate' | 'count'>): StrategyEffect[] {
  const [sum, velocity] = [aux[0]!, aux[1]!]
  return [
    { type: 'combine', into: velocity, from: sum, alpha: momentum, beta: 1 / count },
    { type: 'combine', into: master, from: velocity, alpha: 1, beta: -rate },
    { type: 'fill', into: sum, value: 0 }
  ]
}

/**
 * n-softsync. The owner of a shard updates it after every c = ⌊λ/n⌋ gradients, where λ is the number of participating trainers:
 *
 *     v ← m·v + (1/c) Σ α(τ)/α · g;  θ ← θ − α·v,  α(τ) = α/τ for τ > 0, α at τ = 0 (`rule` stale), or α (fixed)
 *
 * τ is the shard's clock minus the clock of the copy that the gradient was computed on. Push and fetch form one exchange, which is answered
 * after any update that the push triggers, so the mean of τ is (λ − 1)/c whatever the delays. With n = λ and the fixed rule, this is
 * asynchronous SGD.
 *
 * Options: `n`, 0 for λ; `rule`; `momentum` m; `shards`; `slots`.
 *
 * With a fixed rate and the largest curvature L, it diverges beyond α·L = 2·sin(π/(2(2τ + 1))). With momentum and τ = 1, the limit is α·L =
 * 1 − m, whereas synchronous SGD is stable up to 2(1 + m).
 *
 * SendBroadcast.x10 in saraswat/rudra-dist drops gradients that are too stale and does not divide by τ, like `rule` fixed with `max-
 * staleness`. It updates after a set number of samples, or earlier at random, and broadcasts the weights.
 *
 * @see Zhang et al. 2015, arXiv 1511.05950; Gupta et al. 2015 (Rudra), arXiv 1509.04210
 */
export const softsync = shards<{ n: number; stale: boolean; momentum: number }>({
  name: 'softsync',
  updateRule: 'SGD with the momentum and the staleness rule of its options',
  known: ['n', 'rule', 'momentum'],
  options: options => ({
    n: integerOption('softsync', options, 'n', 1, 0, 4096),
    stale: choiceOption('softsync', options, 'rule', ['stale', 'fixed']) === 'stale',
    momentum: numberOption('softsync', options, 'momentum', 0.9, { from: 0, below: 1 })
  }),
  aux: 2,
  gathers: ({ n }, trainers) => gradientsPerUpdate(n, trainers),
  arrived({ n, stale, momentum }, { master, aux, pieces, staleness, rate, trainers, count }) {
    const scale = stale && staleness > 0 ? 1 / staleness : 1
    const add = { type: 'combine', into: aux[0]!, from: pieces[0]!, alpha: 1, beta: scale } as const
    if (count < gradientsPerUpdate(n, trainers)) return { effects: [add], updated: false }
    return { effects: [add, ...update(momentum, { master, aux, rate, count })], updated: true }
  },
  finish: ({ momentum }, arrival) => update(momentum, arrival)
})
