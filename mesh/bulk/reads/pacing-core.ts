/**
 * Decides how fast files may cross one direction of a network interface.
 *
 * Gradients come from other processes, and for `mesh run` from other libraries, so the node cannot queue them ahead of its files. It reads
 * the interface's byte counter instead, and gives way to whatever it has not caused itself.
 *
 * The sender and the receiver both do that, but only on Linux. A copy still gets about a third of a busy link if a process is waiting for
 * it, and about 4 % if it is only a backup. On every system, the receiver also requests so little at once that other traffic is delayed by
 * only about 25 ms.
 */

/** Whether somebody waits for a transfer. */
export type Priority = 'awaited' | 'background'

/** The bytes that files may always move for each byte of other traffic. */
const MIN_SHARE: Record<Priority, number> = { awaited: 0.5, background: 0.04 }
/** Files leave this multiple of the other traffic's rate free. It exceeds 1, so that traffic which wants more room soon has all of it. */
const HEADROOM = 3
/** Other traffic below this part of the capacity, such as heartbeats and acknowledgements, is ignored. */
const NEGLIGIBLE = 0.05
/** An upper bound on the bytes that the interface counts for each byte of a file. */
const FRAMING = 1.08
/** The time constants of the moving averages. On a slow link, that of the other traffic must span several segments of 64 KiB. */
const CAPACITY_MS = 300
const OTHERS_MS = 30
const OTHERS_BYTES = 128 * 1024
/** The capacity shows only while files are not limited. So a limit that has lasted this long is lifted for a moment. */
const PROBE_INTERVAL_MS = 10_000
const PROBE_MS = 300

/** Rates are in bytes per millisecond. */
export class Pacing {
  #capacity = 0
  /** For how long the capacity has been measured. */
  #measuredMs = 0
  #others = 0
  #inFlight = 0
  /** The bytes of the pieces in flight that the counter has yet to show. */
  #expected = 0
  /** The next piece may start once the allowed rate has paid off these bytes. */
  #debt = 0
  #limitedMs = 0

  get isOpen(): boolean {
    return this.#debt <= 0
  }

  get isIdle(): boolean {
    return this.#inFlight === 0
  }

  start(bytes: number): void {
    this.#inFlight += bytes
    this.#expected += bytes * FRAMING
    if (this.#isLimited) this.#debt += bytes
  }

  end(bytes: number): void {
    this.#inFlight -= bytes
  }

  /**
   * Takes a reading of the interface's counter.
   *
   * @param bytes - what it has counted in the `elapsedMs` since the last reading
   * @param waiting - the highest priority among the pieces that wait to start, if there are any
   */
  observe(bytes: number, elapsedMs: number, waiting: Priority | undefined): void {
    const isUnhindered = waiting === undefined && this.#expected + this.#inFlight > 0
    if (isUnhindered) {
      this.#measuredMs += elapsedMs
      this.#capacity = average(this.#capacity, bytes, elapsedMs, Math.min(CAPACITY_MS, this.#measuredMs))
    }

    const own = Math.min(bytes, this.#expected)
    // Some drivers update their counters only now and then, so finished pieces remain expected until the counter moves.
    if (bytes > 0) this.#expected = Math.min(this.#expected - own, this.#inFlight * FRAMING)
    const spanMs = Math.min(CAPACITY_MS, Math.max(OTHERS_MS, OTHERS_BYTES / this.#capacity))
    this.#others = average(this.#others, bytes - own, elapsedMs, spanMs)

    const isContended = this.#others > NEGLIGIBLE * this.#capacity
    this.#limitedMs = isContended ? (this.#limitedMs + elapsedMs) % (PROBE_INTERVAL_MS + PROBE_MS) : 0
    const rate = Math.max(this.#capacity - HEADROOM * this.#others, MIN_SHARE[waiting ?? 'background'] * this.#others)
    this.#debt = this.#isLimited ? Math.max(0, this.#debt) - rate * elapsedMs : 0
  }

  get #isLimited(): boolean {
    return this.#limitedMs > 0 && this.#limitedMs < PROBE_INTERVAL_MS && this.#measuredMs >= OTHERS_MS
  }
}

function average(rate: number, bytes: number, elapsedMs: number, spanMs: number): number {
  return rate + (bytes / elapsedMs - rate) * Math.min(1, elapsedMs / spanMs)
}
