import type { ActorGrant } from './protocol.ts'

/** The requests that one token may have open on a server, which leaves connections for the others. */
export const MAX_OPEN_REQUESTS = 256
/** Above this number of tokens, the ones that are idle are forgotten. */
const SWEEP_THRESHOLD = 1024

interface Bucket {
  /** The time at which the token has its whole allowance again. */
  fullAt: number
  open: number
}

/** Limits the rate and the open requests of each token. A token may use a second's worth of requests at once. */
export class RateLimiter {
  readonly #buckets = new Map<string, Bucket>()
  #sweepAt = SWEEP_THRESHOLD

  /** Admits a request and returns the function to call when it ends, or says why and for how long the client must wait. */
  admit({ id, rate }: Pick<ActorGrant, 'id' | 'rate'>, now = performance.now()): (() => void) | { reason: string; retryAfterMs: number } {
    if (this.#buckets.size >= this.#sweepAt) this.#sweep(now)
    const bucket = this.#buckets.get(id) ?? { fullAt: now, open: 0 }
    this.#buckets.set(id, bucket)
    if (bucket.open >= MAX_OPEN_REQUESTS) return { reason: `the token already has ${MAX_OPEN_REQUESTS} open requests`, retryAfterMs: 1000 }
    const intervalMs = 1000 / rate
    const usedMs = Math.max(0, bucket.fullAt - now)
    const retryAfterMs = usedMs - Math.max(0, 1000 - intervalMs)
    // The tolerance absorbs rounding errors in the sum of the intervals.
    if (retryAfterMs > 1e-3) return { reason: `the token's limit of ${rate} requests per second is exceeded`, retryAfterMs }
    bucket.fullAt = now + usedMs + intervalMs
    bucket.open++
    return () => void bucket.open--
  }

  #sweep(now: number): void {
    for (const [id, { open, fullAt }] of this.#buckets) if (open === 0 && fullAt <= now) this.#buckets.delete(id)
    this.#sweepAt = Math.max(SWEEP_THRESHOLD, 2 * this.#buckets.size)
  }
}
