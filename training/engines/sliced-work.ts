import { setImmediate } from 'node:timers/promises'
import { copySlices, type Slices, TURN_FLOATS } from '../exchange/slices.ts'

let turns = 0

/** Lets the event loop run between two slices. */
export async function nextTurn(): Promise<void> {
  turns++
  await setImmediate()
}

/** Returns a counter that rises while this process works on a large state. */
export function turnsTaken(): number {
  return turns
}

/** Runs slices in the background. It begins at once, so small work is complete when it is constructed. */
export class SlicedWork {
  readonly done: Promise<void>
  isDone = false
  readonly #slices: Slices

  /** @param signal - makes `done` reject before the next turn */
  constructor(slices: Slices, signal?: AbortSignal) {
    this.#slices = slices
    this.done = this.#run(signal)
  }

  /** Does the rest at once, for a caller that cannot wait. */
  finish(): void {
    this.#advance(Number.POSITIVE_INFINITY)
  }

  cancel(): void {
    this.isDone = true
  }

  async #run(signal: AbortSignal | undefined): Promise<void> {
    this.#advance(TURN_FLOATS)
    while (!this.isDone) {
      await nextTurn()
      signal?.throwIfAborted()
      this.#advance(TURN_FLOATS)
    }
  }

  #advance(floats: number): void {
    for (let written = 0; written < floats && !this.isDone;) {
      const slice = this.#slices.next()
      if (slice.done) this.isDone = true
      else written += slice.value
    }
  }
}

/** Copies an array that does not change meanwhile, and returns `into`. */
export async function copyInSlices<T extends Float32Array>(into: T, from: Float32Array): Promise<T> {
  await new SlicedWork(copySlices(into, from)).done
  return into
}
