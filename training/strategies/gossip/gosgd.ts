import { choiceOption, numberOption } from '../../exchange/options.ts'
import { pushSum } from './push-sum.ts'
import { graphNames } from './topology.ts'

/**
 * GoSGD. After a local step, with probability p, a trainer sends half its weight and a copy of its parameters to a random live neighbour:
 *
 *     w_s ← w_s/2;  x_r ← (w_r x_r + w_s x_s)/(w_r + w_s);  w_r ← w_r + w_s
 *
 * Every exchange conserves Σw·x. A slow trainer collects most of the weight, so the model advances at little more than its pace.
 *
 * Options: `probability` p; `slots`; `topology`.
 *
 * uoguelph-mlrg/Theano-MPI has the same merge, but its sender waits for the receiver.
 *
 * @see Blot et al. 2016, arXiv 1611.09726
 */
export const gosgd = pushSum({
  name: 'gosgd',
  known: ['probability', 'topology'],
  rule: options => ({
    probability: numberOption('gosgd', options, 'probability', 1, { above: 0, to: 1 }),
    graph: choiceOption('gosgd', options, 'topology', [...graphNames, 'bandwidth'])
  })
})
