/** The receiver operating characteristic of a classifier with two classes. */
import type { TestReport } from './types.ts'

/** A point is kept once the two rates together have grown by this much, which leaves at most 201 points. */
const MIN_DISTANCE = 0.01

/**
 * Returns the curve and the area under it. The area is exact: it is the probability that a positive sample scores higher than a negative
 * one, where a tie counts half.
 *
 * @param negatives - the scores of the negative samples; neither list may be empty
 */
export function rocOf(negatives: number[], positives: number[]): Required<Pick<TestReport, 'auc' | 'roc'>> {
  const [falses, trues] = [Float64Array.from(negatives).sort().reverse(), Float64Array.from(positives).sort().reverse()]
  const roc: [number, number][] = [[0, 0]]
  let [falseCount, trueCount, wins, keptAt] = [0, 0, 0, 0]
  while (falseCount < falses.length || trueCount < trues.length) {
    const threshold = Math.max(falses[falseCount] ?? Number.NEGATIVE_INFINITY, trues[trueCount] ?? Number.NEGATIVE_INFINITY)
    const [falseBefore, trueBefore] = [falseCount, trueCount]
    // A score that is NaN compares as a tie, so that the loop always advances.
    while (falseCount < falses.length && !(falses[falseCount]! < threshold)) falseCount++
    while (trueCount < trues.length && !(trues[trueCount]! < threshold)) trueCount++
    wins += ((falseCount - falseBefore) * (trueBefore + trueCount)) / 2
    const [falseRate, trueRate] = [falseCount / falses.length, trueCount / trues.length]
    if (falseRate + trueRate < Math.min(2, keptAt + MIN_DISTANCE)) continue
    keptAt = falseRate + trueRate
    roc.push([falseRate, trueRate])
  }
  return { auc: wins / (falses.length * trues.length), roc }
}
