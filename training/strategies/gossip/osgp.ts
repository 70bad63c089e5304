import { choiceOption, integerOption } from '../../exchange/options.ts'
import { pushSum } from './push-sum.ts'
import { scheduleNames } from './topology.ts'

/**
 * Overlap stochastic gradient push: `sgp` in which up to `tau` further steps are computed while a share is in flight. A trainer sends a
 * share every `tau` steps, but only after its previous share is delivered and that round's incoming share has arrived.
 *
 * Options: `tau`; `topology`; `patience`, ms; `slots`.
 *
 * facebookresearch/stochastic_gradient_push instead sends again as soon as an exchange has ended.
 *
 * @see Assran et al. 2018, arXiv 1811.10792, algorithm 2
 */
export const osgp = pushSum({
  name: 'osgp',
  known: ['tau', 'topology', 'patience'],
  rule: options => ({
    push: {
      schedule: choiceOption('osgp', options, 'topology', scheduleNames),
      every: integerOption('osgp', options, 'tau', 1, 1, 1000),
      overlap: true,
      timeoutMs: integerOption('osgp', options, 'patience', 2000, 1, 3_600_000)
    }
  })
})
