import {
  ActorError,
  DeadlockError,
  GradmeshError,
  InvalidParametersError,
  NoQuorumError,
  NotDeliveredError,
  OverloadedError,
  UnreachableError
} from '../../common/index.ts'
import { isFromNestedCall } from '../calls/index.ts'
import { isPlain } from '../values.ts'

/** These errors tell a caller that nothing was executed, and that it may call again. */
const RETRY_ERRORS = [OverloadedError, UnreachableError, NotDeliveredError, NoQuorumError]

/**
 * Whether an error that ended a handler would wrongly tell its caller that nothing was executed. A handler may still refuse a call on
 * purpose, and pass on that the only call that it made was invalid.
 *
 * @param calls - how many calls the turn has made
 * @param committed - whether some of the turn's changes stay
 */
export function deniesExecution(error: unknown, calls: number, committed: boolean): boolean {
  if (RETRY_ERRORS.some(type => error instanceof type)) return calls > 0 || committed
  const isRefusal = error instanceof InvalidParametersError || error instanceof DeadlockError
  return isRefusal && isFromNestedCall(error) && (calls > 1 || committed)
}

/** Converts an exception of an actor's code to the error for its caller, whether local or remote. */
export function toActorError(what: string, error: unknown): ActorError {
  // One of our own errors is wrapped only if it misleads, which it would do as the cause too.
  return new ActorError(`${what} threw ${describe(error)}`, error instanceof GradmeshError ? {} : { cause: error })
}

function describe(error: unknown): string {
  if (error instanceof Error) return `${error.name}: ${error.message}`
  if (!isPlain(error)) return String(error)
  // The values are in the log and in `cause`, which not every caller may see.
  return typeof error['message'] === 'string' ? error['message'] : `an object with the fields ${JSON.stringify(Object.keys(error))}`
}

/** Encodes a value from an actor's code, and blames the actor rather than the caller if it cannot. @throws ActorError, TooLargeError */
export function blameActor<T>(encode: () => T): T {
  try {
    return encode()
  } catch (error) {
    throw error instanceof InvalidParametersError ? new ActorError(error.message, { cause: error }) : error
  }
}
