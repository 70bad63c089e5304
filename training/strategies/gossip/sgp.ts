import { choiceOption, integerOption } from '../../exchange/options.ts'
import { pushSum } from './push-sum.ts'
import { scheduleNames } from './topology.ts'

/**
 * Stochastic gradient push: x ← P(x − αg(z)); w ← Pw; z = x/w, where P is column-stochastic. In each round a trainer keeps half of (x, w)
 * and sends the other half to one peer, which changes every round. Arena `parameters` holds z. The step is therefore z ← z − α/w·g, where w
 * is scaled to an average of 1 and 1/w is capped at 8, and adding (x, w) becomes a weighted mean of z.
 *
 * A trainer waits for the round's incoming share before its next step. Membership views may differ, so it waits at most `patience`, and
 * never for a trainer that it has not heard from. A trainer with nothing to train still takes part in the rounds.
 *
 * Options: `topology`, the schedule of rounds; `patience`, ms; `slots`.
 *
 * facebookresearch/stochastic_gradient_push does not cap 1/w.
 *
 * @see Assran et al. 2018, arXiv 1811.10792
 */
export const sgp = pushSum({
  name: 'sgp',
  known: ['topology', 'patience'],
  rule: options => ({
    push: {
      schedule: choiceOption('sgp', options, 'topology', scheduleNames),
      every: 1,
      overlap: false,
      timeoutMs: integerOption('sgp', options, 'patience', 2000, 1, 3_600_000)
    }
  })
})
