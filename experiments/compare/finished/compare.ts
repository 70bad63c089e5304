/**
 * Compares runs that have already been trained, by one value that all of them have logged.
 *
 * - A run's final score is that of its exported model. If the run has gone on after that model, its other values come from the same step.
 * - The target is the worst final score, unless one is given. A run reaches it when it last crosses it on the way to that model.
 * - Time counts from the first logged step to the last, by the trainers' clocks, without the time between a stop and a resume.
 */

import { InvalidParametersError } from '../../../common/index.ts'
import { TRAINING_LOSS } from '../../simulator/index.ts'
import { isHigherBetter } from '../direction.ts'
import { timeToHold } from '../scores.ts'
import type { Experiment, ScoreTarget } from '../types.ts'
import { type Group, groupsOf, warningsOf } from './groups.ts'
import { type FinishedRun, TEST_LOSS } from './run.ts'

export interface ComparedRun extends FinishedRun {
  /** The score of its final model. It is NaN if the run has diverged. */
  final: number
  /** The ms after which it has stayed at the target or beyond it. */
  timeToTarget: number | undefined
}

export interface FinishedComparison {
  target: ScoreTarget
  runs: ComparedRun[]
  groups: Group<ComparedRun>[]
  /** The other values that all runs have logged. */
  otherScores: string[]
  warnings: string[]
}

/** @throws InvalidParametersError if a run has no steps, or has not logged the score, or if the score's direction is unclear */
export function compareFinished(runs: FinishedRun[], score: Experiment['score'] = {}): FinishedComparison {
  const empty = runs.find(run => !run.curves.has(TRAINING_LOSS))
  if (empty !== undefined) throw new InvalidParametersError(`the run ${empty.name} has no steps in its metrics.jsonl; leave it out`)
  const shared = [...runs[0]!.curves.keys()].filter(name => runs.every(run => run.curves.has(name)))
  const reported = runs.flatMap(run => run.score ?? [])
  const name = score.name ?? [...reported.map(own => own.name), TEST_LOSS].find(name => shared.includes(name)) ?? TRAINING_LOSS
  const lacking = runs.find(run => !run.curves.has(name))
  if (lacking !== undefined) {
    throw new InvalidParametersError(`the run ${lacking.name} has not logged '${name}'; give --score one of ${shared.join(', ')}`)
  }
  const higherIsBetter = isHigherBetter(name, {
    given: score.higherIsBetter,
    reported: reported.find(own => own.name === name)?.higherIsBetter,
    curves: runs.filter(run => Number.isFinite(run.finals.get(name))).map(run => run.curves.get(name)!.map(point => point.value))
  })
  const ends = runs.map(run => run.finals.get(name)!).filter(Number.isFinite)
  const worst = ends.length === 0 ? Number.NaN : (higherIsBetter ? Math.min : Math.max)(...ends)
  const target = { name, higherIsBetter, score: score.target ?? worst }
  const all = runs.map(run => compared(run, target))
  const groups = groupsOf(all)
  return { target, runs: all, groups, otherScores: shared.filter(other => other !== name), warnings: warningsOf(groups) }
}

function compared(run: FinishedRun, target: ScoreTarget): ComparedRun {
  const final = run.finals.get(target.name)!
  const saved = target.name === TRAINING_LOSS ? undefined : run.saved
  const { time, samples, updates, bytes } = saved ?? run
  const before = run.curves.get(target.name)!.filter(point => Number.isFinite(point.value) && point.time <= time)
  // The curve of one replica may end elsewhere than the exported model.
  const readings = [...before, { time, samples, updates, bytes, value: final }]
  const points = readings.map(({ value, ...position }) => ({ ...position, loss: 0, accuracy: 0, score: value }))
  return { ...run, final, timeToTarget: Number.isFinite(final) ? timeToHold(points, target) : undefined }
}
