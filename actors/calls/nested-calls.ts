import { currentTurn } from './scope.ts'

/** Notes a call in the record of the turn that makes it, if there is one. */
export function recordCall<T>(reply: Promise<T>): Promise<T> {
  const calls = currentTurn()?.calls
  if (calls === undefined) return reply
  calls.count++
  return reply.catch(error => {
    if (error instanceof Error) failures.add(error)
    throw error
  })
}

/** Notes a stream in the record of the turn that reads it, if there is one. */
export function recordStream(): void {
  const calls = currentTurn()?.calls
  if (calls !== undefined) calls.count++
}

const failures = new WeakSet<Error>()

/** Whether an error is the answer to a call that a turn made. */
export function isFromNestedCall(error: Error): boolean {
  return failures.has(error)
}
