import { bytes, count } from '../../../common/text/index.ts'
import { summariseHistogram } from '../../simulator/index.ts'
import { baselinesOf, contrastOf } from '../contrasts.ts'
import { formatRatio, type Metric, metricOf, metrics } from '../metrics.ts'
import { choiceText } from '../runs.ts'
import { seriesOf } from '../series.ts'
import type { Interval } from '../statistics.ts'
import { subjectOf } from '../subject.ts'
import { type Cell, cellOf, classifies } from '../summary.ts'
import type { Experiment } from '../types.ts'
import type { ValidationRow } from '../validation.ts'
import { stalenessHistogram } from './figures.ts'
import { metricName } from './wording.ts'

/** A table of the page as plain text. It has at most seven columns, so that it fits the page. */
export interface Table {
  head: string[]
  rows: string[][]
}

/** Lists how fast and how well each cell learned, and how it compares with its baseline. @param cells - cells of one delay model */
export function learningTable(experiment: Experiment, cells: readonly Cell[]): Table {
  const baselines = baselinesOf(experiment)
  const byLoss = experiment.metric === 'loss' || !classifies(cells.flatMap(cell => [...cell.runs.values()]))
  const { takesRate } = subjectOf(experiment)
  const logsScore = 'score' in experiment.target
  const against = (metric: Metric, cell: Cell) => {
    const base = cellOf(cells, baselines.get(cell.label)!, cell.delay)
    if (base === cell) return 'baseline'
    const contrast = contrastOf(experiment, metric, base, cell)
    if (contrast === undefined) return ''
    const [change, low, high] = [contrast.change, contrast.low, contrast.high].map(metric.formatChange)
    return contrast.isUntested ? `${change} (in every seed)` : `${change} (${low} to ${high})`
  }
  return tableOf(cells, {
    [takesRate ? 'learning rate' : 'tuned values']: cell => `${takesRate ? cell.lr : ''} ${choiceText(cell.choice)}`.trim(),
    'time to target (s)': ({ time, reached, runs, timeToTarget }) => {
      if (reached === 0) return time.n === 0 ? '' : 'never'
      return `${formatInterval(timeToTarget, 1e-3)}${reached < runs.size ? ` (${reached} of ${runs.size})` : ''}`
    },
    'speedup over baseline': cell => against(metrics.time, cell),
    ...(logsScore
      ? { [metricName(experiment, 'score')]: (cell: Cell) => formatInterval(cell.score, 1) }
      : byLoss
        ? { 'final loss': (cell: Cell) => formatInterval(cell.loss, 1, 3) }
        : { 'final accuracy (%)': (cell: Cell) => formatInterval(cell.accuracy, 100, 1) }),
    'difference from baseline': cell => against(metricOf(experiment, logsScore ? 'score' : byLoss ? 'loss' : 'accuracy'), cell),
    problems: ({ diverged, nearChance, unfinished, failed }) =>
      Object.entries({ diverged, 'near chance': nearChance, unfinished, failed })
        .flatMap(([kind, n]) => (n === 0 ? [] : [`${n} ${kind}`]))
        .join(', ')
  })
}

/** Lists the time, traffic and updates of a whole run, and the speedup of each member of a series over its smallest one. */
export function costTable(experiment: Experiment, cells: readonly Cell[]): Table {
  const scaling = new Map<Cell, { speedup: string; efficiency: string }>()
  for (const { members } of seriesOf(experiment)) {
    const measured = members.flatMap(({ label, trainers }) =>
      cells.filter(cell => cell.label === label && cell.throughput.n > 0).map(cell => ({ cell, trainers }))
    )
    for (const { cell, trainers } of measured) {
      const speedup = cell.throughput.mean / measured[0]!.cell.throughput.mean
      scaling.set(cell, { speedup: formatRatio(speedup), efficiency: ((100 * speedup * measured[0]!.trainers) / trainers).toFixed(0) })
    }
  }
  const mean = (of: Interval, format: (value: number) => string) => (of.n === 0 ? '' : format(of.mean))
  return tableOf(cells, {
    'training time (s)': cell => formatInterval(cell.time, 1e-3),
    'samples/s': cell => formatInterval(cell.throughput, 1, 0),
    speedup: cell => scaling.get(cell)?.speedup ?? '',
    'scaling efficiency (%)': cell => scaling.get(cell)?.efficiency ?? '',
    sent: cell => mean(cell.bytes, bytes),
    updates: cell => mean(cell.updates, count)
  })
}

/** Lists the final loss, and how far the replicas are apart. */
export function replicaTable(cells: readonly Cell[], { script }: Pick<Experiment, 'script'> = {}): Table {
  return tableOf(cells, {
    [script === undefined ? 'final loss' : 'final training loss']: cell => formatInterval(cell.loss, 1, 3),
    'accuracy of the worst replica (%)': cell => formatInterval(cell.worstAccuracy, 100, 1),
    'staleness: mean / p95 / max': cell => {
      const staleness = summariseHistogram(stalenessHistogram(cell))
      return staleness.count === 0 ? '' : `${staleness.mean.toFixed(2)} / ${staleness.p95} / ${staleness.max}`
    }
  })
}

export function validationTable(runs: readonly ValidationRow[]): Table {
  const head = ['strategy', 'delay', 'real (s)', 'simulated (s)', 'error (%)', 'accuracy, real (%)', 'accuracy, simulated (%)']
  const points = (fraction: number | undefined) => (fraction === undefined ? '' : (fraction * 100).toFixed(1))
  const rows = runs.map(({ label, delay, realMs, predictedMs, calibration, accuracy }) => [
    label,
    delay,
    (realMs / 1000).toFixed(2),
    (predictedMs / 1000).toFixed(2),
    calibration ? 'calibration' : `${predictedMs < realMs ? '−' : '+'}${Math.abs((100 * (predictedMs - realMs)) / realMs).toFixed(0)}`,
    points(accuracy.real),
    points(accuracy.predicted)
  ])
  return { head, rows }
}

/** Returns a table with a row per cell. It omits the columns that are empty in every row. */
function tableOf(cells: readonly Cell[], columns: Record<string, (cell: Cell) => string>): Table {
  const filled = Object.entries(columns).filter(([, text]) => cells.some(cell => text(cell) !== ''))
  return {
    head: ['strategy', ...filled.map(([name]) => name)],
    rows: cells.map(cell => [cell.label, ...filled.map(([, text]) => text(cell))])
  }
}

/** Formats an interval as `12.3 ± 0.4`. Unless `digits` is given, the precision follows the width of the interval. */
function formatInterval({ n, mean, half }: Interval, scale: number, digits?: number): string {
  if (n === 0) return ''
  const value = mean * scale
  const width = (half ?? 0) * scale
  const places = digits ?? Math.max(0, Math.min(4, 2 - Math.floor(Math.log10(Math.max(width > 0 ? width * 10 : Math.abs(value), 1e-4)))))
  return half === undefined ? value.toFixed(places) : `${value.toFixed(places)} ± ${width.toFixed(places)}`
}
