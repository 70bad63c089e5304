import type { Clock, Logger } from '../../common/index.ts'

/** The actors that stop within this time after a logged one share one line. */
const WINDOW_MS = 5000

/** Logs that actors have lost their ownership. When a partition moves, thousands do so at once, so only the first is named. */
export class StopLog {
  readonly #clock: Clock
  readonly #logger: Logger
  #cancel: (() => void) | undefined
  #others = 0
  #latest = ''

  constructor(clock: Clock, logger: Logger) {
    this.#clock = clock
    this.#logger = logger
  }

  /** @param actorLogger - writes to the node's log and to the actor's own, which keeps every level */
  stopped(name: string, reason: string, actorLogger: Logger): void {
    const isFirst = this.#cancel === undefined
    actorLogger[isFirst ? 'info' : 'debug'](`${name} stopped on this node: ${reason}`)
    if (isFirst) this.#cancel = this.#clock.setTimer(WINDOW_MS, () => this.flush())
    else {
      this.#others++
      this.#latest = `${name}: ${reason}`
    }
  }

  flush(): void {
    this.#cancel?.()
    this.#cancel = undefined
    const actors = this.#others === 1 ? 'actor' : 'actors'
    if (this.#others > 0) this.#logger.info(`${this.#others} more ${actors} stopped on this node; the last was ${this.#latest}`)
    this.#others = 0
  }
}
