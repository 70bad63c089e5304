// Chooses the targets at which strategies are compared with the baselines, and finds the best baseline at a target.
//
// A speedup is over the baseline that reaches a target first and keeps it. The early and the late target are eased if a faster baseline
// misses narrowly. The user's own target never moves, so such a miss leaves it without a speedup.
import { isComplete } from '../contrasts.ts'
import { type Metric, metrics } from '../metrics.ts'
import { timeToHold } from '../scores.ts'
import type { Cell } from '../summary.ts'
import { goalOf, measureOf, reaches, targetText } from '../target.ts'
import type { Experiment, Point, RunResult, ScoreTarget, Target } from '../types.ts'
import { meanOf } from './rankings.ts'

/** The early target is the value after this share of a run's samples. */
const EARLY_SHARE = 0.25
/** A run misses a target narrowly if it lacks at most this share of the way from its first evaluation to the target. */
const NARROW_SHARE = 0.05

export const TARGETS_EXPLAINED =
  'Both targets come from the runs of plain allreduce and of the strategy that ends best. The early target is their worst value after a ' +
  'quarter of the samples, and the late target is their worst final value. If a faster baseline misses a target narrowly, or computes the ' +
  'same steps as plain allreduce, the target moves to its worst final value. A strategy misses a target if any of its seeds does. A ' +
  'speedup above 1 means less time than the baseline that reaches the target first.'

/** A target, the time to it, and the baseline that reaches it first. */
export interface Race {
  target: string
  time: Metric
  best: Cell
  /** The number of baselines that reach the target in every run. */
  choices: number
  /** The baselines that miss the target in some run, and would be the best if those runs had reached it at their ends. */
  sooner: Cell[]
}

/** The time of a whole run. */
export const duration: Metric = { ...metrics.time, of: run => run.time }

/** The result is undefined if no baseline reaches the target in every run. */
export function raceTo(experiment: Experiment, target: Target, time: Metric, bases: Cell[]): Race | undefined {
  const ranked = fastestFirst(experiment, time, bases)
  const [best] = ranked
  if (best === undefined) return undefined
  const atLeast: Metric = { ...time, of: run => time.of(run) ?? run.time }
  const sooner = fastestFirst(experiment, atLeast, bases).filter(cell => meanOf(atLeast, cell) < meanOf(time, best))
  return { target: targetText(target), time, best, choices: ranked.length, sooner }
}

/** Chooses the targets that {@link TARGETS_EXPLAINED} describes. @param bases - plain allreduce, and then the other baselines */
export function racesOf(experiment: Experiment, bases: Cell[], challenger: Cell | undefined): [early: Race, late: Race] {
  const { name, higherIsBetter } = 'score' in experiment.target ? experiment.target : { name: 'test loss', higherIsBetter: false }
  const raceThrough = (points: Scored[]): Race => {
    const target: ScoreTarget = { name, higherIsBetter, score: (higherIsBetter ? Math.min : Math.max)(...points.map(point => point.score)) }
    const race = raceTo(experiment, target, { ...metrics.time, of: run => timeToHold(curveOf(run), target) }, bases)!
    const narrow = race.sooner.filter(cell => missesNarrowly(cell, target, bases[0]!))
    // The target gets easier only for a baseline that has missed it, so this ends.
    return narrow.length === 0 ? race : raceThrough([...points, ...curvesOf(narrow).map(curve => curve.at(-1)!)])
  }
  const curves = curvesOf([bases[0]!, ...(challenger ? [challenger] : [])])
  const last = curves.map(points => points.at(-1)!)
  const early = curves.map((points, i) => points.find(point => point.samples >= EARLY_SHARE * last[i]!.samples)!)
  return [raceThrough([...early, ...last]), raceThrough(last)]
}

/** A baseline without a codec or a shorter schedule computes the steps of plain allreduce, so only rounding can make it miss a target. */
export function missesNarrowly(cell: Cell, target: Target, plain: Cell): boolean {
  return [...cell.runs].every(([seed, run]) => {
    if (run.spec.options['codec'] === undefined && run.spec.samples === plain.runs.get(seed)?.spec.samples) return true
    const curve = curveOf(run)
    const distance = (point: Scored) => Math.abs(point[measureOf(target)] - goalOf(target))
    return reaches(curve.at(-1)!, target) || distance(curve.at(-1)!) <= NARROW_SHARE * distance(curve[0]!)
  })
}

/** Leaves out the cells of which a run misses the target. */
export function fastestFirst(experiment: Experiment, time: Metric, cells: Cell[]): Cell[] {
  return cells.filter(cell => isComplete(experiment, time, cell)).sort((a, b) => meanOf(time, a) - meanOf(time, b))
}

type Scored = Point & { score: number }

const curveOf = (run: RunResult): Scored[] => run.points.map(point => ({ ...point, score: point.score ?? point.loss }))

const curvesOf = (cells: Cell[]): Scored[][] => cells.flatMap(cell => [...cell.runs.values()].map(curveOf))
