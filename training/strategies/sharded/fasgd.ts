import { numberOption } from '../../exchange/options.ts'
import { shards } from './shards.ts'

/**
 * FASGD. The owner keeps moving averages of the gradients' moments, and divides each gradient by their standard deviation and its
 * staleness:
 *
 *     n ← γn + (1−γ)g²;  b ← γb + (1−γ)g;  v ← βv + (1−β)·√(n − b² + ε);  θ ← θ − α/(v·max(1, τ))·g
 *
 * The paper's formula averages 1/std and divides by that. This follows its prose, which divides by std. v starts as the first std.
 *
 * Options: `gamma` γ; `beta` β; `epsilon` ε; `shards`; `slots`.
 *
 * DoctorTeeth/fred, at commit 8810013, divides by a moving average of the gradient's magnitude and by τ + 1.
 *
 * @see Odena 2016, arXiv 1601.04033
 */
export const fasgd = shards<{ gamma: number; beta: number; epsilon: number }>({
  name: 'fasgd',
  updateRule: 'SGD divided by the deviation and the staleness of the gradients',
  known: ['gamma', 'beta', 'epsilon'],
  options: options => ({
    gamma: numberOption('fasgd', options, 'gamma', 0.9, { from: 0, below: 1 }),
    beta: numberOption('fasgd', options, 'beta', 0.9, { from: 0, below: 1 }),
    epsilon: numberOption('fasgd', options, 'epsilon', 1e-4, { above: 0, to: 1 })
  }),
  aux: 3,
  arrived({ gamma, beta, epsilon }, { master, aux: [n, b, v], pieces: [g], scratch, staleness, rate, updates }) {
    // If v started at 0, the first steps would be too large.
    const keep = updates === 0 ? 0 : beta
    return {
      effects: [
        { type: 'multiply', into: scratch, from: g, by: g },
        { type: 'combine', into: n, from: scratch, alpha: gamma, beta: 1 - gamma },
        { type: 'combine', into: b, from: g, alpha: gamma, beta: 1 - gamma },
        { type: 'multiply', into: scratch, from: b, by: b },
        { type: 'combine', into: scratch, from: n, alpha: -1, beta: 1 },
        { type: 'root', into: scratch, from: scratch, epsilon },
        { type: 'combine', into: v, from: scratch, alpha: keep, beta: 1 - keep },
        { type: 'divide', into: g, from: g, by: v },
        { type: 'combine', into: master, from: g, alpha: 1, beta: -rate / Math.max(1, staleness) }
      ],
      updated: true
    }
  }
})
