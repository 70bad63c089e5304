import { choiceOption } from '../../exchange/options.ts'
import { neighbourAveraging } from './averaging.ts'
import { type GraphName, graphNames, neighboursOf } from './topology.ts'

/**
 * D-PSGD: X ← XW − αG. While a trainer computes its gradient at x_i, it exchanges x_i with all its neighbours in a fixed graph. It then
 * takes the mean with the Metropolis weights 1/(1 + the larger of the two degrees) and applies the gradient. On a ring every weight is 1/3.
 *
 * Options: `topology`; `patience`, in ms; `slots`, the number of copies that can be received at once.
 *
 * BaguaSys/bagua also averages during the gradient's computation, but with all workers or one changing partner, and optionally only every
 * few steps.
 *
 * @see Lian et al. 2017, arXiv 1705.09056
 */
export const dPsgd = neighbourAveraging<{ graph: GraphName }>({
  name: 'd-psgd',
  known: ['topology'],
  options: options => ({
    graph: choiceOption('d-psgd', options, 'topology', ['ring', ...graphNames.filter(name => name !== 'ring')])
  }),
  overlap: true,
  h: () => 1,
  // Neighbours run in lockstep, so they can be two rounds apart only after a join or a failure.
  lead: 2,
  kept: 0,
  weights({ graph }, names, self, _round, key) {
    const near = neighboursOf(graph, names, self, key)
    const degree = (name: string) => neighboursOf(graph, names, name, key).length
    return new Map(near.map(name => [name, 1 / (1 + Math.max(near.length, degree(name)))]))
  }
})
