/** Checks that the trials of `mesh sweep` suit their script, before the first one starts. */
import type { Option } from 'commander'
import { InvalidParametersError } from '../common/index.ts'
import { directionOfName } from '../experiments/score-direction.ts'
import { maySetOwnSeed, SEED_ADVICE } from '../experiments/script-arguments.ts'
import { MAX_SCORE_NAME } from '../jobs/records.ts'
import type { Point, RunFlags } from '../library/commands.ts'
import type { SweepOptions } from '../library/sweep/sweep.ts'
import { withPortAdvice } from '../training/spec/index.ts'
import { parseFileMetric } from '../training/torchrun/score.ts'
import { type DirectionFlags, directionOf } from './direction-flags.ts'
import { looksPlain, trainingFlagOf } from './plain-script.ts'
import { placeholderAdvice, withPoint } from './sweep-flags.ts'

interface ScriptFlags extends RunFlags, DirectionFlags {
  metric?: string
  halving?: number
  sameWeights?: boolean
}

/**
 * Returns how the sweep may run its trials as plain Python would.
 *
 * @param code - the text of the script and of the files that it imports
 * @throws InvalidParametersError
 */
export function checkScriptTrials(options: readonly Option[], given: ScriptFlags, points: Point[], code?: string): SweepOptions['plain'] {
  const trials = points.map(point => ({ trainers: 1, ...withPoint(options, given, point, code).flags }))
  const flag = given.halving === undefined ? trials.map(trainingFlagOf).find(Boolean) : 'halving'
  const prepare = (refusal?: string) => {
    if (flag !== undefined) throw new InvalidParametersError(describeNeed(flag, points[0], refusal))
    return scoreOf(given)
  }
  const hasFileMetric = parseFileMetric(given.metric ?? '') !== undefined
  if (hasFileMetric && flag !== undefined)
    throw new InvalidParametersError(
      `with --metric FILE:KEY, each trial runs as plain Python would, to which --${flag} does not apply; omit one of them`
    )
  // Without a loop in its text, a script may still reach a Trainer through a library.
  const isKnown = hasFileMetric || (looksPlain(code) && (flag === undefined || code!.includes('.backward(')))
  if (isKnown) prepare()
  if (new Set(trials.map(({ seed }) => seed)).size > 1 && maySetOwnSeed(code) && !given.sameWeights)
    throw new InvalidParametersError(`the script sets its own seed, so --vary seed would not change its initial weights; ${SEED_ADVICE}`)
  return { isKnown, prepare }
}

/** Says why a flag does not work with a script that runs as plain Python would. */
function describeNeed(flag: string, varied: Point, refusal = 'gradmesh has no part in the loop of the script; use mesh python'): string {
  if (flag === 'halving') {
    const need = '--halving stops and continues each trial, which needs a Trainer, Lightning or gradmesh.attach()'
    return `${need}; omit it to run each trial to its end, or port the script (docs/train/attach.md)`
  }
  if (flag !== 'trainers' && Object.hasOwn(varied, flag))
    return `--vary ${flag} does not reach the script, which declares no --${flag}; ${placeholderAdvice(flag)}`
  return withPortAdvice(refusal, `omit --${flag} to run each trial as plain Python would, or port it`)
}

function scoreOf(flags: ScriptFlags): ReturnType<NonNullable<SweepOptions['plain']>['prepare']> {
  const { metric: name } = flags
  if (name === undefined) return undefined
  if (name === '' || name.length > MAX_SCORE_NAME)
    throw new InvalidParametersError(`--metric takes a name of 1 to ${MAX_SCORE_NAME} characters`)
  const higherIsBetter = directionOf(flags) ?? directionOfName(parseFileMetric(name)?.key ?? name)
  if (higherIsBetter !== undefined) return { name, higherIsBetter }
  throw new InvalidParametersError(
    `it is not evident whether a higher or a lower '${name}' is better; pass --higher-is-better or --lower-is-better`
  )
}
