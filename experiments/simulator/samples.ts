import type { SampleSlice } from './workload.ts'

/** What of the samples a checkpoint holds: those that somebody had in hand are still to be trained. */
export interface SavedSamples {
  next: number
  returned: SampleSlice[]
  committed: number
}

/**
 * The samples of an asynchronous run: whoever asks gets the next ones of the order, and what a dead trainer had in hand goes back. It
 * stands for the sample ledger as it is when news of it take no time.
 */
export class SamplePool {
  readonly #samples: number
  readonly #budget: number
  #returned: SampleSlice[] = []
  /** In somebody's hand. */
  readonly #taken = new Set<SampleSlice>()
  #next = 0
  /** Samples committed. */
  committed = 0

  /** @param samples - of an epoch  @param budget - of the whole run */
  constructor(samples: number, budget: number) {
    this.#samples = samples
    this.#budget = budget
  }

  take(batch: number): SampleSlice | undefined {
    const returned = this.#returned.pop()
    if (returned !== undefined) {
      this.#taken.add(returned)
      return returned
    }
    if (this.#next >= this.#budget) return undefined
    const epoch = Math.floor(this.#next / this.#samples)
    const start = this.#next - epoch * this.#samples
    const end = Math.min(start + batch, this.#samples, start + this.#budget - this.#next)
    this.#next += end - start
    const slice = { epoch, start, end }
    this.#taken.add(slice)
    return slice
  }

  giveBack(slice: SampleSlice): void {
    if (this.#taken.delete(slice)) this.#returned.push(slice)
  }

  commit(slice: SampleSlice): void {
    if (this.#taken.delete(slice)) this.committed += slice.end - slice.start
  }

  save(): SavedSamples {
    return { next: this.#next, returned: [...this.#returned, ...this.#taken], committed: this.committed }
  }

  restore({ next, returned, committed }: SavedSamples): void {
    this.#next = next
    this.#returned = [...returned]
    this.#taken.clear()
    this.committed = committed
  }
}
