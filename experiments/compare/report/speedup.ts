import { seriesOf } from '../series.ts'
import { type Cell, cellOf } from '../summary.ts'
import type { Experiment } from '../types.ts'
import { COLOURS, DASHES, type Figure, faceted } from './drawing.ts'

/** The name of the series that shows linear speedup. */
const IDEAL = 'ideal'

/** Plots speedup against the number of trainers, with one curve per series. */
export function speedup(experiment: Experiment, cells: readonly Cell[]): Figure | undefined {
  const values = seriesOf(experiment).flatMap(({ name, members }) =>
    experiment.delays.flatMap(delay => {
      const points = members
        .map(({ label, trainers }) => ({ trainers, rate: cellOf(cells, label, delay)?.throughput.mean ?? Number.NaN }))
        .filter(({ rate }) => rate > 0)
      if (points.length < 2) return []
      const least = points[0]!
      return points.map(({ trainers, rate }) => ({ series: name, delay, trainers, speedup: (rate / least.rate) * least.trainers }))
    })
  )
  if (values.length === 0) return undefined
  const series = [...new Set(values.map(v => v.series))]
  const ideal = experiment.delays.flatMap(delay =>
    [...new Set(values.map(v => v.trainers))].map(trainers => ({ series: IDEAL, delay, trainers, speedup: trainers }))
  )
  const log = { type: 'log', base: 2, nice: false }
  const ticks = [...new Set(values.map(v => v.trainers))].toSorted((a, b) => a - b)
  const axis = { values: ticks, format: 'd' }
  const who = { field: 'series', type: 'nominal', title: null }
  const domain = [...series, IDEAL]
  const range = (values: readonly unknown[], last: unknown) => [...series.map((_, i) => values[i % values.length]), last]
  return {
    name: 'speedup',
    title: `Speedup by number of trainers${experiment.mode === 'simulated' ? ', simulated' : ''}`,
    caption:
      'Throughput relative to one trainer, against the number of trainers, on log scales. The dotted line shows linear speedup, and each curve is scaled to start on it.',
    spec: faceted(experiment, [...values, ...ideal], {
      height: 240,
      encoding: {
        x: { field: 'trainers', type: 'quantitative', title: 'trainers', scale: log, axis },
        y: { field: 'speedup', type: 'quantitative', title: 'speedup', scale: log, axis },
        color: { ...who, scale: { domain, range: range(COLOURS, '#777777') } }
      },
      layer: [
        {
          mark: { type: 'line', strokeWidth: 2 },
          encoding: { strokeDash: { ...who, scale: { domain, range: range(DASHES, [2, 3]) } } }
        },
        {
          transform: [{ filter: `datum.series !== '${IDEAL}'` }],
          mark: { type: 'circle', size: 50, opacity: 1 }
        }
      ]
    })
  }
}
