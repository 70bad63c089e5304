/**
 * Aggregates runs over their seeds. A run has *diverged* if its loss is not finite or exceeds 20 times its first loss (and at least 20),
 * or if its real job has failed by diverging. It is *unfinished* if all trainers have died, or have kept dying without progress. Neither
 * counts in the means. A run *near chance* does: its accuracy closes less than a tenth of the gap between guessing and 100 %.
 */
import { learningThreshold } from './chance.ts'
import { metrics } from './metrics.ts'
import { conditionOf } from './runs.ts'
import { type Interval, interval } from './statistics.ts'
import type { Choice, Experiment, RunFailure, RunResult } from './types.ts'

/** The results of one variant with one delay model and learning rate, aggregated over seeds. */
export interface Cell {
  label: string
  delay: string
  rate: 'given' | 'tuned'
  lr: number
  /** The other values that tuning has selected. */
  choice?: Choice
  /** The runs by seed. */
  runs: Map<number, RunResult>
  /** Its number of seeds, if that need not be the experiment's, as with finished runs. */
  seeds?: number
  diverged: number
  /** The number of runs that completed, but with an accuracy near chance. They count in the means. */
  nearChance: number
  /** The number of runs that ended early without diverging. */
  unfinished: number
  failed: number
  /** The number of runs that reached the target. */
  reached: number
  /** In ms, over the runs that reached the target. */
  timeToTarget: Interval
  accuracy: Interval
  worstAccuracy: Interval
  loss: Interval
  /** For a script. */
  score: Interval
  /** The training time in ms. */
  time: Interval
  bytes: Interval
  updates: Interval
  /** Samples per second of training. */
  throughput: Interval
}

/** Returns the number of runs that a cell has if none has failed. */
export const seedCount = ({ seeds }: Experiment, cell: Cell): number => cell.seeds ?? seeds.length

/** Returns whether a run trained on all its samples without diverging, which makes its metrics comparable. */
export const isComparable = ({ diverged, incomplete }: Pick<RunResult, 'diverged' | 'incomplete'>): boolean => !diverged && !incomplete

/**
 * Returns one cell per delay model, variant and learning rate, in the experiment's order.
 *
 * @param chance - the accuracy of guessing; without it, no run counts as near chance
 */
export function summarise(experiment: Experiment, results: readonly RunResult[], failures: readonly RunFailure[], chance?: number): Cell[] {
  const cells: Cell[] = []
  const threshold = chance === undefined || !classifies(results) ? 0 : learningThreshold(chance)
  for (const delay of experiment.delays) {
    for (const { label } of experiment.strategies) {
      for (const rate of ['tuned', 'given'] as const) {
        const of = (spec: RunResult['spec']) =>
          spec.purpose === 'run' && spec.label === label && conditionOf(spec) === delay && spec.rate === rate
        const runs = results.filter(r => of(r.spec))
        const failed = failures.filter(f => of(f.spec)).length
        const { lr, choice } = runs[0]?.spec ?? failures.find(f => of(f.spec))?.spec ?? {}
        if (lr === undefined) continue
        const completed = runs.filter(isComparable)
        const aggregate = (value: (r: RunResult) => number | undefined) => interval(completed.map(value).filter(x => x !== undefined))
        cells.push({
          label,
          delay,
          rate,
          lr,
          ...(choice && { choice }),
          runs: new Map(runs.map(r => [r.spec.seed, r])),
          diverged: runs.filter(r => r.diverged).length,
          nearChance: completed.filter(r => r.accuracy !== undefined && r.accuracy < threshold).length,
          unfinished: runs.filter(r => r.incomplete && !r.diverged).length,
          failed,
          reached: completed.filter(r => r.timeToTarget !== undefined).length,
          timeToTarget: aggregate(r => r.timeToTarget),
          accuracy: aggregate(r => r.accuracy),
          worstAccuracy: aggregate(r => r.worstAccuracy),
          loss: aggregate(r => r.loss),
          score: aggregate(r => r.score),
          time: aggregate(r => r.time),
          bytes: aggregate(r => r.bytes),
          updates: aggregate(r => r.updates),
          throughput: aggregate(metrics.throughput.of)
        })
      }
    }
  }
  return cells
}

/** Returns whether runs measure an accuracy. Some loss functions do not count correct predictions, and those runs report 0. */
export const classifies = (results: readonly RunResult[]): boolean => results.some(({ accuracy = 0 }) => accuracy > 0)

/** Returns the first cell of a variant and delay model. */
export const cellOf = (cells: readonly Cell[], label: string, delay: string): Cell | undefined =>
  cells.find(cell => cell.label === label && cell.delay === delay)

/** Returns the cells that the figures and findings use, preferring the tuned learning rate to the configured one. */
export function primaryCells(cells: readonly Cell[]): Cell[] {
  return cells.filter(
    cell => cell.rate === 'tuned' || !cells.some(c => c.rate === 'tuned' && c.label === cell.label && c.delay === cell.delay)
  )
}

/** Returns a metric of each of a cell's comparable runs, by seed. */
export function bySeed(cell: Cell, value: (r: RunResult) => number | undefined): Map<number, number> {
  const values = new Map<number, number>()
  for (const [seed, run] of cell.runs) {
    const x = isComparable(run) ? value(run) : undefined
    if (x !== undefined && Number.isFinite(x)) values.set(seed, x)
  }
  return values
}
