import type { SampleSlice } from './workload.ts'

/** The sample pool's state in a checkpoint. Samples that were in progress count as returned, so they are trained after a restore. */
export interface SavedSamples {
  next: number
  returned: SampleSlice[]
  committed: number
}

/**
 * Hands out the samples of an asynchronous run in order, and takes back those of a trainer that dies. It stands in for a sample ledger
 * that is synchronized instantly.
 */
export class SamplePool {
  readonly #samples: number
  readonly #budget: number
  #returned: SampleSlice[] = []
  /** The slices that trainers are working on. */
  readonly #taken = new Set<SampleSlice>()
  #next = 0
  /** The number of committed samples. */
  committed = 0

  /** @param samples - the samples per epoch  @param budget - the samples in the whole run */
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
