import { interval } from './statistics.ts'
import { type Cell, isComparable } from './summary.ts'
import type { Point } from './types.ts'

/** The number of intervals at which a curve is sampled. */
const CURVE_INTERVALS = 60

export type Axis = 'samples' | 'updates' | 'time' | 'bytes'

/** One point of a curve: the mean over seeds and its 95 % confidence interval, which has zero width for a single run. */
export interface CurvePoint {
  x: number
  mean: number
  low: number
  high: number
}

/**
 * Returns the mean of a metric over the seeds of a cell, plotted against `axis`. Each run is interpolated linearly between its
 * evaluations, and the curve covers only the range that all runs share.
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
  const to = Math.min(...runs.map(points => points.at(-1)!.x))
  if (!(to > from)) return []
  const result: CurvePoint[] = []
  for (let i = 0; i <= CURVE_INTERVALS; i++) {
    const x = from + ((to - from) * i) / CURVE_INTERVALS
    const { mean, half = 0 } = interval(runs.map(points => interpolate(points, x)))
    result.push({ x, mean, low: mean - half, high: mean + half })
  }
  return result
}

function interpolate(points: readonly { x: number; y: number }[], x: number): number {
  const after = points.findIndex(p => p.x >= x)
  if (after <= 0) return points[after === 0 ? 0 : points.length - 1]!.y
  const a = points[after - 1]!
  const b = points[after]!
  return b.x === a.x ? b.y : a.y + ((b.y - a.y) * (x - a.x)) / (b.x - a.x)
}
