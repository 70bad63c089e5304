/*
 * Only the main trainer runs what a script has under `if job.is_main`, such as the save at the end of an epoch. The others have committed
 * the step by then. These functions decide what they do if the main trainer is lost before it has finished that code.
 */
import { CrashedError } from '../../../../common/index.ts'
import type { GroupRecord } from '../../../../jobs/records.ts'
import type { TrainingRun } from '../../run/run.ts'
import type { SessionInit } from '../../session/session.ts'

/** The code at the end of an epoch, of which this trainer has skipped the main trainer's part. */
interface SkippedCode {
  step: number
  /** Whether the job takes no further step. */
  isLast: boolean
  main: string
  /** The trainers that took the step. */
  trainers: string[]
  /** Whether the main trainer has said that it has finished the code. */
  isConfirmed(): boolean
}

/** An entry outlasts its generation. */
export const skippedCode = new WeakMap<TrainingRun, SkippedCode>()

/**
 * Call it at the start of a generation, before any other trainer can copy this one's state.
 *
 * A script cannot go back, so after the last epoch this trainer gives up its state and restarts. Once all have done that, the job
 * continues from its last checkpoint, and reaches the code again. After an earlier epoch, one trainer warns.
 *
 * @throws CrashedError if this trainer restarts
 */
export function checkSkippedCode({ run, peers, reporter }: SessionInit, { members, resume }: GroupRecord): void {
  const skipped = skippedCode.get(run)
  const isMember = (trainer: string) => members.some(member => member.trainer === trainer)
  if (skipped === undefined || skipped.step !== resume.step || skipped.isConfirmed() || isMember(skipped.main)) return
  if (skipped.isLast) {
    const error = new CrashedError(
      'the main trainer was lost at the end of the last epoch, so the job repeats that from its last checkpoint'
    )
    reporter.failed(error)
    throw error
  }
  skippedCode.delete(run)
  if (skipped.trainers.find(isMember) !== peers.self || (run.part?.index ?? 0) > 0) return
  reporter.warn(
    `the main trainer was lost in the code that ends the epoch at step ${skipped.step}; ` +
      "the files that the script saves there under 'if job.is_main' may be missing or out of date"
  )
}
