import { MIN_SHARE } from '../../job/batch-sizes.ts'
import { apportion, equalizeTimes } from '../../job/step-units.ts'

/** A new split must shorten the step by at least this fraction. The threshold rises towards the maximum if changes undo each other. */
const MIN_THRESHOLD = 0.03
const MAX_THRESHOLD = 0.24
/** The threshold is multiplied by this after each period without a change. */
const THRESHOLD_DECAY = 0.97
/** A predicted gain must exceed the threshold by this many standard errors of the slowest trainer's time. */
const STANDARD_ERRORS = 2
/** A fixed part may rest on a single trial, so this limits how far a wrong one can move the shares. */
const MAX_FIXED_SHARE = 0.75

/** How long a trainer needed for its share of a step, in milliseconds. The mean is 0 if nothing was measured. */
export interface Timing {
  mean: number
  standardError: number
  /** The part of the mean that does not depend on the share, if that is known. */
  fixedMs?: number | undefined
}

const sum = (values: readonly number[]): number => values.reduce((a, b) => a + b, 0)

/** Summarizes the times of several steps. The longest is left out, because a single pause says nothing about a trainer's speed. */
export function timingOf(times: readonly number[]): Timing {
  const kept = times.length < 3 ? times : times.toSorted((a, b) => a - b).slice(0, -1)
  if (kept.length === 0) return { mean: 0, standardError: 0 }
  const mean = sum(kept) / kept.length
  const variance = sum(kept.map(time => (time - mean) ** 2)) / Math.max(1, kept.length - 1)
  return { mean, standardError: Math.sqrt(variance / kept.length) }
}

/**
 * Chooses how many samples of a step each rank trains on, from the times that the ranks needed for their current shares.
 *
 * A rank's speed is its share divided by its time. A step also has a fixed cost, so a split in proportion to these speeds falls short of
 * equal times. Where that cost is known, a change allows for it, and otherwise repeated changes converge.
 * Three rules keep the split from oscillating:
 *
 * - A change must promise a gain above a threshold and above the noise of the measurement.
 * - Once the split has settled, two periods in a row must ask for a change in the same direction.
 * - A change that undoes the previous one goes only half of the way, and doubles the threshold for a while.
 */
export class SplitPlanner {
  #shares: readonly number[]
  readonly #minimum: number
  #threshold = MIN_THRESHOLD
  /** Whether the initial split has not been measured yet. */
  #first = true
  /** A change that has to be undone may be due to a wrong fixed part, so those no longer count after one. */
  #hasReversed = false
  /** The last change of the shares. */
  #lastMove: number[] | undefined
  /** The change that the previous period made or asked for. */
  #wanted: number[] | undefined

  constructor(shares: readonly number[], minimum = MIN_SHARE) {
    this.#minimum = minimum
    this.#shares = shares
  }

  /** Returns the shares for the next period, given each rank's timing in the current one. */
  next(timings: readonly Timing[]): readonly number[] {
    const shares = this.#shares
    const speeds = timings.map(({ mean }, rank) => shares[rank] / mean)
    if (!speeds.every(speed => speed > 0 && Number.isFinite(speed))) return shares
    const target = apportion(sum(shares), speeds, this.#minimum)
    const slowest = timings.reduce((a, b) => (b.mean > a.mean ? b : a))
    const predicted = Math.max(...target.map((share, rank) => share / speeds[rank]))
    const gain = (slowest.mean - STANDARD_ERRORS * slowest.standardError - predicted) / slowest.mean
    const move = target.map((share, rank) => share - shares[rank])
    const alignment = (other: number[] | undefined): number => sum(move.map((change, rank) => change * (other?.[rank] ?? 0)))
    const confirmed = this.#first || alignment(this.#wanted) > 0
    this.#first = false
    this.#wanted = gain > this.#threshold ? move : undefined
    if (this.#wanted === undefined || !confirmed) {
      this.#threshold = Math.max(MIN_THRESHOLD, this.#threshold * THRESHOLD_DECAY)
      return shares
    }
    const reverses = alignment(this.#lastMove) < 0
    if (reverses) this.#threshold = Math.min(MAX_THRESHOLD, 2 * this.#threshold)
    this.#hasReversed ||= reverses
    const halfway = target.map((share, rank) => share + shares[rank])
    this.#shares = reverses ? apportion(sum(shares), halfway, this.#minimum) : (this.#withFixedParts(timings) ?? target)
    this.#lastMove = move
    return this.#shares
  }

  /** Returns the split with equal times by the verdict's model, if any rank knows its fixed part. */
  #withFixedParts(timings: readonly Timing[]): readonly number[] | undefined {
    const shares = this.#shares
    const fixed = timings.map(({ mean, fixedMs = 0 }) => (fixedMs > 0 ? Math.min(fixedMs, MAX_FIXED_SHARE * mean) : 0))
    if (this.#hasReversed || sum(fixed) === 0) return undefined
    return equalizeTimes(shares, this.#minimum, (share, rank) => fixed[rank] + ((timings[rank].mean - fixed[rank]) * share) / shares[rank])
  }
}
