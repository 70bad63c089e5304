import { booleanOption } from '../../exchange/options.ts'
import { plainMean, rounds } from '../../toolkit/rounds.ts'

/**
 * Local SGD, or parameter averaging: the ranks take `h` local steps and then average, W ← W + G. With h = 1 and plain SGD it equals
 * allreduce.
 *
 * Options: `h`; `average-optimizer`, which also averages the optimizer state, as DL4J's `saveUpdater` does; `algorithm`.
 *
 * @see Stich 2018, arXiv 1805.09767
 */
export const localSgd = rounds<{ averageOptimizer: boolean }>({
  name: 'local-sgd',
  h: 8,
  known: ['average-optimizer'],
  options: options => ({ averageOptimizer: booleanOption('local-sgd', options, 'average-optimizer', false) }),
  momentum: false,
  averagesOptimizer: ({ averageOptimizer }) => averageOptimizer,
  update: (_, round) => plainMean(round)
})
