import type { Clock, Logger } from '../../../common/index.ts'
import type { Host, RelayAddress } from '../../../mesh/index.ts'
import type { NodeClient } from './node-client.ts'

const REFRESH_INTERVAL_MS = 1000

/** Looks up the relays of other trainers, and keeps this trainer connected to those through which they may have to reach it. */
export class TrainerRelays {
  readonly #node: Pick<NodeClient, 'relays'>
  readonly #clock: Clock
  readonly #logger: Logger
  #host: Host | undefined
  #refreshing = false

  constructor(node: Pick<NodeClient, 'relays'>, clock: Clock, logger: Logger) {
    this.#node = node
    this.#clock = clock
    this.#logger = logger
  }

  start(host: Host): void {
    this.#host = host
    void this.relaysOf(host.peer)
  }

  stop(): void {
    this.#host = undefined
  }

  /** Asks the node for the relays of a trainer. The answer also says whether the node has found itself to be behind NAT since the start. */
  async relaysOf(trainer: string): Promise<RelayAddress[]> {
    try {
      const { relays, own, alive } = await this.#node.relays(trainer)
      if (own !== null || this.#refreshing) this.#stayConnected(own ?? [], alive)
      return relays
    } catch (error) {
      this.#logger.debug(`cannot look up the relays of ${trainer}: ${(error as Error).message}`)
      return []
    }
  }

  #stayConnected(relays: RelayAddress[], alive: string[]): void {
    const host = this.#host
    if (host === undefined) return
    if (!this.#refreshing) this.#refreshLater(host)
    this.#refreshing = true
    // A relay that has lost power closes no connection, and the channels through it would only notice that when they stall.
    for (const peer of host.peers()) if (host.certificate(peer)?.leaf.role === 'node' && !alive.includes(peer)) void host.disconnect(peer)
    for (const { peer, addresses } of relays) {
      host.connect(peer, addresses, { direct: true }).catch(error => this.#logger.debug(`cannot connect to a relay: ${error.message}`))
    }
  }

  #refreshLater(host: Host): void {
    if (this.#host === undefined) return
    this.#clock.setTimer(REFRESH_INTERVAL_MS, () => void this.relaysOf(host.peer).then(() => this.#refreshLater(host)))
  }
}
