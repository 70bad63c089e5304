/** How often deadlines are checked, and therefore their resolution. */
const SWEEP_INTERVAL_MS = 20

/** A collection of pending operations that have deadlines. */
export interface Waiting {
  /** Fails the operations whose deadline has passed. @returns whether any are still pending */
  sweep(now: number): boolean
}

const watched = new Set<Waiting>()
let timer: NodeJS.Timeout | undefined

/** Checks all deadlines in this process with one timer, because a timer per call would cost more than the call. */
export const deadlines = {
  /** Calls `waiting.sweep` periodically until it has no pending operations. */
  watch(waiting: Waiting): void {
    watched.add(waiting)
    timer ??= setInterval(sweep, SWEEP_INTERVAL_MS)
  },
  /** Releases a collection that has no pending operations, without waiting for the next sweep. */
  unwatch(waiting: Waiting): void {
    watched.delete(waiting)
  }
}

function sweep(): void {
  const now = performance.now()
  for (const waiting of watched) if (!waiting.sweep(now)) watched.delete(waiting)
  if (watched.size > 0) return
  clearInterval(timer)
  timer = undefined
}
