/** Compares runs that have already been trained, by one value that all of them have logged. */
import { basename } from 'node:path'
import { InvalidParametersError } from '../../../common/index.ts'
import { TRAINING_LOSS } from '../../simulator/index.ts'
import { timeToHold } from '../scores.ts'
import type { Experiment, ScoreTarget } from '../types.ts'
import { type FinishedRun, TEST_ACCURACY, TEST_LOSS } from './run.ts'

export interface ComparedRun extends FinishedRun {
  /** The score of its final model. It is NaN if the run has diverged. */
  final: number
  /** The ms after which it has stayed at the target or beyond it. */
  timeToTarget: number | undefined
  bytes: number
}

export interface FinishedComparison {
  target: ScoreTarget
  runs: ComparedRun[]
  warnings: string[]
}

/** @throws InvalidParametersError if a run has no steps, or has not logged the score */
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
  const higherIsBetter = score.higherIsBetter ?? reported.find(own => own.name === name)?.higherIsBetter ?? name === TEST_ACCURACY
  const ends = runs.map(run => run.curves.get(name)!.at(-1)!.value).filter(Number.isFinite)
  const worst = ends.length === 0 ? Number.NaN : (higherIsBetter ? Math.min : Math.max)(...ends)
  const target = { name, higherIsBetter, score: score.target ?? worst }
  return { target, runs: runs.map(run => compared(run, target)), warnings: warningsOf(runs) }
}

function compared(run: FinishedRun, target: ScoreTarget): ComparedRun {
  const unused = { updates: 0, bytes: 0, loss: 0, accuracy: 0 }
  const finite = run.curves.get(target.name)!.filter(({ value }) => Number.isFinite(value))
  const points = finite.map(({ time, samples, value }) => ({ ...unused, time, samples, score: value }))
  const final = run.finals.get(target.name)!
  const bytes = run.trainers.reduce((sum, { bytesSent }) => sum + bytesSent, 0)
  return { ...run, final, bytes, timeToTarget: Number.isFinite(final) ? timeToHold(points, target) : undefined }
}

function warningsOf(runs: FinishedRun[]): string[] {
  const unfinished = runs.filter(({ state }) => state !== 'done')
  // The same file may have been given from different folders.
  const differing = (['model', 'data'] as const).filter(key => new Set(runs.map(({ spec }) => basename(String(spec[key])))).size > 1)
  return [
    ...unfinished.map(({ name, state }) => `the run ${name} has the state '${state}', so it is compared as far as it has got`),
    ...differing.map(key => `the runs differ in their ${key}, so their scores may not be comparable`)
  ]
}
