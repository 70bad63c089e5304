import { setImmediate } from 'node:timers/promises'
import { AbortedError } from '../common/index.ts'

/** How long work may run before it yields to the event loop. A node's p99 event loop delay must stay under 20 ms. */
const SLICE_MS = 4

/** Throws `AbortedError` if `signal` is aborted. */
export function throwIfAborted(signal: AbortSignal | undefined, what: string): void {
  if (signal?.aborted) throw new AbortedError(`${what} was aborted`, { cause: signal.reason })
}

/** Keeps long work from blocking the event loop. Call `due()` between small pieces of work, and `await rest()` if it returns true. */
export interface Pace {
  /** Returns true if the current time slice is used up. */
  due(): boolean
  /**
   * Yields to the event loop once.
   *
   * @throws AbortedError if the signal has been aborted
   */
  rest(): Promise<void>
}

/** @param what - a description of the work, for the error that is thrown if it is aborted */
export function createPace(what: string, signal?: AbortSignal): Pace {
  let started = performance.now()
  throwIfAborted(signal, what)
  return {
    due: () => performance.now() - started >= SLICE_MS,
    async rest() {
      await setImmediate()
      throwIfAborted(signal, what)
      started = performance.now()
    }
  }
}
