import type { Cell } from '../summary.ts'
import type { Experiment } from '../types.ts'
import { base, COLOURS, DASHES, widthOf } from './drawing.ts'
import type { Figure } from './figures.ts'

/** Sizes of group that make a curve. */
const LEAST = 3
/** As many times as there are trainers. */
const IDEAL = 'ideal'

/**
 * How throughput grows with trainers, for comparisons that run one thing with several numbers of them: contestants whose labels are alike but for
 * that number, such as `weak, 1` to `weak, 32`, are a curve.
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
    .filter(points => new Set(points.map(p => p.trainers)).size >= LEAST)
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
    title: `Speedup over trainers${experiment.mode === 'simulated' ? ', simulated' : ''}`,
    caption:
      'How many times as many samples a second as one trainer, against the number of trainers, both logarithmic. The dotted line, on which each curve begins, is as many times as there are trainers.',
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
 * Labels without their number of trainers, by label; one that does not say it has none. Where the number stands in a label twice (`H = 8, 8`), the
 * name that most others have too is the curve's.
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
