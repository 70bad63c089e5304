// The deadline of a task or of a map's input begins with its execution. Only the actor's node knows when that is, so it enforces the limit.
import { DeadlineError, shareDetails } from '../../common/index.ts'

/** The longest delay that Node.js timers support. */
export const MAX_DEADLINE_MS = 2 ** 31 - 1

/** Limits the time of a call's handler. The call's ordinary deadline then only bounds its wait. */
export interface Execution {
  ms: number
  /** The attempt of a task, whose node is told when the handler begins. It is empty for other calls. */
  attempt: string
}

export function executionOf(ms: number, attempt = ''): Execution {
  return { ms: ms > 0 ? Math.min(MAX_DEADLINE_MS, Math.ceil(ms)) : 0, attempt }
}

/** Notes on a timeout how much of its limit the handler had used. */
export function withUsedFraction(error: unknown, usedFraction: number): unknown {
  return error instanceof DeadlineError ? shareDetails(Object.assign(error, { usedFraction })) : error
}

/** Returns how much of its limit a failed call has used. @param estimate - the answer if the actor's node has not said it */
export function usedFractionOf(error: unknown, estimate: number): number {
  const noted = Reflect.get(Object(error), 'usedFraction')
  return typeof noted === 'number' ? noted : estimate
}
