import { bytes, count, percent } from '../../common/text/index.ts'
import type { Experiment, RunResult } from './types.ts'

/** A quantity by which two variants can be compared. */
export interface Metric {
  /** Returns a run's value, if it has one. */
  of(run: RunResult): number | undefined
  /** Whether two values are compared by their ratio. If not, they are compared by their difference. */
  relative: boolean
  higherIsBetter: boolean
  format(value: number): string
  /** Formats a ratio or a difference, without a unit. */
  formatChange(change: number): string
  /** The unit that follows a formatted change. */
  changeUnit: string
}

const relative = { relative: true, formatChange: formatRatio, changeUnit: '' }

export const metrics: Readonly<Record<'time' | 'accuracy' | 'loss' | 'throughput' | 'bytes', Metric>> = {
  time: { ...relative, of: run => run.timeToTarget, higherIsBetter: false, format: ms => `${Number((ms / 1000).toPrecision(3))} s` },
  accuracy: {
    of: run => run.accuracy,
    relative: false,
    higherIsBetter: true,
    format: share => percent(share, 1),
    formatChange: difference => signed(100 * difference, 1),
    changeUnit: ' points'
  },
  loss: {
    of: run => run.loss,
    relative: false,
    higherIsBetter: false,
    format: loss => loss.toFixed(3),
    formatChange: difference => signed(difference, 3),
    changeUnit: ''
  },
  throughput: {
    ...relative,
    of: run => (run.time > 0 ? (run.samples / run.time) * 1000 : undefined),
    higherIsBetter: true,
    format: rate => `${count(rate)} samples/s`
  },
  // Trainers that exchange through shared memory report no traffic.
  bytes: { ...relative, of: run => (run.bytes > 0 ? run.bytes : undefined), higherIsBetter: false, format: bytes }
}

/** Returns one of {@link metrics}, or the score of a script's experiment. */
export function metricOf({ target }: Experiment, name: keyof typeof metrics | 'score'): Metric {
  if (name !== 'score') return metrics[name]
  if (!('score' in target)) return { ...metrics.loss, of: run => run.score }
  // A score can have any scale, so it gets four significant digits of its target.
  const digits = Math.min(12, Math.max(0, 3 - Math.floor(Math.log10(Math.abs(target.score) || 1))))
  const formats = { format: (score: number) => score.toFixed(digits), formatChange: (difference: number) => signed(difference, digits) }
  return { ...metrics.loss, ...formats, of: run => run.score, higherIsBetter: target.higherIsBetter }
}

/** Compares two values of a metric. The result is negative if `a` is better, so it sorts the best value first. */
export const bestFirst = ({ higherIsBetter }: Metric, a: number, b: number): number => (higherIsBetter ? b - a : a - b)

export function formatRatio(x: number): string {
  return x >= 100 ? x.toFixed(0) : x >= 10 ? x.toFixed(1) : x >= 0.1 ? x.toFixed(2) : x.toPrecision(2)
}

function signed(x: number, digits: number): string {
  const size = Math.abs(x).toFixed(digits)
  return Number(size) === 0 ? size : `${x < 0 ? '−' : '+'}${size}`
}
