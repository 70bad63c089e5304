import { integerOption, numberOption } from '../../exchange/options.ts'
import type { Range, StrategyEffect } from '../../exchange/strategy.ts'
import { neighbourAveraging } from './averaging.ts'
import { partnerOf } from './topology.ts'

/**
 * NoLoCo takes `h` inner steps from the slow parameters φ to θ, then an outer step with one random partner instead of an allreduce:
 *
 *     m ← a·m + b·mean(θ − φ) + b·(mean φ − φ_i);  φ ← φ + m
 *
 * The means are over the pair. The last two terms add up to b·(mean θ − φ_i), so only θ is sent. The pairs are a random matching seeded by
 * the round number, which all trainers know. With an odd number of trainers, one takes its outer step alone.
 *
 * Options: `h`; `outer-momentum` a; `outer-lr` b; `patience`, ms; `slots`.
 *
 * A trainer that has had no samples since its last round sets φ ← φ + b·(mean θ − φ), and leaves m as it is. A checkpoint holds m, and φ
 * restarts from its parameters. gensyn-ai/noloco has the same outer update. It allows larger groups than pairs, but no unpaired worker.
 *
 * @see Kolehmainen et al. 2025, arXiv 2506.10911
 */
export const noloco = neighbourAveraging<{ h: number; momentum: number; lr: number }>({
  name: 'noloco',
  known: ['h', 'outer-momentum', 'outer-lr'],
  options: options => ({
    h: integerOption('noloco', options, 'h', 50, 1, 1_000_000),
    momentum: numberOption('noloco', options, 'outer-momentum', 0.5, { from: 0, below: 1 }),
    lr: numberOption('noloco', options, 'outer-lr', 0.7, { above: 0, to: 10 })
  }),
  overlap: false,
  h: ({ h }) => h,
  // A fast pair may get several rounds ahead of a slow pair before they are matched.
  lead: 8,
  kept: 2,
  weights(_, names, self, round, key) {
    const partner = partnerOf(names, self, `${key}/${round}`)
    return new Map(partner === undefined ? [] : [[partner, 0.5]])
  },
  begin: size => [{ type: 'copy', into: slow(size), from: { arena: 'parameters', offset: 0, length: size } }],
  update({ momentum, lr }, mean, size, statistics, hasTrained) {
    const weights = size - statistics
    const phi = slow(weights)
    const m: Range = { arena: 'state', offset: size, length: weights }
    const outerStep: StrategyEffect[] = [
      { type: 'combine', into: m, from: { ...mean, length: weights }, alpha: momentum, beta: lr },
      { type: 'combine', into: m, from: phi, alpha: 1, beta: -lr },
      { type: 'reduce', into: phi, from: m }
    ]
    // A trainer without samples enters many rounds, in which its momentum would carry the model on without any gradient.
    const approach: StrategyEffect = { type: 'combine', into: phi, from: { ...mean, length: weights }, alpha: 1 - lr, beta: lr }
    return [
      ...(hasTrained ? outerStep : [approach]),
      // Running statistics take the plain mean.
      { type: 'copy', into: { arena: 'parameters', offset: 0, length: size }, from: mean },
      { type: 'copy', into: { arena: 'parameters', offset: 0, length: weights }, from: phi }
    ]
  }
})

const slow = (size: number): Range => ({ arena: 'state', offset: 0, length: size })
