// Compares strategies over paired seeds. Finished runs are compared with allreduce if they have it, and without pairing if their seeds
// differ. Intervals allow for a score's resolution and for picking the best of several. Seeds that all give the same values prove nothing,
// and the report says so.
import { type Metric, metrics } from './metrics.ts'
import { seriesOf } from './series.ts'
import { type Allowances, gapsOf, paired, resolutionOf, unpaired } from './statistics.ts'
import { bySeed, type Cell, seedCount } from './summary.ts'
import type { Experiment } from './types.ts'

/** How a cell differs from its baseline in one metric. The seeds are paired if both cells have the same ones. */
export interface Contrast {
  /** The mean of the differences, or the geometric mean of the ratios. A ratio above 1 is better, so that of a time is a speedup. */
  change: number
  /** The 95 % confidence interval of `change`. */
  low: number
  high: number
  /** It is `unclear` if the interval includes no change, or if the change is too small to show in the report. */
  verdict: 'better' | 'worse' | 'unclear'
  /** Whether the cells differ, but each has one value for all seeds. That says as little as one seed, so the verdict is `unclear`. */
  isUntested?: true
}

/** Returns the label of each variant's baseline, which is the smallest variant of its series, or else the experiment's first variant. */
export function baselinesOf(experiment: Experiment): Map<string, string> {
  const baselines = new Map(experiment.strategies.map(({ label }) => [label, experiment.strategies[0]!.label]))
  for (const { members } of seriesOf(experiment)) for (const { label } of members) baselines.set(label, members[0]!.label)
  return baselines
}

/** Returns whether a cell has a value of the metric for every seed. */
export const isComplete = (experiment: Experiment, metric: Metric, cell: Cell): boolean =>
  bySeed(cell, metric.of).size === seedCount(experiment, cell)

/**
 * Compares a cell with another one. The result is undefined if there are too few seeds, or if a seed has no value in either cell, because
 * comparing the remaining seeds would introduce survivorship bias.
 *
 * @param choices - the number of comparisons of which this one was picked for its result
 */
export function contrastOf(
  experiment: Experiment,
  metric: Metric,
  base: Cell | undefined,
  cell: Cell | undefined,
  choices = 1
): Contrast | undefined {
  if (base === undefined || cell === undefined) return undefined
  if (!isComplete(experiment, metric, base) || !isComplete(experiment, metric, cell)) return undefined
  const [a, b] = [bySeed(base, metric.of), bySeed(cell, metric.of)]
  // Rounding each of two values to a step adds a twelfth of its square to the variance of their difference.
  const minVariance = metric.relative ? 0 : resolutionOf([base, cell].flatMap(own => evaluationsOf(metric, own))) ** 2 / 6
  const { change, low, high } = estimate(metric, a, b, { minVariance, choices })
  if (low === undefined || high === undefined) return undefined
  const none = metric.relative ? 1 : 0
  const unclear = { change, low, high, verdict: 'unclear' } as const
  if (metric.formatChange(change) === metric.formatChange(none)) return unclear
  // A simulated throughput is exact, and does not depend on what the model learns.
  if (metric !== metrics.throughput && !hasSpread(metric, base) && !hasSpread(metric, cell)) return { ...unclear, isUntested: true }
  if (low <= none && high >= none) return unclear
  const isBetter = change > none === (metric.relative || metric.higherIsBetter)
  return { change, low, high, verdict: isBetter ? 'better' : 'worse' }
}

/** Returns whether a cell's seeds have given different values of a metric. */
export const hasSpread = (metric: Metric, cell: Cell): boolean => gapsOf([...bySeed(cell, metric.of).values()]).length > 0

/** Returns the values that a loss, an accuracy or a score has had in a cell's runs, at their ends and on the way. */
function evaluationsOf(metric: Metric, cell: Cell): number[] {
  const states = [...cell.runs.values()].flatMap(run => [run, ...run.points.map(point => ({ ...run, ...point }))])
  return states.flatMap(state => metric.of(state) ?? []).filter(Number.isFinite)
}

/** Returns whether two cells have the same seeds. Those of finished runs may not. */
export const haveSameSeeds = (a: ReadonlyMap<number, unknown>, b: ReadonlyMap<number, unknown>): boolean =>
  a.size === b.size && [...a.keys()].every(seed => b.has(seed))

/** A ratio is estimated as a difference of logarithms. */
function estimate(
  { relative, higherIsBetter }: Metric,
  base: Map<number, number>,
  other: Map<number, number>,
  allowances: Allowances
): { change: number; low?: number; high?: number } {
  const [forth, back] = relative ? [(x: number) => Math.log(higherIsBetter ? x : 1 / x), Math.exp] : [Number, Number]
  const [a, b] = [base, other].map(values => new Map([...values].map(([seed, x]) => [seed, forth(x)])))
  const { mean, half } = haveSameSeeds(a, b) ? paired(a, b, allowances) : unpaired([...a.values()], [...b.values()], allowances)
  const change = back(mean)
  return half === undefined || !Number.isFinite(half) ? { change } : { change, low: back(mean - half), high: back(mean + half) }
}
