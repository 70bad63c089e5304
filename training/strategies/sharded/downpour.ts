import { integerOption, numberOption } from '../../exchange/options.ts'
import { shards } from './shards.ts'

/**
 * Downpour SGD. A trainer takes plain SGD steps on its own copy and accumulates its gradients. It pushes the sum every `n-push` steps and
 * fetches every `n-fetch` steps. The owner applies each push with AdaGrad:
 *
 *     h ← h + g²;  θ ← θ − α·g / (√h + δ)
 *
 * h restarts from zero after a resume or an owner's failure. To account for the updates that h has not seen, α is multiplied by
 * √((seen + 1)/(all + 1)). Otherwise every weight would suddenly move by α.
 *
 * Options: `n-push`; `n-fetch`; `delta` δ; `shards`; `slots`.
 *
 * The baseline in sixin-zh/mpiT pushes steps of plain SGD, and has one interval for pushes and fetches.
 *
 * @see Dean et al. 2012, Large scale distributed deep networks
 */
export const downpour = shards<{ push: number; fetch: number; delta: number }>({
  name: 'downpour',
  updateRule: 'AdaGrad',
  known: ['n-push', 'n-fetch', 'delta'],
  options: options => ({
    push: integerOption('downpour', options, 'n-push', 1, 1, 1_000_000),
    fetch: integerOption('downpour', options, 'n-fetch', 1, 1, 1_000_000),
    delta: numberOption('downpour', options, 'delta', 1e-7, { above: 0, to: 1 })
  }),
  aux: 1,
  local: 1,
  every: ({ push, fetch }) => ({ push, fetch }),
  payload: (_, { gradients, denominator, outgoing: [sum], local: [mean], first }) => [
    { type: 'divide', into: mean, from: gradients, by: denominator },
    { type: first ? 'copy' : 'reduce', into: sum, from: mean }
  ],
  localStep: (_, { parameters, local, rate }) => [{ type: 'combine', into: parameters, from: local[0]!, alpha: 1, beta: -rate }],
  arrived({ delta }, { master, aux: [h], pieces: [g], scratch, rate, updates, clock }) {
    const part = Math.sqrt((updates + 1) / (Math.max(clock, updates) + 1))
    return {
      effects: [
        { type: 'multiply', into: scratch, from: g, by: g },
        { type: 'reduce', into: h, from: scratch },
        // δ is added outside the root: scratch ← √h + δ.
        { type: 'root', into: scratch, from: h, epsilon: 0 },
        { type: 'offset', into: scratch, value: delta },
        { type: 'divide', into: g, from: g, by: scratch },
        { type: 'combine', into: master, from: g, alpha: 1, beta: -rate * part }
      ],
      updated: true
    }
  }
})
