/** Equally fast trainers finish their ranges together, so each can be this many of its own ranges behind the job without being slow. */
const TOLERATED_RANGES = 2

/**
 * Keeps a script near the progress of its asynchronous job, in which each finished range stands for one step of the script.
 *
 * @param taken - the script's steps, if they are known
 * @param stepsPerRange - the number of steps into which this trainer divides a range
 * @returns the step to which the script skips ahead, and whether it is so far that it must take the rest of its range in one step. Its
 * scheduler may fail if it gets more steps than it has planned for.
 */
export function paceOf(taken: number | undefined, finishedRanges: number, stepsPerRange: number) {
  return {
    jobStep: Math.max(0, finishedRanges - TOLERATED_RANGES * stepsPerRange),
    takesWholeRange: taken === undefined || taken >= finishedRanges
  }
}
