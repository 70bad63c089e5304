import { choiceOption } from '../../exchange/options.ts'
import { pushSum } from './push-sum.ts'
import { graphNames } from './topology.ts'

/**
 * Staleness-aware gossip. A trainer holds parameters x and their age a, which increases by 1 per local step. After each step, it sends (x, a)
 * to a random live neighbour, unless its previous share is still in flight. The receiver takes a weighted mean of both pairs, in which the
 * one that is τ = |a_r − a_s| steps behind counts 1/(1 + τ/2) and the other 1:
 *
 *     (x_r, a_r) ← (x_r, a_r) + f·((x_s, a_s) − (x_r, a_r));  f = 1/(2 + τ/2) if the sender is behind, and 1 − 1/(2 + τ/2) otherwise
 *
 * A slow trainer therefore follows the others while it computes, and adds its gradient to recent parameters. There are no push-sum weights,
 * because those collect on the trainer that sends least often, whose parameters then prevail.
 *
 * Options: `slots`, the number of shares that can be received at once; `topology`, the graph from which the neighbour is drawn.
 *
 * @see Blot et al. 2016 (GoSGD, arXiv 1611.09726) for the pattern of exchanges
 */
export const gossip = pushSum({
  name: 'gossip',
  known: ['topology'],
  rule: options => ({ byAge: true, graph: choiceOption('gossip', options, 'topology', [...graphNames, 'bandwidth']) })
})
