// A script may end an epoch or the job early. That decision is part of its state, and these functions make its trainer follow it.
import { AbortedError, InvalidParametersError } from '../../../common/index.ts'
import type { ScriptCourse } from '../engines/engine.ts'

/** What a script has decided after a step. */
export const GOES_ON = 0
export const ENDS_EPOCH = 1
export const STOPS = 2

/** @param epoch - the epoch that follows the step if the script does not end one early */
export function decisionOf(course: ScriptCourse | undefined, epoch: number): number {
  if (course?.hasStopped) return STOPS
  return course !== undefined && course.epoch > epoch ? ENDS_EPOCH : GOES_ON
}

interface Ballot {
  step: number
  rank: number
  count: number
  /** The rank that would export the model. */
  evaluator: number
  /** A rank that makes no call counts as zeros, so a step after which all go on costs no message. */
  allreduce(values: Float64Array): Promise<void>
}

/**
 * Compares a decision with those of the other ranks. If only some scripts stop, as after a limit of time, the others are already waiting
 * for them in the next step. The job then ends with the state of one that has stopped.
 *
 * @returns the rank that has to export the model, if this one stops and the generation has not ended
 * @throws InvalidParametersError if only some scripts have ended the epoch
 */
export async function compareDecisions(own: number, { step, rank, count, evaluator, allreduce }: Ballot): Promise<number | undefined> {
  if (own === GOES_ON) return undefined
  const decisions = new Float64Array(count)
  decisions[rank] = own
  try {
    await allreduce(decisions)
  } catch (error) {
    // The next generation gives all ranks the same state.
    if (error instanceof AbortedError) return undefined
    throw error
  }
  if (own === STOPS) return decisions[evaluator] === STOPS ? evaluator : decisions.indexOf(STOPS)
  if (decisions.includes(STOPS) || !decisions.includes(GOES_ON)) return undefined
  throw new InvalidParametersError(
    `only some of the trainers have left the loop over job.steps() after step ${step}; let the condition depend on step.index, ` +
      'step.loss or job.mean(), which are the same on all of them'
  )
}
