import { setImmediate } from 'node:timers/promises'

/** Copying this many floats into fresh memory takes a few milliseconds. */
const SLICE_FLOATS = 2 ** 20

/** Copies arrays without blocking the event loop. It begins at once, so a copy of one slice or less is complete when it is constructed. */
export class SlicedCopy {
  readonly done: Promise<void>
  readonly #left: { from: Float32Array; into: Float32Array }[]

  constructor(pairs: readonly { from: Float32Array; into: Float32Array }[]) {
    this.#left = pairs.filter(({ from }) => from.length > 0)
    this.done = this.#run()
  }

  get isDone(): boolean {
    return this.#left.length === 0
  }

  /** Copies the rest at once, for a caller that cannot wait. */
  finish(): void {
    this.#copy(Number.POSITIVE_INFINITY)
  }

  cancel(): void {
    this.#left.length = 0
  }

  async #run(): Promise<void> {
    this.#copy(SLICE_FLOATS)
    while (!this.isDone) {
      await setImmediate()
      this.#copy(SLICE_FLOATS)
    }
  }

  #copy(floats: number): void {
    for (let room = floats; room > 0 && !this.isDone; ) {
      const { from, into } = this.#left.shift()!
      const count = Math.min(room, from.length)
      into.set(from.subarray(0, count))
      room -= count
      if (count < from.length) this.#left.unshift({ from: from.subarray(count), into: into.subarray(count) })
    }
  }
}
