import { CrashedError } from '../../../../common/index.ts'
import { synchronousManifestFields } from '../../../checkpoint/saved-run.ts'
import { isOutOfMemory } from '../../../spec/failure-message.ts'
import type { ReplicaMessage } from '../../network/messages.ts'
import { ShareTooLargeError } from '../../run/memory-limit.ts'
import type { SessionInit } from '../../session/session.ts'
import type { Generation } from '../generations-core.ts'
import type { Counted } from '../sample-counter.ts'

/** A step or a round that the strategy has completed. */
export interface Commit {
  /** The progress of the previous commit. */
  before: Counted['progress']
  /** Counts its samples. Call it once. */
  count(): Counted
  apply(counted: Counted): void
  discard(): void
}

/** What depends on whether a trainer holds the whole model or a part. `Replica` is for a part, and describes the optional members. */
export interface Model {
  readonly isConnecting?: boolean
  readonly gradientNorm?: number | undefined
  connectAtOnce?(): Promise<void>
  join?(): Promise<void>
  receive?(from: string, message: ReplicaMessage): void
  afterPass?(): Promise<number>
  afterExchange?(effectsDone: Promise<void>): Promise<void>
  areEqual?(own: number): Promise<boolean>
  isCheckpointOverdue?(): Promise<boolean>
  /** Makes a step or a round final, at the latest in {@link afterExchange}. */
  commit(commit: Commit): void
  /** Handles an error in a forward and backward pass. Returns why the job waits for another generation, if it does. */
  passFailed(error: Error): Promise<string | undefined>
  /** Handles an error that has ended the training loop. */
  failed(error: Error): void
}

export function wholeModel(init: SessionInit, generation: Generation, isLockstep: boolean): Model {
  return {
    commit: ({ count, apply }) => apply(count()),
    passFailed: error => handleFailedPass(init, generation, error, isLockstep),
    failed: error => generation.signal.aborted || init.reporter.failed(error)
  }
}

/**
 * Handles an error in the forward and backward pass of a model that is not split. All other holders of the state may have the same error.
 *
 * @param isInStep - whether all ranks take each step together, so that this trainer has the job's state and others would repeat its share
 * @returns why the job waits for another generation, if this trainer does not ask for one
 */
async function handleFailedPass(
  { run, reporter, checkpoints, coordinator }: SessionInit,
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
    await checkpoints
      .writeBetweenSteps(synchronousManifestFields(record))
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
