/*
 * Only the main trainer runs what a script has under `if job.is_main`, such as the save at the end of an epoch. The others have committed
 * the step by then. These functions decide what they do if the main trainer is lost before it has finished that code, or before its files
 * have left its machine.
 */
import { CrashedError, InvalidParametersError } from '../../../../common/index.ts'
import { named } from '../../../../files/projects/index.ts'
import type { GroupRecord } from '../../../../jobs/records.ts'
import type { TrainingRun } from '../../run/run.ts'
import type { SessionInit } from '../../session/session.ts'
import type { Generation } from '../generations-core.ts'

/** The code after a step, of which this trainer has skipped the main trainer's part. */
interface SkippedCode {
  step: number
  main: string
  /** Whether the main trainer has said that it has finished the code. */
  isConfirmed(): boolean
}

/** An entry outlasts its generation. */
export const skippedCode = new WeakMap<TrainingRun, SkippedCode>()

/**
 * Call it at the start of a generation, before any other trainer can copy this one's state.
 *
 * A script cannot go back, so this trainer gives up its state and restarts. Once all have done that, the job continues from its last
 * checkpoint, and reaches the code again. That checkpoint is from before the loss, because session/held-checkpoints.ts offers none ahead of
 * its files. The exceptions are the last one of a stage and those of a split model.
 *
 * @throws CrashedError if this trainer restarts, and InvalidParametersError if no checkpoint can bring a file back
 */
export async function checkLostMain(init: SessionInit, group: GroupRecord): Promise<void> {
  const error = await findLoss(init, group)
  if (error === undefined) return
  init.run.folders?.warnBeforeReturn?.(group.resume.step)
  init.reporter.failed(error)
  throw error
}

/**
 * Call it before {@link checkLostMain}, because no checkpoint brings back the files outside the project.
 *
 * @throws if this trainer is to be the main one, and lacks those
 */
export async function awaitOwnerOfFiles(init: SessionInit, { whole, signal }: Generation, isMain: boolean): Promise<void> {
  const error = await init.run.folders?.awaitOwner?.({ members: whole.members, isMain, signal })
  signal.throwIfAborted()
  if (error === undefined) return
  init.reporter.failed(error)
  throw error
}

async function findLoss({ run }: SessionInit, { members, resume }: GroupRecord): Promise<Error | undefined> {
  const isMember = (trainer: string) => members.some(member => member.trainer === trainer)
  const repeat = (reason: string) => new CrashedError(`the main trainer was lost ${reason}, so the job returns to its last checkpoint`)
  if (!run.initialised) return undefined
  const skipped = skippedCode.get(run)
  const isSaved = run.folders?.isSavedAfter?.(resume.step)
  if (skipped?.step === resume.step && !skipped.isConfirmed() && !isMember(skipped.main) && !isSaved)
    return repeat(`in the script's code after step ${skipped.step}`)
  const lost = await run.folders?.lostWithMain?.(isMember)
  if (lost === undefined) return undefined
  if (lost.canReturn) return repeat(`with its last save of ${named(lost.paths)}`)
  return new InvalidParametersError(
    `the main trainer was lost with its last save of ${named(lost.paths)}, and the job has no checkpoint from before that`
  )
}
