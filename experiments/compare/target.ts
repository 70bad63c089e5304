import type { Point, Target } from './types.ts'

/** Returns the field of an evaluation that a target concerns. */
export const measureOf = (target: Target): 'loss' | 'accuracy' | 'score' =>
  'score' in target ? 'score' : 'loss' in target ? 'loss' : 'accuracy'

export const goalOf = (target: Target): number => ('score' in target ? target.score : 'loss' in target ? target.loss : target.accuracy)

/** Runs that compute the same steps in another order differ by up to this share of a value, which no report's digits show. */
const ROUNDING = 5e-5

/** Returns whether an evaluation meets the target, or misses it only by rounding. */
export function reaches(point: Pick<Point, 'loss' | 'accuracy' | 'score'>, target: Target): boolean {
  const value = point[measureOf(target)] ?? Number.NaN
  const higherIsBetter = 'score' in target ? target.higherIsBetter : 'accuracy' in target
  const lead = higherIsBetter ? value - goalOf(target) : goalOf(target) - value
  return lead >= -ROUNDING * Math.abs(goalOf(target))
}

/**
 * Returns the time in ms at which a run reached its target, or undefined if it never did. The time is interpolated linearly between the
 * first evaluation that met the target and the one before it.
 */
export function timeToTarget(points: readonly Point[], target: Target): number | undefined {
  const at = points.findIndex(point => reaches(point, target))
  if (at < 0) return undefined
  const point = points[at]!
  const before = points[at - 1]
  if (before === undefined) return point.time
  const [from, to] = [before[measureOf(target)]!, point[measureOf(target)]!]
  const fraction = from === to ? 1 : Math.min(1, (goalOf(target) - from) / (to - from))
  return before.time + fraction * (point.time - before.time)
}

/** Formats a target as `test loss 0.5`, `test accuracy 90 %` or `val_loss 1.25`. */
export function targetText(target: Target): string {
  if ('score' in target) return `${target.name} ${Number(target.score.toPrecision(4))}`
  return 'loss' in target
    ? `test loss ${Number(target.loss.toPrecision(4))}`
    : `test accuracy ${Number((target.accuracy * 100).toFixed(2))} %`
}
