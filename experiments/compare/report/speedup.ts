import type { Cell } from '../summary.ts'
import type { Experiment } from '../types.ts'
import { base, COLOURS, DASHES, type Figure, widthOf } from './drawing.ts'

/** The minimum number of different trainer counts in a curve. */
const MIN_CURVE_POINTS = 3
/** The name of the series that shows linear speedup. */
const IDEAL = 'ideal'

/**
 * Plots speedup against the number of trainers. Variants whose labels differ only in that number, such as `weak, 1` to `weak, 32`, form
 * one curve.
 */
export function speedup(experiment: Experiment, cells: readonly Cell[]): Figure | undefined {
  const curveOf = curveNames(experiment)
  const sizes = new Map(experiment.strategies.map(({ label, trainers = experiment.trainers }) => [label, trainers]))
  const all = cells
    .filter(cell => cell.throughput.n > 0 && curveOf.has(cell.label))
    .map(({ label, delay, throughput }) => ({
      series: curveOf.get(label)!,
      delay,
      trainers: sizes.get(label)!,
      throughput: throughput.mean
    }))
  const curves = Map.groupBy(all, ({ series, delay }) => `${series}\n${delay}`)
  const values = [...curves.values()]
    .filter(points => new Set(points.map(p => p.trainers)).size >= MIN_CURVE_POINTS)
    .flatMap(points => {
      const least = points.reduce((a, b) => (b.trainers < a.trainers ? b : a))
      return points.map(({ series, delay, trainers, throughput }) => {
        return { series, delay, trainers, speedup: (throughput / least.throughput) * least.trainers }
      })
    })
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
    spec: base({
      data: { values: [...values, ...ideal] },
      facet: { column: { field: 'delay', type: 'nominal', sort: experiment.delays, title: null } },
      spec: {
        width: widthOf(experiment),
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
      }
    })
  }
}

/**
 * Maps each label to its curve name, which is the label without the number of trainers. Labels that lack the number have no entry. If the
 * number occurs twice (`H = 8, 8`), the name that the most variants share is used.
 */
function curveNames({ strategies, trainers: all }: Experiment): Map<string, string> {
  const possible = strategies.map(({ label, strategy, trainers = all }) => {
    const places = [...label.matchAll(new RegExp(`[\\s,:=]*\\b${trainers}\\b`, 'g'))]
    const names = places.map(({ 0: text, index }) => (label.slice(0, index) + label.slice(index + text.length)).trim() || strategy)
    return { label, names }
  })
  const shared = (name: string) => possible.filter(({ names }) => names.includes(name)).length
  return new Map(
    possible
      .filter(({ names }) => names.length > 0)
      .map(({ label, names }) => [label, names.reduce((a, b) => (shared(b) > shared(a) ? b : a))])
  )
}
