// Decides whether and when a call that has failed is executed again.

import { inspect } from 'node:util'
import {
  ActorError,
  CrashedError,
  DeadlineError,
  GradmeshError,
  InvalidParametersError,
  NoQuorumError,
  NotDeliveredError,
  NotFoundError,
  OutcomeUnknownError,
  OverloadedError,
  UnreachableError
} from '../../common/index.ts'
import { MAX_DEADLINE_MS } from './execution.ts'

export interface RetryPolicy {
  /** The most repetitions after the first attempt. */
  max: number
  /** Milliseconds before the first repetition. @default 1000 */
  delay?: number
  /** Each further delay is this many times as long. @default 2 */
  backoff?: number
  /** The longest delay, in milliseconds. @default 60000, or `delay` if that is longer */
  maxDelay?: number
}

/** The delays together outlast the time in which a mesh notices a death. A call that kills its node must not be repeated forever. */
export const AFTER_LOSS: Required<RetryPolicy> = { max: 4, delay: 400, backoff: 4, maxDelay: 30_000 }

export interface Retries {
  /** Applies when the method has thrown or timed out. */
  policy: Required<RetryPolicy>
  idempotent: boolean
}

/** Applies the defaults. @throws InvalidParametersError */
export function retriesOf({ retries = 0, idempotent }: { retries?: number | RetryPolicy; idempotent?: boolean }): Retries {
  const given: RetryPolicy = typeof retries === 'object' && retries !== null ? retries : { max: retries }
  const { max, delay = 1000, backoff = 2, maxDelay = Math.max(60_000, delay), ...unknown } = given
  const areInRange = [max, delay, backoff, maxDelay].every(value => Number.isFinite(value) && value >= 0 && value <= MAX_DEADLINE_MS)
  if (!areInRange || !Number.isInteger(max) || backoff < 1 || Object.keys(unknown).length > 0) {
    const shown = inspect(retries, { breakLength: Infinity, depth: 0 }).slice(0, 200)
    throw new InvalidParametersError(
      `retries must be a whole number or a policy such as { max: 3, delay: 1000, backoff: 2, maxDelay: 60000 }, not ${shown}`
    )
  }
  return { policy: { max, delay, backoff, maxDelay }, idempotent: idempotent ?? max > 0 }
}

/** Returns the milliseconds until the next attempt, or undefined if there is none. @param used - the repetitions so far */
export function retryDelay({ max, delay, backoff, maxDelay }: Required<RetryPolicy>, used: number): number | undefined {
  return used < max ? Math.min(maxDelay, delay && delay * backoff ** used) : undefined
}

/**
 * Whether an error points to the loss of a node or a process, either that of the actor or one that its method has called.
 *
 * @param usedFraction - how much of its deadline the call has taken. An early timeout is that of a call which the method has made.
 */
export function isLoss(error: unknown, usedFraction: number): boolean {
  if (error instanceof DeadlineError) return usedFraction < 0.9
  // These classes would say that nothing was executed, so only the message names them.
  if (error instanceof ActorError) return / threw (Unreachable|NotDelivered|NoQuorum|Overloaded)Error: /.test(error.message)
  return error instanceof OutcomeUnknownError || error instanceof CrashedError
}

export function wasNotExecuted(error: unknown, actor: string): boolean {
  // A node that has just joined may not know the deployment yet.
  if (error instanceof NotFoundError) return error.message.startsWith(`no actor is named ${actor}:`)
  return [UnreachableError, NotDeliveredError, OverloadedError, NoQuorumError].some(type => error instanceof type)
}

/** Whether a call that is safe to repeat may succeed later. */
export function isTransient(error: unknown): boolean {
  return error instanceof OutcomeUnknownError || (error instanceof GradmeshError && error.retryable)
}
