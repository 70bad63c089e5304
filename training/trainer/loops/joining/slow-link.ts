import { repeat } from '../../../../common/index.ts'
import type { SessionInit } from '../../session/session.ts'

/** The first check must come before a failed probe can have become a verdict. */
const CHECK_INTERVAL_MS = 800
/** Below 16 Mbit/s, a full queue delays probes for longer than their timeout. A faster link keeps the quick detection of a death. */
const SLOW_BYTES_PER_MS = 2000

/** Tells the node while a copy of the state fills a slow link, so that it does not take late probes for deaths. */
export class SlowLinkWatch {
  readonly #init: Pick<SessionInit, 'clock' | 'onSlowLink'>
  #transfers = 0
  #bytes = 0
  #cancel = () => {}

  constructor(init: Pick<SessionInit, 'clock' | 'onSlowLink'>) {
    this.#init = init
  }

  /** @param transfer - resolves to the number of bytes that it has moved */
  async during(transfer: Promise<number>): Promise<void> {
    if (this.#transfers++ === 0) this.#start()
    const bytes = await transfer.finally(() => --this.#transfers === 0 && this.#cancel())
    this.#bytes += bytes
  }

  /** It takes the average since the start, so that a fast link does not pass for a slow one as soon as its other end has died. */
  #start(): void {
    const { clock, onSlowLink } = this.#init
    const began = clock.now()
    this.#bytes = 0
    this.#cancel = repeat(clock, CHECK_INTERVAL_MS, () => {
      if (this.#bytes < SLOW_BYTES_PER_MS * (clock.now() - began)) onSlowLink?.()
    })
  }
}
