import { CrashedError } from '../../../common/index.ts'
import { synchronousManifestFields } from '../../checkpoint/saved-run.ts'
import { isOutOfMemory } from '../../spec/failure-message.ts'
import { ShareTooLargeError } from '../run/memory-limit.ts'
import type { SessionInit } from '../session/session.ts'
import type { Generation } from './generations-core.ts'

/**
 * Handles an error in the forward and backward pass of a model that is not split. All other holders of the state may have the same error.
 *
 * @param isInStep - whether all ranks take each step together, so that this trainer has the job's state and others would repeat its share
 * @returns why the job waits for another generation, if this trainer does not ask for one
 */
export async function handleFailedPass(
  { run, reporter, coordinator }: SessionInit,
  { record, signal }: Generation,
  error: Error,
  isInStep: boolean
): Promise<string | undefined> {
  if (error instanceof ShareTooLargeError && error.isCut) {
    reporter.warn(error.message)
    if (!signal.aborted) coordinator.reportFault(new Error('a step must be repeated in smaller micro-batches'))
    return undefined
  }
  if (signal.aborted) return undefined
  const isIntact = run.engine.loop.canRepeatBatch ? isOutOfMemory(error) : run.engine.script?.undone !== undefined
  if (error instanceof CrashedError && isIntact && isInStep && run.memory.hasFitted) {
    await reporter
      .checkpoint(synchronousManifestFields(record))
      .catch(cause => signal.aborted || reporter.warn(`step ${run.progress.step} could not be saved: ${cause.message}`))
  }
  if (error instanceof ShareTooLargeError && isInStep) {
    reporter.warn(error.message)
    return error.message
  }
  // With local steps, no trainer could join before the round has ended, so this one leaves instead of waiting.
  reporter.failed(error instanceof ShareTooLargeError ? (error.cause as Error) : error, { othersRepeat: isInStep })
  return undefined
}
