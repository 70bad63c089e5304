import { numberOption } from '../../exchange/options.ts'
import { shards } from './shards.ts'

/**
 * DC-ASGD: asynchronous SGD in which the owner corrects a gradient for how far the shard has moved since the gradient was computed:
 *
 *     w ← w − α(g + λ·g⊙g⊙(w − w_backup))
 *
 * w_backup is the copy that the gradient was computed on. It is sent with the gradient, so an owner keeps no state per trainer and a push
 * holds 2n floats. With λ = 0 the result is bitwise identical to plain asynchronous SGD.
 *
 * Options: `lambda` λ; `shards`; `slots`.
 *
 * The authors' code for Multiverso has the same rule, and also one with an adaptive λ.
 *
 * @see Zheng et al. 2017, arXiv 1609.08326
 */
export const dcAsgd = shards<{ lambda: number }>({
  name: 'dc-asgd',
  updateRule: 'SGD whose gradients are corrected for their delay',
  known: ['lambda'],
  options: options => ({ lambda: numberOption('dc-asgd', options, 'lambda', 0.04, { from: 0, to: 1000 }) }),
  aux: 0,
  pieces: 2,
  payload: (_, { gradients, denominator, parameters, outgoing }) => [
    { type: 'divide', into: outgoing[0]!, from: gradients, by: denominator },
    { type: 'copy', into: outgoing[1]!, from: parameters }
  ],
  arrived({ lambda }, { master, pieces: [g, moved], scratch, rate }) {
    const step = { type: 'combine', into: master, from: g, alpha: 1, beta: -rate } as const
    if (lambda === 0) return { effects: [step], updated: true }
    return {
      effects: [
        { type: 'combine', into: moved, from: master, alpha: -1, beta: 1 },
        { type: 'multiply', into: scratch, from: g, by: g },
        { type: 'multiply', into: scratch, from: scratch, by: moved },
        { type: 'combine', into: g, from: scratch, alpha: 1, beta: lambda },
        step
      ],
      updated: true
    }
  }
})
