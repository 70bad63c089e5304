import { integerOption } from '../options.ts'
import { meetings } from './averaging.ts'
import { gridGroup } from './topology.ts'

/**
 * Moshpit averaging: trainers stand on a grid of `dimensions` dimensions; in round r those that share all indices but that of dimension
 * r mod d take the mean of their parameters. After d rounds on a full grid without faults everybody has everybody's mean.
 *
 * The paper's indices are the places in the last rounds' groups, which trainers have to tell one another. Here they follow from the sorted names
 * of those that live: whoever has the same view agrees without a word. A death moves those behind it to other groups, which does no harm: with one
 * every 6 rounds, 9 to 27 trainers that keep their places are as far apart, within 2 %.
 *
 * Options: `dimensions`; `h`, local steps between two rounds; `patience`, ms; `slots`, copies that may land at once.
 *
 * @see Ryabinin et al. 2021, arXiv 2103.03239
 */
export const moshpit = meetings<{ dimensions: number; h: number }>({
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
