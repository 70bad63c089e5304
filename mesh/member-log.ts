import { type Clock, DRAINING, type Logger } from '../common/index.ts'
import type { MemberChange } from './membership/index.ts'

/** How long the news of a new member waits for the member's capabilities, which hold its hostname. */
const HOSTNAME_TIMEOUT_MS = 2000

/** Logs when other nodes join, die and leave. A node that was only suspected in between is not mentioned. */
export class MemberLog {
  readonly #logger: Logger
  readonly #clock: Clock
  readonly #lastNews = new Map<string, string>()
  /** Cancels the timer of each member whose arrival has not been logged yet. */
  readonly #pending = new Map<string, () => void>()

  constructor(logger: Logger, clock: Clock) {
    this.#logger = logger
    this.#clock = clock
  }

  /** @param labels - the member's, if its capabilities have arrived */
  changed({ change, member: { peer } }: MemberChange, labels: Record<string, string> | undefined): void {
    if (change === 'forgotten') this.#lastNews.delete(peer)
    else if (change === 'dead' || change === 'left') {
      this.flush(peer)
      const ending = labels?.[DRAINING] === undefined ? 'is dead' : 'has stopped'
      this.#log(peer, change === 'dead' ? ending : 'is gone: it left')
    } else if ((change === 'joined' || change === 'alive') && !this.#pending.has(peer)) {
      this.#pending.set(
        peer,
        this.#clock.setTimer(HOSTNAME_TIMEOUT_MS, () => this.flush(peer))
      )
      if (labels !== undefined) this.flush(peer)
    }
  }

  /** Logs the arrival of `peer` if that is pending. Call it when the member's capabilities arrive. */
  flush(peer: string): void {
    const cancel = this.#pending.get(peer)
    if (cancel === undefined) return
    cancel()
    this.#pending.delete(peer)
    this.#log(peer, 'is a member')
  }

  stop(): void {
    for (const peer of this.#pending.keys()) this.flush(peer)
  }

  #log(peer: string, news: string): void {
    if (this.#lastNews.get(peer) !== news) this.#logger.info(`${peer} ${news}`)
    this.#lastNews.set(peer, news)
  }
}
