import { integerOption } from '../../exchange/options.ts'
import { shards } from './shards.ts'

/**
 * Stale synchronous parallel. Updates are applied as they arrive, but a trainer that has pushed c updates gets its shards back only when
 * all trainers have pushed c − s. It has then seen all updates up to c − s − 1, and the fastest trainer is never more than s steps ahead of
 * the slowest. With p trainers an update is θ ← θ − (α/p)·g, so s = 0 gives synchronous SGD.
 *
 * Idle trainers, and joining trainers before their first push, do not hold up the others.
 *
 * Options: `s`; `shards`; `slots`.
 *
 * sailing-pmls/bosen has the same bound, but a worker there reuses its copy until that is too old, and does not fetch in every step.
 *
 * @see Ho et al. 2013, More effective distributed ML via a stale synchronous parallel parameter server
 */
export const ssp = shards<{ s: number }>({
  name: 'ssp',
  updateRule: 'plain SGD',
  known: ['s'],
  options: options => ({ s: integerOption('ssp', options, 's', 3, 0, 1_000_000) }),
  aux: 0,
  bound: ({ s }) => s,
  arrived: (_, { master, pieces, rate, trainers }) => ({
    effects: [{ type: 'combine', into: master, from: pieces[0]!, alpha: 1, beta: -rate / trainers }],
    updated: true
  })
})
