/**
 * Plans successive halving (Jamieson and Talwalkar 2016): all trials train briefly, and after each round only the best of them continue,
 * for longer. A round waits for all of its trials, so the outcome does not depend on the order in which jobs end.
 */

import { InvalidParametersError } from '../../common/index.ts'
import type { JobSpec } from '../../node/service-types.ts'
import { loopOf } from '../../training/spec/index.ts'

export interface Round {
  /** The number of trials that train in this round. */
  trials: number
  /** How long a trial has trained in total when the round ends. It is empty if every trial runs to its own end. */
  budget: Partial<Pick<JobSpec, 'epochs' | 'steps'>>
}

/**
 * Returns the rounds of a sweep. The last one has the trials' full length. There are as many as it takes to get down to one trial, as far
 * as the least length allows.
 *
 * @param factor - how many times fewer trials each round has, and how many times longer they train; without it there is one round
 * @param given - the least length of the first round: in steps if the trials have a step limit, and otherwise in epochs
 * @throws InvalidParametersError if the trials differ in length or are too short for two rounds
 */
export function planRounds(trials: readonly Pick<JobSpec, 'epochs' | 'steps' | 'scriptArgs'>[], factor?: number, given?: number): Round[] {
  if (factor === undefined || trials.length === 1) return [{ trials: trials.length, budget: {} }]
  const [{ epochs, steps }] = trials
  const minBudget = given ?? 1
  if (trials.some(trial => trial.epochs !== epochs || trial.steps !== steps))
    throw new InvalidParametersError('--halving decides how long each trial trains, so all trials need the same --epochs and --steps')
  if (loopOf(trials[0]).plansEpochs && steps === undefined) return openEndedRounds(trials.length, factor, given)
  const unit = steps === undefined ? 'epochs' : 'steps'
  const full = steps ?? epochs
  const sizes = [trials.length]
  while (sizes.at(-1)! > 1 && full / factor ** sizes.length >= minBudget) sizes.push(Math.ceil(sizes.at(-1)! / factor))
  if (sizes.length === 1) {
    throw new InvalidParametersError(
      `--halving ${factor} needs at least ${factor * minBudget} ${unit} for two rounds, but the trials have ${full}; raise --${unit}`
    )
  }
  return sizes.map((size, i) => ({ trials: size, budget: { [unit]: Math.round(full / factor ** (sizes.length - 1 - i)) } }))
}

/** A script's length is unknown before it runs, so the rounds grow from the first one, and the last has no limit. */
function openEndedRounds(trials: number, factor: number, firstSteps: number | undefined): Round[] {
  if (firstSteps === undefined)
    throw new InvalidParametersError(
      '--halving does not know how long the script trains; give the steps of the first round with --min-budget'
    )
  const sizes = [trials]
  while (sizes.at(-1)! > 1) sizes.push(Math.ceil(sizes.at(-1)! / factor))
  return sizes.map((size, i) => ({ trials: size, budget: i === sizes.length - 1 ? {} : { steps: firstSteps * factor ** i } }))
}
