import { strategyNamed } from '../../simulator/index.ts'
import { optionsForSteps } from '../script.ts'
import type { Study } from '../study.ts'
import { isComparable } from '../summary.ts'
import type { Experiment, RunResult } from '../types.ts'
import { counted, shortList } from './wording.ts'

/** An outer momentum of 0.9 takes tens of rounds to build up, and the published comparisons have about this many rounds or more. */
const MIN_ROUNDS = 100
/** A script's score has no known level of chance, so only its length shows that it has had no time to learn. */
const MIN_SCRIPT_STEPS = 20

const LOCKSTEP =
  'no gradient was stale, because equal simulated trainers end their steps at the same instant, while real ones drift apart; ' +
  'to simulate that, use the delay model lognormal:0.05'

/** Returns each warning of a comparison once, with the strategies whose runs gave it. */
export function warningsOf({ experiment, warnings = [], reported, baselines }: Study): string[] {
  const runs = [...reported.results, ...(baselines?.runs.results ?? [])]
  const failures = [...(baselines?.tuning.failures ?? []), ...(baselines?.runs.failures ?? [])]
  const given = [
    ...runs.flatMap(run => (run.warnings ?? []).map(text => ({ label: run.spec.label, text }))),
    ...reported.results.filter(isComparable).flatMap(run => tooShort(experiment, run).map(text => ({ label: run.spec.label, text }))),
    ...reported.results.filter(isInLockstep).map(run => ({ label: run.spec.label, text: LOCKSTEP })),
    ...failures.map(({ spec, error }) => ({ label: spec.label, text: `this baseline failed: ${error}` }))
  ].filter(({ text }) => !warnings.includes(text))
  const byText = Map.groupBy(given, ({ text }) => text)
  return [...warnings, ...[...byText].map(([text, own]) => `${shortList([...new Set(own.map(({ label }) => label))])}: ${text}`)]
}

/**
 * Gossip counts how far a merge advances a replica during a step. In lockstep, every share is exactly as old as its receiver, so that is 0.
 * A variation of 1 % in the steps' times, which real trainers always have, is enough to raise the mean to 0.3 or more.
 */
function isInLockstep({ spec, staleness }: RunResult): boolean {
  const countsAge = spec.strategy === 'gossip' || spec.strategy === 'gosgd'
  const hasPeers = spec.trainers > (spec.workerSize ?? 1)
  return spec.mode === 'simulated' && spec.delay === 'constant' && countsAge && hasPeers && staleness.length === 1
}

function tooShort({ script, trainers }: Experiment, { spec }: RunResult): string[] {
  // The length of a script is unknown if it has run only on other machines.
  if (spec.samples === 1) return []
  // A script divides its own batch, however many trainers a variant has.
  const steps = Math.ceil(spec.samples / (spec.batch * (script === undefined ? spec.trainers : trainers)))
  if (script !== undefined && steps < MIN_SCRIPT_STEPS)
    return [`a run has only ${counted(steps, 'step')}, too few for its speedup or final value to say anything; train longer`]
  const { options } = script === undefined ? spec : optionsForSteps(script, spec, steps)
  const strategy = strategyNamed(spec.strategy)
  const h = strategy.localSteps?.(strategy.create(options)) ?? 1
  const rounds = Math.ceil(steps / h)
  if (h === 1 || rounds >= MIN_ROUNDS) return []
  return [
    `a run has only ${counted(rounds, 'round')} of ${h} steps, too few to judge the method; train longer or shorten the rounds to get ${MIN_ROUNDS}`
  ]
}
