import type { Work } from '../../jobs/records.ts'

/** A trainer reports a rate of 0 when its last step is this old, or three times as old as its steps take if that is longer. */
const IDLE_AFTER_MS = 3000

/** Tracks whether a trainer makes progress, so that its heartbeats do not repeat the rate of its last step forever. */
export class Activity {
  #step: number | undefined
  #steppedAt = 0
  /** The last two intervals between steps. The shorter one counts, because a single long one may have been a stall. */
  #intervals = [0, 0]
  #bytesReceived = 0

  /**
   * Returns the fields of a heartbeat that describe progress. Call it once per heartbeat.
   *
   * @param sample.working - whether the trainer is computing, evaluating, or loading or writing a checkpoint
   * @param sample.bytesReceived - a counter of the payload bytes that its channels have received
   * @param sample.work - the metrics of the last logged steps
   */
  report(now: number, sample: { step: number; working: boolean; bytesReceived: number; work?: Work }): { busy: boolean; work?: Work } {
    const { step, working, bytesReceived, work } = sample
    const busy = working || bytesReceived !== this.#bytesReceived
    this.#bytesReceived = bytesReceived
    if (step !== this.#step) {
      if (this.#step !== undefined) this.#intervals = [this.#intervals[1]!, now - this.#steppedAt]
      this.#step = step
      this.#steppedAt = now
    }
    const idle = now - this.#steppedAt > Math.max(IDLE_AFTER_MS, 3 * Math.min(...this.#intervals))
    return { busy, ...(work && { work: idle ? { ...work, samplesPerSecond: 0 } : work }) }
  }
}
