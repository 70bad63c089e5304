/** Each failure during a native allreduce costs the job a few seconds, so the waits grow quickly. */
const GROWTH = 4
const MAX_WAIT_MS = 3_600_000
/** Two machines between which a transport has never worked are probably on separate fabrics. */
const RETRIES_WITHOUT_SUCCESS = 2

/** Decides when a channel tries a failed transport again. */
export class RetrySchedule {
  #retries = 0
  #hasWorked = false
  #worksSince: number | undefined

  works(now: number): void {
    this.#hasWorked = true
    this.#worksSince ??= now
  }

  /** Returns the wait before the next attempt, or undefined if there is none. */
  failed(now: number, firstWaitMs: number): number | undefined {
    if (now - (this.#worksSince ?? now) >= MAX_WAIT_MS) this.#retries = 0
    this.#worksSince = undefined
    if (!this.#hasWorked && this.#retries >= RETRIES_WITHOUT_SUCCESS) return undefined
    return Math.min(MAX_WAIT_MS, firstWaitMs * GROWTH ** this.#retries++)
  }
}
