import type { Clock } from '../../../common/index.ts'

/** A host aborts its oldest inbound handshake when it has more than 64. */
const MAX_DIALS = 16
const MIN_DIALS = 2
/** A dial that takes longer goes on without its place, so that silent peers do not hold up the others. */
const TURN_MS = 500

/**
 * Spreads out a trainer's dials. Each trainer begins with the ids that follow its own, so that all are dialed equally often at any time.
 * By the time that it gets to the second half, most of those have dialed it.
 */
export class DialQueue {
  readonly #self: string
  readonly #clock: Clock
  readonly #waiting: { peer: string; begin(): void }[] = []
  readonly #slowdown: () => number
  #isSorted = true
  #running = 0

  /** @param slowdown - returns how overloaded the machine is. It then makes fewer handshakes at once, so that each ends in time. */
  constructor(self: string, clock: Clock, slowdown = () => 1) {
    this.#slowdown = slowdown
    this.#self = self
    this.#clock = clock
  }

  /** Calls `dial` when it is the turn of `peer`. */
  async run(peer: string, dial: () => Promise<void>): Promise<void> {
    await new Promise<void>(begin => {
      this.#waiting.push({ peer, begin })
      this.#isSorted = false
      // The caller adds the rest of its group first.
      queueMicrotask(() => this.#advance())
    })
    const turn = Promise.withResolvers<void>()
    const cancel = this.#clock.setTimer(TURN_MS * this.#slowdown(), turn.resolve)
    void turn.promise.then(() => {
      cancel()
      this.#running--
      this.#advance()
    })
    await dial().finally(turn.resolve)
  }

  #advance(): void {
    const wraps = (peer: string) => Number(peer < this.#self)
    if (!this.#isSorted) this.#waiting.sort((a, b) => wraps(a.peer) - wraps(b.peer) || (a.peer < b.peer ? -1 : 1))
    this.#isSorted = true
    const limit = Math.max(MIN_DIALS, Math.floor(MAX_DIALS / this.#slowdown()))
    for (const { begin } of this.#waiting.splice(0, limit - this.#running)) {
      this.#running++
      begin()
    }
  }
}
