import { addHistograms, summariseHistogram } from '../../simulator/index.ts'
import { type Axis, curve } from '../curves.ts'
import { metrics } from '../metrics.ts'
import { type Interval, MIN_SEEDS } from '../statistics.ts'
import { type Cell, isComparable, primaryCells, seedCount } from '../summary.ts'
import { targetText } from '../target.ts'
import type { Experiment, Point, Runs } from '../types.ts'
import {
  bars,
  base,
  colour,
  type Figure,
  faceted,
  intervalStyle,
  type LinePoint,
  labels,
  lines,
  type Mean,
  RATE_NAMES,
  spansDecade
} from './drawing.ts'
import { learningRates } from './learning-rates.ts'
import { comparesCodecs } from './rankings.ts'
import { oneReplicaLabels } from './replicas.ts'
import { speedup } from './speedup.ts'
import { capitalised, metricName, paragraph, sentence } from './wording.ts'

/** Returns the figure that answers the experiment's question most directly. */
export function mainFigure(experiment: Experiment, figures: readonly Figure[]): Figure | undefined {
  const ofMetric = { time: 'time-to-target', accuracy: 'accuracy', loss: 'loss-by-samples', score: 'score-by-time' }[experiment.metric]
  const preferred = [
    'speedup',
    ...(comparesCodecs(experiment) ? ['traffic'] : []),
    ofMetric,
    'loss-by-time',
    'time-to-target',
    'score-by-time'
  ]
  return preferred.flatMap(name => figures.filter(figure => figure.name === name))[0]
}

/** Returns every figure for which there is data. @param all - the cells for both configured and tuned learning rates */
export function figuresOf(experiment: Experiment, all: readonly Cell[], tuning: Runs = { results: [], failures: [] }): Figure[] {
  const cells = primaryCells(all)
  const clock = experiment.mode === 'simulated' ? 'virtual time' : 'time'
  const curveFigures = 'score' in experiment.target ? [scoreFigure] : [errorFigure, lossFigure]
  const axes: XAxis[] = [
    { axis: 'samples', title: 'samples', log: false },
    { axis: 'updates', title: 'model updates', log: true },
    { axis: 'time', title: `${clock} (s)`, log: spansDecade(cells.filter(({ time }) => time.n > 0).map(({ time }) => time.mean)) },
    { axis: 'bytes', title: 'data sent by all trainers (MB)', log: true }
  ]
  return [
    ...axes.flatMap(x => curveFigures.map(figure => figure(experiment, cells, x))),
    timeToTarget(experiment, all, clock),
    accuracy(experiment, all),
    finalScore(experiment, all),
    traffic(experiment, cells),
    learningRates(experiment, tuning),
    consensus(experiment, cells),
    staleness(experiment, cells),
    utilisation(experiment, cells),
    throughput(experiment, cells),
    speedup(experiment, cells)
  ].filter(figure => figure !== undefined)
}

/** Describes the model that is evaluated. */
function evaluatedModel({ mode, script }: Experiment): string {
  if (script !== undefined) return 'the model'
  return mode === 'real' ? 'the model' : "the trainers' averaged model"
}

const scaleOf: Record<Axis, number> = { samples: 1, updates: 1, time: 1e-3, bytes: 1e-6 }

const INTERVAL_CAPTIONS = {
  bands: 'Bands show the 95 % confidence interval',
  bars: 'The bar at the end of a line shows the 95 % confidence interval there'
}

/** Says what the dots and the error bars of a figure are. */
function statistic(experiment: Experiment, cells: readonly Cell[]): string {
  return cells.some(cell => seedCount(experiment, cell) >= MIN_SEEDS) ? 'mean and 95 % confidence interval' : 'mean'
}

/** The horizontal axis of a learning curve. */
type XAxis = { axis: Axis; title: string; log: boolean }

function errorFigure(experiment: Experiment, cells: readonly Cell[], x: XAxis): Figure | undefined {
  const values = curves(cells, x.axis, x.log, p => 100 * (1 - p.accuracy))
  // Some loss functions do not count correct predictions.
  if (values.every(v => v.mean === 100)) return undefined
  for (const value of values) Object.assign(value, { low: Math.max(0, value.low), high: Math.min(100, value.high) })
  const subject = `Percentage of test samples misclassified by ${evaluatedModel(experiment)}`
  return {
    name: `error-by-${x.axis}`,
    measure: 'error',
    title: `Test error against ${x.title}`,
    ...learningCurves(experiment, cells, values, x, subject, 'test error (%)')
  }
}

function lossFigure(experiment: Experiment, cells: readonly Cell[], x: XAxis): Figure | undefined {
  const values = curves(cells, x.axis, x.log, p => p.loss)
  if (values.length === 0) return undefined
  const subject = `Test loss of ${evaluatedModel(experiment)}`
  return {
    name: `loss-by-${x.axis}`,
    measure: 'loss',
    title: `Test loss against ${x.title}`,
    ...learningCurves(experiment, cells, values, x, subject, 'test loss')
  }
}

function scoreFigure(experiment: Experiment, cells: readonly Cell[], x: XAxis): Figure | undefined {
  const values = curves(cells, x.axis, x.log, p => p.score)
  if (values.length === 0 || !('score' in experiment.target)) return undefined
  const { name } = experiment.target
  return {
    name: `score-by-${x.axis}`,
    title: `${name} against ${x.title}`,
    ...learningCurves(experiment, cells, values, x, `The logged ${name}`, name)
  }
}

function learningCurves(
  experiment: Experiment,
  cells: readonly Cell[],
  values: LinePoint[],
  x: XAxis,
  subject: string,
  y: string
): Pick<Figure, 'caption' | 'spec'> {
  // A label that the user has chosen for a figure is drawn as it is, so only the caption can say this.
  const { oneReplica = [], unmarked = [] } = Object.groupBy(oneReplicaLabels(experiment, cells), label =>
    experiment.strategies.some(variant => variant.label === label && 'isRenamed' in variant) ? 'unmarked' : 'oneReplica'
  )
  const style = intervalStyle(values)
  return {
    caption: paragraph([
      `${subject}, against ${x.title}${x.log ? ' on a log scale' : ''}. Lines show the mean over seeds, in which a run that ends sooner keeps its last value.`,
      style === undefined ? '' : `${INTERVAL_CAPTIONS[style]}, widened to the mean of its neighbours and cut off at the edge of the panel.`,
      cells.some(cell => seedCount(experiment, cell) < MIN_SEEDS) ? 'A line of fewer than three seeds has no interval.' : '',
      oneReplica.length > 0 ? "A line marked 'one replica' shows the model of a single trainer, and not the average of all." : '',
      sentence(unmarked, 'shows the model of a single trainer', 'show the model of a single trainer')
    ]),
    spec: lines(experiment, values, x.title, y, { logX: x.log, oneReplica })
  }
}

/** @param log - whether the x axis is logarithmic, in which case points at 0 are dropped */
function curves(cells: readonly Cell[], axis: Axis, log: boolean, value: (point: Point) => number | undefined): LinePoint[] {
  return cells.flatMap(cell =>
    curve(cell, axis, point => (log && point[axis] === 0 ? undefined : value(point)))
      .filter(p => !log || p.x > 0)
      .map(({ x, ...rest }) => ({ strategy: cell.label, delay: cell.delay, x: x * scaleOf[axis], ...rest }))
  )
}

function consensus(experiment: Experiment, cells: readonly Cell[]): Figure | undefined {
  const values = curves(cells, 'samples', false, p => p.consensus).map(value => ({ ...value, low: Math.max(0, value.low) }))
  if (!values.some(v => v.mean > 0)) return undefined
  return {
    name: 'consensus',
    title: 'Consensus distance',
    caption: 'Root mean square distance of the replicas from their average, against samples. It is 0 when all replicas are equal.',
    spec: lines(experiment, values, 'samples', 'consensus distance')
  }
}

/**
 * @param scale - the factor that converts a value to the figure's unit
 * @param least - the lowest value that is possible
 */
function meanOf(cell: Cell, { n, mean, half }: Interval, scale: number, experiment: Experiment, least = 0): Mean {
  const { label, delay, rate } = cell
  const seeds = seedCount(experiment, cell)
  return {
    strategy: label,
    delay,
    rate: RATE_NAMES[rate],
    ...(n === 0 ? {} : { mean: mean * scale }),
    ...(half === undefined ? {} : { low: Math.max(least, mean - half) * scale, high: (mean + half) * scale }),
    note: n < seeds ? `${n} of ${seeds} runs` : ''
  }
}

function timeToTarget(experiment: Experiment, cells: readonly Cell[], clock: string): Figure | undefined {
  if (cells.every(cell => cell.reached === 0)) return undefined
  const target = targetText(experiment.target)
  const missed = cells.some(cell => cell.reached < seedCount(experiment, cell))
  return {
    name: 'time-to-target',
    title: `Time to ${target}`,
    caption: `${clock[0]!.toUpperCase()}${clock.slice(1)} until ${evaluatedModel(experiment)} reaches ${target}: ${statistic(experiment, cells)} over the runs that reached it.${missed ? ' "k of n" means that only k runs did.' : ''}`,
    spec: bars(
      experiment,
      cells.map(cell => meanOf(cell, cell.timeToTarget, 1e-3, experiment)),
      `${clock} to ${target} (s)`,
      'zero'
    )
  }
}

function accuracy(experiment: Experiment, cells: readonly Cell[]): Figure | undefined {
  if (!cells.some(cell => cell.accuracy.mean > 0)) return undefined
  const values = cells.map(cell => {
    const mean = meanOf(cell, cell.accuracy, 100, experiment)
    const failed = cell.diverged + cell.nearChance
    if (mean.high !== undefined) mean.high = Math.min(100, mean.high)
    return failed === 0 ? mean : { ...mean, note: `${failed} of ${cell.runs.size} runs did not learn` }
  })
  return {
    name: 'accuracy',
    title: 'Final test accuracy',
    caption: `Test accuracy of the final model: ${statistic(experiment, cells)} over the runs that completed. A run did not learn if it diverged or ended near chance.`,
    spec: bars(experiment, values, 'final test accuracy (%)', 'linear')
  }
}

function finalScore(experiment: Experiment, cells: readonly Cell[]): Figure | undefined {
  const { target } = experiment
  const measure = 'score' in target ? 'score' : 'loss'
  if (cells.every(cell => cell[measure].n === 0)) return undefined
  const name = metricName(experiment, measure)
  const direction = 'score' in target && target.higherIsBetter ? 'Higher' : 'Lower'
  const values = cells.map(cell => meanOf(cell, cell[measure], 1, experiment, Number.NEGATIVE_INFINITY))
  return {
    name: `final-${measure}`,
    title: capitalised(name),
    caption: `The ${name}: ${statistic(experiment, cells)} over the runs that completed. ${direction} is better.`,
    spec: bars(experiment, values, name, 'linear')
  }
}

function traffic(experiment: Experiment, cells: readonly Cell[]): Figure | undefined {
  const senders = cells.filter(cell => cell.bytes.mean > 0)
  if (senders.length === 0) return undefined
  const values = senders.map(({ label, delay, bytes, accuracy }) => ({
    strategy: label,
    delay,
    // One row per variant, whichever rate it uses.
    rate: RATE_NAMES.given,
    mean: bytes.mean * scaleOf.bytes,
    note: `${metrics.bytes.format(bytes.mean)}${accuracy.mean > 0 ? `, accuracy ${metrics.accuracy.format(accuracy.mean)}` : ''}`
  }))
  return {
    name: 'traffic',
    ...(!('score' in experiment.target)
      ? {
          title: 'Traffic and accuracy',
          caption: 'Data that all trainers send in one run, on a log scale, and the final test accuracy. Both are means over seeds.'
        }
      : { title: 'Traffic', caption: 'The mean over seeds of the data that all trainers send in one run, on a log scale.' }),
    spec: bars(experiment, values, 'data sent per run (MB)', 'log')
  }
}

function throughput(experiment: Experiment, cells: readonly Cell[]): Figure | undefined {
  const values = cells.filter(cell => cell.throughput.n > 0).map(cell => meanOf(cell, cell.throughput, 1, experiment))
  if (values.length === 0) return undefined
  return {
    name: 'throughput',
    title: 'Throughput',
    caption: `Samples per second, summed over all trainers: ${statistic(experiment, cells)} over seeds.`,
    spec: bars(experiment, values, `samples per second${experiment.mode === 'simulated' ? ' of virtual time' : ''}`, 'zero')
  }
}

function staleness(experiment: Experiment, cells: readonly Cell[]): Figure | undefined {
  const values = cells.flatMap(cell => {
    const counts = stalenessHistogram(cell)
    const { count, p99 } = summariseHistogram(counts)
    if (count === 0) return []
    const bins = Array.from({ length: Math.max(8, p99 + 1) }, (_, i) => counts[i] ?? 0)
    const panel = experiment.delays.length > 1 ? `${cell.label} (${cell.delay})` : cell.label
    return bins.map((n, staleness) => ({ strategy: cell.label, delay: cell.delay, panel, staleness, share: (100 * n) / count }))
  })
  if (values.length === 0) return undefined
  const panels = [...new Set(labels(experiment).flatMap(label => values.filter(v => v.strategy === label).map(v => v.panel)))]
  return {
    name: 'staleness',
    title: 'Staleness',
    caption:
      'Distribution of the staleness of exchanges or gradients over all trainers and seeds, up to the 99th percentile. The unit depends on the strategy: missed steps, updates, push-sum messages or averaging rounds.',
    spec: base({
      data: { values },
      facet: { field: 'panel', type: 'nominal', sort: panels, title: null },
      columns: Math.min(2, panels.length),
      spec: {
        width: 300,
        height: 130,
        mark: { type: 'bar' },
        encoding: {
          x: { field: 'staleness', type: 'ordinal', title: 'staleness', axis: { labelAngle: 0, labelOverlap: true, labelSeparation: 4 } },
          y: { field: 'share', type: 'quantitative', title: 'frequency (%)' },
          color: colour(experiment, false)
        }
      },
      resolve: { scale: { x: 'independent', y: 'independent' } }
    })
  }
}

/** Sums the staleness histograms of a cell's comparable runs. */
export function stalenessHistogram(cell: Cell): number[] {
  return addHistograms([...cell.runs.values()].filter(isComparable).map(run => run.staleness))
}

function utilisation(experiment: Experiment, cells: readonly Cell[]): Figure | undefined {
  // Real trainers cannot distinguish waiting for a transfer from the transfer itself.
  const real = experiment.mode === 'real'
  const names: Partial<Record<'compute' | 'exchange' | 'idle', string>> = real
    ? { compute: 'computing', exchange: 'exchanging or waiting' }
    : { compute: 'computing', exchange: 'exchanging', idle: 'waiting' }
  const parts = Object.keys(names) as (keyof typeof names)[]
  const values = cells.flatMap(cell => {
    const runs = [...cell.runs.values()].filter(r => r.utilisation !== undefined && isComparable(r))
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
    caption: `Time spent computing gradients${real ? ' and exchanging them, which includes waiting for other trainers' : ', exchanging (blocked on a transfer in progress) and waiting for other trainers'}, averaged over trainers and seeds.`,
    spec: faceted(experiment, values, {
      height: { step: 24 },
      mark: 'bar',
      encoding: {
        y: { field: 'strategy', type: 'nominal', sort: labels(experiment), title: null },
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
    })
  }
}
