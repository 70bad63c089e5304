import type { Clock } from '../../../common/index.ts'
import type { BulkChannel } from '../../../mesh/bulk/index.ts'

/** Messages and acknowledgements also count as sent bytes, but take long to add up to this. */
const PROGRESS_BYTES = 2 ** 18

/** A time limit that starts again whenever the work advances. */
export class Patience {
  readonly #clock: Clock
  readonly #limitMs: number
  readonly #measure: () => number
  #progress: number
  #since: number

  /** @param measure - returns a number that changes while the work advances */
  constructor(clock: Clock, limitMs: number, measure: () => number) {
    this.#clock = clock
    this.#limitMs = limitMs
    this.#measure = measure
    this.#progress = measure()
    this.#since = clock.now()
  }

  isOver(): boolean {
    const [now, progress] = [this.#clock.now(), this.#measure()]
    if (progress !== this.#progress) this.#since = now
    this.#progress = progress
    return now - this.#since >= this.#limitMs
  }
}

/** Returns a number that changes while these channels move transfers. */
export function progressOf(channels: Iterable<BulkChannel>): number {
  let progress = 0
  for (const { statistics } of channels) progress += Math.floor((statistics.bytesSent + statistics.payloadBytesReceived) / PROGRESS_BYTES)
  return progress
}
