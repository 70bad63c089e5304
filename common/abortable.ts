import { AbortedError } from './errors.ts'

/** Yields `items` until `signal` is aborted, and then closes the source, even if it is still waiting for its next item. */
export async function* abortable<T>(items: AsyncIterable<T>, signal: AbortSignal): AsyncGenerator<T> {
  const iterator = items[Symbol.asyncIterator]()
  /** Cancels the current wait for an item. */
  let leave = () => {}
  const onAbort = () => leave()
  signal.addEventListener('abort', onAbort, { once: true })
  try {
    while (!signal.aborted) {
      // Each item gets its own promise. Racing against one long-lived promise would keep every item in memory.
      const next = await new Promise<IteratorResult<T> | undefined>((resolve, reject) => {
        leave = () => resolve(undefined)
        iterator.next().then(resolve, reject)
      })
      if (next === undefined || next.done) return
      yield next.value
    }
  } finally {
    signal.removeEventListener('abort', onAbort)
    // Closing is not awaited, because a blocked source must not delay the caller. An error from it has no consumer left.
    void Promise.resolve(iterator.return?.()).catch(() => {})
  }
}

/** Awaits `promise`, or throws AbortedError once `signal` is aborted. The operation is not cancelled. @param what - names it in the error */
export async function orAborted<T>(promise: Promise<T>, what: string, signal?: AbortSignal): Promise<T> {
  if (signal === undefined) return await promise
  const { promise: aborted, reject } = Promise.withResolvers<never>()
  const onAbort = () => reject(new AbortedError(`${what} was aborted`, { cause: signal.reason }))
  if (signal.aborted) onAbort()
  signal.addEventListener('abort', onAbort, { once: true })
  // If the abort wins the race, the caller no longer wants the outcome.
  promise.catch(() => {})
  try {
    return await Promise.race([aborted, promise])
  } finally {
    signal.removeEventListener('abort', onAbort)
  }
}

/** Awaits `promise` for at most `timeoutMs`, and then returns or throws what `late` does. The operation is not cancelled. */
export async function orTimeout<T>(promise: Promise<T>, timeoutMs: number, late: () => T): Promise<T> {
  const { promise: expired, resolve } = Promise.withResolvers<void>()
  const timer = Number.isFinite(timeoutMs) ? setTimeout(resolve, timeoutMs) : undefined
  return await Promise.race([promise, expired.then(late)]).finally(() => clearTimeout(timer))
}
