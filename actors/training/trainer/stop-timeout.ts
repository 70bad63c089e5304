import type { Clock } from '../../../common/index.ts'

/** A trainer that was stopped by a checkpoint is dismissed; if nobody does, whoever stopped it has died, and it begins anew after so long, ms. */
export const DISMISSAL = 20_000

/** Ends a trainer that has written its last checkpoint and is not dismissed, but never while it writes: that takes as long as its disk does. */
export class Dismissal {
  readonly #clock: Clock
  readonly #end: () => void
  #writing = 0

  constructor(clock: Clock, end: () => void) {
    this.#clock = clock
    this.#end = end
  }

  async after<T>(write: () => Promise<T>): Promise<T> {
    this.#writing++
    try {
      return await write()
    } finally {
      this.#writing--
      this.#clock.setTimer(DISMISSAL, () => {
        if (this.#writing === 0) this.#end()
      })
    }
  }
}
