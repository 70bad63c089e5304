import type { Clock } from '../../common/index.ts'

/** A stopped trainer is normally shut down by its node. If that takes longer than this, the process that stopped it is presumed dead. */
export const STOP_TIMEOUT_MS = 20_000

/** Exits a trainer that was not shut down after its last checkpoint, so that it restarts. It never interrupts a write, however slow. */
export class StopTimeout {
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
      this.#clock.setTimer(STOP_TIMEOUT_MS, () => {
        if (this.#writing === 0) this.#end()
      })
    }
  }
}
