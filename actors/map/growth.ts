import { allowedInputs, type ProcessLoad } from './growth-core.ts'

/** A worker shows its need of memory by finishing an input, or by running one for this long. */
const OBSERVATION_MS = 1000
const MEASURE_INTERVAL_MS = 40
/** A measurement covers at most this long, so that a process which has begun to wait is noticed. */
const MAX_WINDOW_MS = 5000
/** A process that nobody has asked about for this long had room, so its idle time says nothing about its inputs. */
const MAX_PAUSE_MS = 200

/** A worker that has an input. */
export interface BusyWorker {
  slot: number
  /** Whether its `create` has not returned yet. */
  isStarting: boolean
}

/** Measures one process while inputs wait for it, and raises the number that it may run. That begins with one for each new method. */
export class Growth {
  readonly #measure: () => Promise<ProcessLoad | undefined>
  readonly #methods = new Set<string>()
  /** The slots of the workers that have finished an input since the latest method came. */
  readonly #provenSlots = new Set<number>()
  #allowed = 1
  /** When the allowed inputs were first seen running. */
  #filledAt: number | undefined
  /** The start of the current measurement. */
  #first: ProcessLoad | undefined
  #peakBytes: number | undefined
  #earlierBytes: number | undefined
  #askedAt = 0
  #nextMeasurementAt = 0

  /** @param measure - resolves with undefined if the process has ended, and never rejects */
  constructor(measure: () => Promise<ProcessLoad | undefined>) {
    this.#measure = measure
  }

  /** Whether the process may take another input. If not, a later answer may differ although no input has ended. */
  admits(method: string, busy: readonly BusyWorker[]): boolean {
    if (!this.#methods.has(method)) this.#meet(method)
    if (busy.length < this.#allowed) return true
    const now = performance.now()
    const isStarting = busy.some(worker => worker.isStarting)
    if (isStarting || now - this.#askedAt > MAX_PAUSE_MS) this.#first = undefined
    this.#askedAt = now
    if (isStarting) return false
    this.#filledAt ??= now
    const isObserved = now - this.#filledAt >= OBSERVATION_MS || busy.every(({ slot }) => this.#provenSlots.has(slot))
    if (now >= this.#nextMeasurementAt) void this.#reconsider(busy.length, isObserved)
    return false
  }

  finished(slot: number): void {
    this.#provenSlots.add(slot)
  }

  #meet(method: string): void {
    this.#methods.add(method)
    this.#provenSlots.clear()
    this.#earlierBytes = this.#peakBytes
    this.#allow(1)
  }

  async #reconsider(running: number, isObserved: boolean): Promise<void> {
    this.#nextMeasurementAt = Infinity
    const filledAt = this.#filledAt
    const load = await this.#measure()
    this.#nextMeasurementAt = performance.now() + MEASURE_INTERVAL_MS
    if (load === undefined || filledAt !== this.#filledAt) return
    this.#peakBytes = load.peakBytes
    const first = this.#first
    if (first === undefined || load.elapsedMs - first.elapsedMs > MAX_WINDOW_MS) this.#first = load
    if (first === undefined || !isObserved) return
    const next = allowedInputs(first, load, running, this.#earlierBytes)
    if (next > running) this.#allow(next)
  }

  #allow(count: number): void {
    this.#allowed = count
    this.#filledAt = undefined
    this.#first = undefined
  }
}
