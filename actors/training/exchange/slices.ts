// Work on a large state runs in slices, because the same event loop answers heartbeats and votes.
import { setImmediate } from 'node:timers/promises'
import { add } from '../../../native/index.ts'

/** One turn of the event loop writes about this many floats, which takes about 10 ms in fresh memory. */
export const TURN_FLOATS = 2 ** 21
/** Several arrays of this many floats fit into a core's cache. */
export const SLICE_FLOATS = 2 ** 15
/** Even a busy machine gets through this many floats of a state in a millisecond. */
const SLOWEST_FLOATS_PER_MS = 20_000

/** Work that does one slice per iteration, and yields the number of floats that it has written. */
export type Slices = Generator<number, void>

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

/** Returns how long a healthy peer may be silent because it works on a state of this size. */
export function silenceMs(floats: number): number {
  return floats > TURN_FLOATS ? floats / SLOWEST_FLOATS_PER_MS : 0
}

export function* copySlices(into: Float32Array, from: Float32Array): Slices {
  if (into.buffer === from.buffer && into.byteOffset === from.byteOffset) return
  for (let at = 0; at < from.length; at += SLICE_FLOATS) {
    const slice = from.subarray(at, at + SLICE_FLOATS)
    into.set(slice, at)
    yield slice.length
  }
}

export function* addSlices(into: Float32Array, from: Float32Array): Slices {
  for (let at = 0; at < from.length; at += SLICE_FLOATS) {
    add(into.subarray(at, at + SLICE_FLOATS), from.subarray(at, at + SLICE_FLOATS))
    yield SLICE_FLOATS
  }
}

export function* zeroSlices(values: Float32Array): Slices {
  for (let at = 0; at < values.length; at += SLICE_FLOATS) yield values.subarray(at, at + SLICE_FLOATS).fill(0).length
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
    for (let written = 0; written < floats && !this.isDone; ) {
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
