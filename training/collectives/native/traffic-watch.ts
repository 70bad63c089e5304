import { type Clock, repeat } from '../../../common/index.ts'
import { STALL_TIMEOUT_MS } from '../../../mesh/bulk/index.ts'
import type { TcpAllreduce } from '../../../native/index.ts'

export const WATCH_INTERVAL_MS = 1000

/**
 * The progress deadline of native TCP connections. The sender enforces it, because a receiver cannot tell lost data from a peer that is
 * still computing. The peer's kernel acknowledges data even while the trainer is busy, and closes its window when its buffer is full, so
 * only a broken path leaves retransmissions unanswered. Any acknowledged byte restarts the deadline.
 */
export class TrafficWatch {
  /** Whether any connection moved data between the last two samples. */
  transferring = false
  readonly #sum: Pick<TcpAllreduce, 'traffic'>
  readonly #onStall: (rank: number) => void
  readonly #connections: { bytes: number; stalledMs: number }[]
  readonly #cancel: () => void

  /** @param onStall - called once per stall with the rank that does not acknowledge */
  constructor(sum: Pick<TcpAllreduce, 'traffic'>, clock: Clock, onStall: (rank: number) => void) {
    this.#sum = sum
    this.#onStall = onStall
    this.#connections = sum.traffic().map(({ bytes }) => ({ bytes, stalledMs: 0 }))
    this.#cancel = repeat(clock, WATCH_INTERVAL_MS, () => this.#sample())
  }

  stop(): void {
    this.transferring = false
    this.#cancel()
  }

  #sample(): void {
    this.transferring = false
    for (const [i, { peer, bytes, retransmitting }] of this.#sum.traffic().entries()) {
      const connection = this.#connections[i]!
      const moved = bytes !== connection.bytes
      connection.bytes = bytes
      connection.stalledMs = retransmitting && !moved ? connection.stalledMs + WATCH_INTERVAL_MS : 0
      this.transferring ||= moved
      if (connection.stalledMs === STALL_TIMEOUT_MS) this.#onStall(peer)
    }
  }
}
