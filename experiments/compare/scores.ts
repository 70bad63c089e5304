/**
 * Turns the values that a script has logged into the score by which its runs are compared. No run depends on that choice. The training
 * loss, and any value that is logged more than 200 times, is averaged over the experiment's `evaluations` intervals.
 */

import { InvalidParametersError, nearest } from '../../common/index.ts'
import { TRAINING_LOSS } from '../simulator/index.ts'
import { isHigherBetter } from './direction.ts'
import { subjectOf } from './subject.ts'
import { isComparable } from './summary.ts'
import { reaches, timeToTarget } from './target.ts'
import type { Experiment, LoggedPoint, Point, RunResult, Runs, ScoreTarget } from './types.ts'

/** A series with more points is taken for a value of each step, which is too noisy to be compared without averaging. */
const MAX_POINTS = 200

/** Collects the values that one run logs. */
export class LoggedSeries {
  readonly #series = new Map<string, LoggedPoint[]>()

  add(values: Record<string, number>, position: Omit<LoggedPoint, 'value'>): void {
    for (const [name, value] of Object.entries(values)) {
      if (!this.#series.has(name)) this.#series.set(name, [])
      this.#series.get(name)!.push({ ...position, value })
    }
  }

  /** @param intervals - the number of points to which a long series is averaged */
  result(intervals: number): NonNullable<RunResult['logged']> {
    const shortened = (name: string, points: LoggedPoint[]) =>
      name === TRAINING_LOSS || points.length > MAX_POINTS ? averaged(points, intervals) : points
    return Object.fromEntries([...this.#series].map(([name, points]) => [name, shortened(name, points)]))
  }
}

/** Each mean gets the position of the last of its points. */
function averaged(points: LoggedPoint[], intervals: number): LoggedPoint[] {
  const groups = Map.groupBy(points, (_, i) => Math.floor((i * intervals) / points.length))
  return [...groups.values()].map(own => {
    const { isMerged: _, ...position } = own.at(-1)!
    const value = own.reduce((sum, point) => sum + point.value, 0) / own.length
    return { ...position, value, ...(own.every(point => point.isMerged) && { isMerged: true }) }
  })
}

/**
 * Returns the experiment with its score as the target, and its runs with their scores. Any other experiment than a script's stays as it is.
 *
 * @throws InvalidParametersError if the script does not log the score that the experiment names, or if its direction is unclear
 */
export function withScores(experiment: Experiment, runs: Runs): { experiment: Experiment; runs: Runs } {
  if (!subjectOf(experiment).logsScore) return { experiment, runs }
  const measure = measureOf(experiment, runs.results)
  const results = runs.results.map(run => withScore(run, measure.name))
  const finals = results.flatMap(run => (isComparable(run) ? (run.score ?? []) : []))
  const worst = finals.length === 0 ? 0 : (measure.higherIsBetter ? Math.min : Math.max)(...finals)
  const target: ScoreTarget = { ...measure, score: experiment.score?.target ?? worst }
  const timed = results.map(run => ({ ...run, timeToTarget: timeToHold(run.points, target) }))
  return { experiment: { ...experiment, target }, runs: { ...runs, results: timed } }
}

/** One replica's value may touch the target early and lose it again, so only the last crossing counts. */
export function timeToHold(points: Point[], target: ScoreTarget): number | undefined {
  const lastMiss = points.findLastIndex(point => !reaches(point, target))
  return timeToTarget(points.slice(Math.max(0, lastMiss)), target)
}

function measureOf({ score = {} }: Experiment, results: readonly RunResult[]): Omit<ScoreTarget, 'score'> {
  const reported = results.find(run => run.reportedScore !== undefined)?.reportedScore
  const name = score.name ?? reported?.name ?? TRAINING_LOSS
  const names = loggedNames(results)
  const stored = '; the runs are stored, and need not be repeated'
  if (results.some(isComparable) && !names.includes(name)) {
    const advice = nearest(name, names) || `; choose one of ${names.join(', ')}`
    throw new InvalidParametersError(`the script has not logged '${name}'${advice}${stored}`)
  }
  const scored = results.map(run => withScore(run, name)).filter(run => isComparable(run) && run.points.length > 0)
  const curves = scored.map(run => run.points.map(point => point.score!))
  const evidence = { given: score.higherIsBetter, reported: name === reported?.name ? reported.higherIsBetter : undefined, curves }
  return { name, higherIsBetter: isHigherBetter(name, evidence, stored) }
}

/** Those of a validation come first. */
export function loggedNames(results: readonly RunResult[]): string[] {
  const names = [...new Set(results.flatMap(run => Object.keys(run.logged ?? {})))]
  const isValidation = (name: string) => Number(/^(e?val|test)/i.test(name))
  return names.sort((a, b) => isValidation(b) - isValidation(a))
}

function withScore(run: RunResult, name: string): RunResult {
  const seriesOf = (key: string) => (Object.hasOwn(run.logged ?? {}, key) ? run.logged![key]! : [])
  const [series, losses] = [seriesOf(name), seriesOf(TRAINING_LOSS)]
  // JSON has null in place of a number that is not finite. Of several values at one position, the last describes the newest model.
  const points = series
    .filter(({ value, samples }, i) => Number.isFinite(value) && samples !== series[i + 1]?.samples)
    .map(({ value, ...position }): Point => {
      const loss = (losses.findLast(({ samples }) => samples <= position.samples) ?? losses[0])?.value ?? 0
      return { ...position, loss, accuracy: 0, score: value }
    })
  const last = series.at(-1)?.value
  const diverged = run.diverged || (last !== undefined && !Number.isFinite(last))
  return { ...run, points, diverged, ...(!diverged && { score: last, loss: losses.at(-1)?.value }) }
}
