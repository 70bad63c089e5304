import { histogramFigures } from '../../simulator/index.ts'
import { type Axis, curve } from '../curves.ts'
import type { Interval } from '../statistics.ts'
import { type Cell, isSound } from '../summary.ts'
import { targetText } from '../target.ts'
import type { Experiment, Point } from '../types.ts'
import { bars, base, colour, labels, lines, type Mean, widthOf } from './drawing.ts'
import { speedup } from './speedup.ts'

/** A figure: a Vega-Lite specification with its data in it. */
export interface Figure {
  /** Of its files. */
  name: string
  /** Of a curve of scores, of which there is one for each measure. */
  measure?: Measure
  title: string
  /** What one sees, for those who do not. */
  caption: string
  spec: Record<string, unknown>
}

/** Every figure for which there are data. */
export function figuresOf(experiment: Experiment, cells: readonly Cell[]): Figure[] {
  const clock = experiment.mode === 'simulated' ? 'virtual time' : 'time'
  return [
    ...scoreFigures(experiment, cells, 'samples', 'samples'),
    ...scoreFigures(experiment, cells, 'updates', 'updates of the model', { log: true }),
    ...scoreFigures(experiment, cells, 'time', `${clock} (s)`),
    ...scoreFigures(experiment, cells, 'bytes', 'sent by all trainers (MB)', { log: true }),
    timeToTarget(experiment, cells, clock),
    accuracy(experiment, cells),
    consensus(experiment, cells),
    staleness(experiment, cells),
    utilisation(experiment, cells),
    throughput(experiment, cells),
    speedup(experiment, cells)
  ].filter(figure => figure !== undefined)
}

/** Whose scores are shown. */
const scored = ({ mode }: Experiment) =>
  mode === 'real' ? 'the model (of asynchronous trainers, one of them until the end, then their mean)' : "the trainers' mean model"

const scaleOf: Record<Axis, number> = { samples: 1, updates: 1, time: 1e-3, bytes: 1e-6 }

/** What curves show of a model's scores; a report has a switch between them. */
export type Measure = 'error' | 'loss'

function scoreFigures(
  experiment: Experiment,
  cells: readonly Cell[],
  axis: Axis,
  title: string,
  { log = false }: { log?: boolean } = {}
): (Figure | undefined)[] {
  return [errorFigure(experiment, cells, axis, title, log), lossFigure(experiment, cells, axis, title, log)]
}

function errorFigure(experiment: Experiment, cells: readonly Cell[], axis: Axis, title: string, log: boolean): Figure | undefined {
  const values = curves(cells, axis, log, p => 100 * (1 - p.accuracy))
  // a loss that counts no hits
  if (values.every(v => v.mean === 100)) return undefined
  for (const value of values) Object.assign(value, { low: Math.max(0, value.low), high: Math.min(100, value.high) })
  return {
    name: `error-by-${axis}`,
    measure: 'error',
    title: `Test error against ${title}`,
    caption: `Share of the test samples that ${scored(experiment)} takes for another class, against ${title}${log ? ', logarithmic' : ''}: mean over seeds, shaded the 95 % interval.`,
    spec: lines(experiment, values, title, 'test error (%)', { logX: log })
  }
}

function lossFigure(experiment: Experiment, cells: readonly Cell[], axis: Axis, title: string, log: boolean): Figure | undefined {
  const values = curves(cells, axis, log, p => p.loss)
  if (values.length === 0) return undefined
  // an interval may reach below 0, where a logarithmic axis has no end
  const floor = Math.min(...values.map(v => v.mean)) / 2
  for (const value of values) value.low = Math.max(value.low, floor)
  return {
    name: `loss-by-${axis}`,
    measure: 'loss',
    title: `Test loss against ${title}`,
    caption: `Test loss of ${scored(experiment)} against ${title}${log ? ', logarithmic' : ''}: mean over seeds, shaded the 95 % interval, down to half of the lowest mean.`,
    spec: lines(experiment, values, title, 'test loss', { logX: log, logY: true })
  }
}

/** @param log - what lies at 0 has no place on the axis */
function curves(cells: readonly Cell[], axis: Axis, log: boolean, value: (point: Point) => number) {
  return cells.flatMap(cell =>
    curve(cell, axis, value)
      .filter(p => !log || p.x > 0)
      .map(({ x, ...rest }) => ({ strategy: cell.label, delay: cell.delay, x: x * scaleOf[axis], ...rest }))
  )
}

function consensus(experiment: Experiment, cells: readonly Cell[]): Figure | undefined {
  const values = cells.flatMap(cell =>
    curve(cell, 'samples', p => p.consensus).map(({ x, mean, low, high }) => ({
      strategy: cell.label,
      delay: cell.delay,
      x,
      mean,
      low: Math.max(0, low),
      high
    }))
  )
  if (!values.some(v => v.mean > 0)) return undefined
  return {
    name: 'consensus',
    title: 'Consensus distance',
    caption: 'How far the replicas lie from their mean (root of the mean squared distance) against samples; 0 where all are equal.',
    spec: lines(experiment, values, 'samples', 'consensus distance', {})
  }
}

/** @param scale - of the figure's unit */
function meanOf({ label, delay }: Cell, { n, mean, half }: Interval, scale: number, { seeds }: Experiment): Mean {
  return {
    strategy: label,
    delay,
    ...(n === 0 ? {} : { mean: mean * scale }),
    ...(half === undefined ? {} : { low: Math.max(0, mean - half) * scale, high: (mean + half) * scale }),
    note: n < seeds.length ? `${n} of ${seeds.length}` : ''
  }
}

function timeToTarget(experiment: Experiment, cells: readonly Cell[], clock: string): Figure | undefined {
  if (cells.every(cell => cell.reached === 0)) return undefined
  const target = targetText(experiment.target)
  return {
    name: 'time-to-target',
    title: `Time to ${target}`,
    caption: `${clock[0]!.toUpperCase()}${clock.slice(1)} until ${scored(experiment)} has ${target}: mean and 95 % interval over the runs that reached it; "k of n" where not all did.`,
    spec: bars(
      experiment,
      cells.map(cell => meanOf(cell, cell.timeToTarget, 1e-3, experiment)),
      `${clock} to ${target} (s)`,
      true
    )
  }
}

function accuracy(experiment: Experiment, cells: readonly Cell[]): Figure | undefined {
  const values = cells.filter(cell => cell.accuracy.n > 0).map(cell => meanOf(cell, cell.accuracy, 100, experiment))
  if (values.length === 0) return undefined
  return {
    name: 'accuracy',
    title: 'Test accuracy at the end',
    caption:
      'Test accuracy of the mean model after the last sample: mean and 95 % interval over the runs that ended in order; "k of n" where not all did.',
    spec: bars(experiment, values, 'test accuracy (%)', false)
  }
}

function throughput(experiment: Experiment, cells: readonly Cell[]): Figure | undefined {
  const values = cells.filter(cell => cell.throughput.n > 0).map(cell => meanOf(cell, cell.throughput, 1, experiment))
  if (values.length === 0) return undefined
  return {
    name: 'throughput',
    title: 'Throughput',
    caption: 'Samples that all trainers together train in a second: mean and 95 % interval over seeds.',
    spec: bars(experiment, values, `samples a second${experiment.mode === 'simulated' ? ', virtual time' : ''}`, true)
  }
}

function staleness(experiment: Experiment, cells: readonly Cell[]): Figure | undefined {
  const values = cells.flatMap(cell => {
    const counts = total(cell)
    const { count, p99 } = histogramFigures(counts)
    if (count === 0) return []
    const shares = Array.from({ length: Math.max(8, p99 + 1) }, (_, i) => counts[i] ?? 0)
    return shares.map((n, staleness) => ({ strategy: cell.label, delay: cell.delay, staleness, share: (100 * n) / count }))
  })
  if (values.length === 0) return undefined
  const who = labels(experiment).filter(label => values.some(v => v.strategy === label))
  return {
    name: 'staleness',
    title: 'Staleness',
    caption:
      'How often an exchange or a gradient was so stale, up to the 99th percentile, over all trainers and seeds. Each strategy counts in its own way: steps, updates, shares or averages that were missed.',
    spec: base({
      data: { values },
      facet: {
        row: {
          field: 'strategy',
          type: 'nominal',
          sort: who,
          title: null,
          header: { labelOrient: 'top', labelAnchor: 'start', labelPadding: 4, labelLimit: 400 }
        },
        column: { field: 'delay', type: 'nominal', sort: experiment.delays, title: null }
      },
      spec: {
        width: widthOf(experiment),
        height: 80,
        mark: { type: 'bar' },
        encoding: {
          x: { field: 'staleness', type: 'ordinal', title: 'staleness', axis: { labelAngle: 0, labelOverlap: true } },
          y: { field: 'share', type: 'quantitative', title: 'share (%)' },
          color: colour(experiment, false)
        }
      },
      resolve: { scale: { x: 'independent', y: 'independent' } }
    })
  }
}

/** Staleness of all runs of a cell but those that diverged. */
export function total(cell: Cell): number[] {
  const counts: number[] = []
  for (const { staleness } of [...cell.runs.values()].filter(isSound)) {
    for (const [i, n] of staleness.entries()) counts[i] = (counts[i] ?? 0) + n
  }
  return Array.from(counts, n => n ?? 0)
}

function utilisation(experiment: Experiment, cells: readonly Cell[]): Figure | undefined {
  // real trainers do not tell waiting for a transfer from the transfer itself
  const real = experiment.mode === 'real'
  const names: Partial<Record<'compute' | 'exchange' | 'idle', string>> = real
    ? { compute: 'computing', exchange: 'exchanging or waiting' }
    : { compute: 'computing', exchange: 'exchanging', idle: 'waiting' }
  const parts = Object.keys(names) as (keyof typeof names)[]
  const values = cells.flatMap(cell => {
    const runs = [...cell.runs.values()].filter(r => r.utilisation !== undefined && isSound(r))
    if (runs.length === 0) return []
    return parts.map((key, order) => ({
      strategy: cell.label,
      delay: cell.delay,
      part: names[key],
      order,
      share: (100 * runs.reduce((sum, r) => sum + r.utilisation![key], 0)) / runs.length
    }))
  })
  if (values.length === 0) return undefined
  return {
    name: 'utilisation',
    title: "Where the trainers' time goes",
    caption: `Computing gradients; ${real ? 'exchanging them, waiting for others included' : 'not computing while a transfer is under way; waiting for others'}. Mean over trainers and seeds.`,
    spec: base({
      data: { values },
      facet: { column: { field: 'delay', type: 'nominal', sort: experiment.delays, title: null } },
      spec: {
        width: widthOf(experiment),
        height: { step: 24 },
        mark: 'bar',
        encoding: {
          y: { field: 'strategy', type: 'nominal', sort: labels(experiment), title: null, axis: { labelLimit: 300 } },
          x: { field: 'share', type: 'quantitative', title: 'share of time (%)', scale: { domain: [0, 100] } },
          color: {
            field: 'part',
            type: 'nominal',
            title: null,
            legend: { symbolType: 'square', symbolSize: 150, symbolStrokeWidth: 0 },
            scale: { domain: Object.values(names), range: ['#0072B2', '#E69F00', '#BBBBBB'].slice(0, parts.length) }
          },
          order: { field: 'order' }
        }
      }
    })
  }
}
