import type { Clock } from '../../../../common/index.ts'

/** A host aborts its oldest inbound handshake when it has more than 64. */
const MAX_DIALS = 16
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
  #isSorted = true
  #running = 0

  constructor(self: string, clock: Clock) {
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
    const cancel = this.#clock.setTimer(TURN_MS, turn.resolve)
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
    for (const { begin } of this.#waiting.splice(0, MAX_DIALS - this.#running)) {
      this.#running++
      begin()
    }
  }
}
