import { interval } from './statistics.ts'
import { type Cell, isComparable } from './summary.ts'
import type { Point } from './types.ts'

/** The number of intervals at which a curve is sampled. */
const CURVE_INTERVALS = 60
/** The points on each side that widen a band. There are more if the evaluations are further apart. */
const MIN_REACH = 10

export type Axis = 'samples' | 'updates' | 'time' | 'bytes'

/** One point of a curve: the mean over seeds and its 95 % confidence interval, which has zero width if there are too few runs. */
export interface CurvePoint {
  x: number
  mean: number
  low: number
  high: number
}

/**
 * Returns the mean of a metric over the seeds of a cell, plotted against `axis`. Each run is interpolated linearly between its
 * evaluations, and keeps its last value once it has ended. The curve begins when all runs have been evaluated.
 *
 * Where the curves of a few seeds cross, their spread says nothing about the uncertainty. An interval is therefore at least as wide as the
 * mean of its neighbours.
 */
export function curve(cell: Cell, axis: Axis, value: (point: Point) => number | undefined): CurvePoint[] {
  const runs = [...cell.runs.values()]
    .filter(isComparable)
    .map(run =>
      run.points.map(point => ({ x: point[axis], y: value(point) })).filter((p): p is { x: number; y: number } => p.y !== undefined)
    )
    .filter(points => points.length > 1)
  if (runs.length === 0) return []
  const from = Math.max(...runs.map(points => points[0]!.x))
  const to = Math.max(...runs.map(points => points.at(-1)!.x))
  if (!(to > from)) return []
  const xs = Array.from({ length: CURVE_INTERVALS + 1 }, (_, i) => from + ((to - from) * i) / CURVE_INTERVALS)
  const intervals = xs.map(x => interval(runs.map(points => interpolate(points, x))))
  const halves = intervals.map(({ half = 0 }) => half)
  const reach = Math.max(MIN_REACH, Math.ceil(CURVE_INTERVALS / (Math.min(...runs.map(points => points.length)) - 1)))
  return intervals.map(({ mean }, i) => {
    const half = Math.max(halves[i]!, meanAround(halves, i, reach))
    return { x: xs[i]!, mean, low: mean - half, high: mean + half }
  })
}

/** Returns the mean of the values within `reach` of an index, in which the nearer ones count more. */
function meanAround(values: readonly number[], index: number, reach: number): number {
  const weights = values.map((_, i) => Math.max(0, reach + 1 - Math.abs(i - index)))
  return weights.reduce((sum, weight, i) => sum + weight * values[i]!, 0) / weights.reduce((sum, weight) => sum + weight)
}

function interpolate(points: readonly { x: number; y: number }[], x: number): number {
  const after = points.findIndex(p => p.x >= x)
  if (after <= 0) return points[after === 0 ? 0 : points.length - 1]!.y
  const a = points[after - 1]!
  const b = points[after]!
  return b.x === a.x ? b.y : a.y + ((b.y - a.y) * (x - a.x)) / (b.x - a.x)
}
