import { integerOption, numberOption } from '../../exchange/options.ts'
import type { ShardVariant } from './shard-state.ts'
import { shards } from './shards.ts'

interface EasgdOptions {
  /** The number of local steps between two exchanges. */
  period: number
  /** The moving rate a. */
  elasticity: number
  /** The momentum δ of the local steps. */
  momentum: number
}

/**
 * Elastic averaging. The shard owners hold the centre x̃. Every `t` local steps, a trainer and the centre move towards each other:
 *
 *     d = a(x_i − x̃);  x_i ← x_i − d;  x̃ ← x̃ + d
 *
 * The exchange conserves Σx_i + x̃. If a reply is lost, the trainer receives a later centre and computes d from that, so the sum changes
 * slightly, but both still move closer. Between exchanges, trainers use the job's optimizer. The final model is the centre.
 *
 * Options: `t`; `a`; `shards`; `slots`.
 *
 * sixin-zh/mpiT computes one more gradient before a worker moves towards the centre, and its example has a = 0.9/p. It exchanges the
 * parameters without Nesterov's look-ahead, and `eamsgd` with it, as PyTorch stores them.
 *
 * @see Zhang, Choromanska & LeCun 2015, arXiv 1412.6651
 */
function elastic(name: string, period: number, own: Partial<ShardVariant<EasgdOptions>>): ShardVariant<EasgdOptions> {
  return {
    ...own,
    name,
    known: ['t', 'a', ...(own.known ?? [])],
    options: options => ({
      period: integerOption(name, options, 't', period, 1, 1_000_000),
      elasticity: numberOption(name, options, 'a', 0.1, { above: 0, below: 1 }),
      momentum: own.known === undefined ? 0 : numberOption(name, options, 'momentum', 0.9, { from: 0, below: 1 })
    }),
    aux: 0,
    before: true,
    whole: true,
    every: ({ period }) => ({ push: period, fetch: period }),
    // The push holds the parameters after the local step, so `pushed` writes it instead of `payload`.
    payload: () => [],
    pushed: (_, { parameters, outgoing }) => [{ type: 'copy', into: outgoing[0]!, from: parameters }],
    arrived: ({ elasticity }, { master, pieces }) => ({
      effects: [{ type: 'blend', into: master, from: pieces[0]!, factor: elasticity }],
      updated: true
    }),
    fetched: ({ elasticity }, into, from) => [{ type: 'blend', into, from, factor: elasticity }]
  }
}

export const easgd = shards<EasgdOptions>(elastic('easgd', 4, { optimizer: true }))

/**
 * EAMSGD: `easgd` with Nesterov momentum in the local steps: v ← δv + g; x ← x − α(g + δv).
 *
 * Options: `t`; `a`; `momentum` δ; `shards`; `slots`.
 */
export const eamsgd = shards<EasgdOptions>(
  elastic('eamsgd', 10, {
    known: ['momentum'],
    updateRule: 'SGD with Nesterov momentum',
    local: 2,
    localStep: ({ momentum }, { gradients, denominator, parameters, local: [mean, v], rate }) => [
      { type: 'divide', into: mean, from: gradients, by: denominator },
      { type: 'combine', into: v, from: mean, alpha: momentum, beta: 1 },
      { type: 'combine', into: parameters, from: mean, alpha: 1, beta: -rate },
      { type: 'combine', into: parameters, from: v, alpha: 1, beta: -rate * momentum }
    ]
  })
)
