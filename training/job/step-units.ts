import type { ScriptLoop } from '../engines/pytorch/schema.ts'
import { MIN_SHARE } from './batch-sizes.ts'

/** This many corrections bring the times of all shares close to each other. */
const BALANCING_ROUNDS = 8

/** The equal pieces in which `--balance` hands out a full step: samples, or a script's ranks, batches or groups of samples. */
export interface StepUnits {
  count: number
  /** The fewest that a trainer gets. */
  least: number
}

/** @param samples - the samples of a full step */
export function stepUnits(samples: number, trainers: number, script: Partial<ScriptLoop> = {}): StepUnits {
  const { ranks, wholeBatches = 0, groupSize = 1 } = script
  if (ranks !== undefined || trainers <= wholeBatches) return { count: Math.min(ranks ?? wholeBatches, samples), least: 1 }
  return { count: Math.max(1, Math.floor(samples / groupSize)), least: Math.ceil(MIN_SHARE / groupSize) }
}

/** Converts shares from units to samples. It cuts where `Samples.ranks_at` in Python lets a rank begin. */
export function samplesOfShares(shares: readonly number[], units: StepUnits, samples: number): number[] {
  const edge = (unit: number) => Math.floor((unit * samples) / units.count)
  let end = 0
  return shares.map(share => {
    end += share
    return edge(end) - edge(end - share)
  })
}

const sum = (values: readonly number[]): number => values.reduce((a, b) => a + b, 0)

/**
 * Splits `total` samples in proportion to positive weights. It rounds so that the largest ratio of share to weight is as small as possible,
 * because that trainer determines the step time. Every share is at least `minimum` if there are enough samples.
 */
export function apportion(total: number, weights: readonly number[], minimum = MIN_SHARE): number[] {
  const least = Math.min(minimum, Math.floor(total / weights.length))
  const all = sum(weights)
  const shares = weights.map(weight => Math.max(least, Math.floor((total * weight) / all)))
  for (let excess = sum(shares) - total; excess > 0; excess--) {
    const times = shares.map((share, rank) => (share > least ? share / weights[rank] : 0))
    shares[times.indexOf(Math.max(...times))]--
  }
  for (let missing = total - sum(shares); missing > 0; missing--) {
    const times = shares.map((share, rank) => (share + 1) / weights[rank])
    shares[times.indexOf(Math.min(...times))]++
  }
  return shares
}

/** Moves samples between shares until all take about equally long, although their times need not be proportional to them. */
export function equalizeTimes(first: readonly number[], minimum: number, msOf: (share: number, rank: number) => number): readonly number[] {
  let shares = first
  for (let round = 0; round < BALANCING_ROUNDS; round++) {
    const speeds = shares.map((share, rank) => share / msOf(share, rank))
    shares = apportion(sum(first), speeds, minimum)
  }
  return shares
}
