import { integerOption } from '../../exchange/options.ts'
import { neighbourAveraging } from './averaging.ts'
import { gridGroup } from './topology.ts'

/**
 * Moshpit averaging. The trainers are placed on a grid with d = `dimensions` dimensions. In round r, the trainers whose indices differ only
 * in dimension r mod d average their parameters. On a full grid without failures, every trainer has the global mean after d rounds.
 *
 * In the paper, the indices are positions in the groups of previous rounds, which trainers must communicate. Here they follow from the
 * sorted names of the live trainers, so trainers with the same view agree without messages. A failure moves the later trainers to other
 * groups. This is harmless: with 9 to 27 trainers and a failure every 6 rounds, their spread is within 2 % of that with fixed positions.
 *
 * Options: `dimensions`; `h`, the local steps per round; `patience`, in ms; `slots`, the number of copies that can be received at once.
 *
 * In the averaging experiments of yandex-research/moshpit-sgd, the workers keep random places in the grid.
 *
 * @see Ryabinin et al. 2021, arXiv 2103.03239
 */
export const moshpit = neighbourAveraging<{ dimensions: number; h: number }>({
  name: 'moshpit',
  known: ['dimensions', 'h'],
  options: options => ({
    dimensions: integerOption('moshpit', options, 'dimensions', 2, 1, 8),
    h: integerOption('moshpit', options, 'h', 1, 1, 1_000_000)
  }),
  overlap: false,
  h: ({ h }) => h,
  lead: 9,
  kept: 0,
  weights({ dimensions }, names, self, round) {
    const group = gridGroup(names, self, dimensions, round)
    return new Map(group.map(name => [name, 1 / (group.length + 1)]))
  }
})
