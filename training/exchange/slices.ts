// Work on a large state runs in slices, because the same event loop answers heartbeats and votes.
import { add } from '../../native/index.ts'

/** One turn of the event loop writes about this many floats, which takes about 10 ms in fresh memory. */
export const TURN_FLOATS = 2 ** 21
/** Several arrays of this many floats fit into a core's cache. */
export const SLICE_FLOATS = 2 ** 15
/** Even a busy machine gets through this many floats of a state in a millisecond. */
const SLOWEST_FLOATS_PER_MS = 20_000

/** Work that does one slice per iteration, and yields the number of floats that it has written. */
export type Slices = Generator<number, void>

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
