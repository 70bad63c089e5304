/** Chooses the lines that `mesh train` leaves to the log of a script's job, so that they do not bury what the script prints. */
import type { JobEvent } from '../../node/service-types.ts'

/** Each of these says how a right job goes about its work, and needs no action. Any other line is shown. */
const ROUTINE = [
  /^(stage \d+: )?(model|attached|adapted|loop|result): /,
  /^(warm start: |cold start, because )/,
  /^the loss (is a (mean|sum) over|divides by|depends on the padding, so)/,
  /^(dropout and other noise depend|the script draws from)/,
  /^(each trainer sorts its samples|the samples are not sorted) by length/,
  /^restarting the script, because (the submitting machine's trainer has read|it has looked for)/
]

export function isRoutine(line: string): boolean {
  return ROUTINE.some(pattern => pattern.test(line))
}

/**
 * Returns a test for the events that need no line. The first checkpoint gets one, because the run can be resumed from then on.
 *
 * @param summary - the lines of the submission, which the job's log repeats
 */
export function routineEvents(summary: readonly string[]): (event: JobEvent) => boolean {
  let checkpoints = 0
  return event => {
    if (event.type === 'checkpoint') return checkpoints++ > 0
    if (event.type !== 'log' || event.level !== 'info' || event.printed !== undefined) return false
    return isRoutine(event.message) || summary.includes(event.message)
  }
}
