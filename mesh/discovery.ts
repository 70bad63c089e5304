import type { PeerInfo } from '@libp2p/interface'
import type { Clock } from '../common/index.ts'
import { Mdns, type MdnsInit } from './mdns.ts'

const MIN_INTERVAL_MS = 10_000
const MAX_INTERVAL_MS = 60_000

export interface QueryScheduleInit {
  clock: Clock
  /** Returns a number in [0, 1). */
  random(): number
  /** Whether the node has yet to find its mesh. */
  isWaiting(): boolean
  sendQuery(): void
}

/**
 * Decides when a node sends an mDNS query.
 *
 * Every node answers every query, so N nodes that each query at a fixed rate send N² packets per interval. Two rules of RFC 6762 avoid
 * that. The interval doubles (section 5.2), here from 10 seconds to a minute, unless the node is still waiting for its mesh. And a node
 * treats another node's query as its own (section 7.3), because the answers are multicast. The whole network then sends about one query
 * per interval. Queries never stop, because two parts of a mesh that have never met have no other way to find each other.
 */
export class QuerySchedule {
  readonly #init: QueryScheduleInit
  #startedAt: number | undefined
  #cancelTimer = (): void => {}

  constructor(init: QueryScheduleInit) {
    this.#init = init
  }

  start(): void {
    this.#startedAt = this.#init.clock.now()
    this.postpone()
  }

  /** Returns to the shortest interval. Call it when the network may have changed. */
  reset(): void {
    // Resets in quick succession must not keep postponing the query.
    if (this.#startedAt !== undefined && this.#init.clock.now() - this.#startedAt >= 2 * MIN_INTERVAL_MS) this.start()
  }

  /** Begins a new interval. Call it for every query that is seen on the network. */
  postpone(): void {
    if (this.#startedAt === undefined) return
    const { clock, random, isWaiting, sendQuery } = this.#init
    // Waiting for as long as has passed since the start doubles the interval, no matter which node sent the queries.
    const interval = isWaiting() ? MIN_INTERVAL_MS : Math.min(MAX_INTERVAL_MS, Math.max(MIN_INTERVAL_MS, clock.now() - this.#startedAt))
    this.#cancelTimer()
    // The random part lets one node go first, so that the others see its query and skip their own.
    this.#cancelTimer = clock.setTimer(interval * (1 + random() / 4), () => {
      sendQuery()
      this.postpone()
    })
  }

  stop(): void {
    this.#startedAt = undefined
    this.#cancelTimer()
  }
}

export interface LocalDiscoveryInit extends Pick<QueryScheduleInit, 'clock' | 'isWaiting'>, Omit<MdnsInit, 'onQuery'> {
  /** Called for every answer, whereas libp2p reports a peer only the first time. */
  onAnswer(peer: PeerInfo): void
}

/** Finds nodes on the local networks. The service sends the first query when libp2p starts it. Start the schedule after that. */
export class LocalDiscovery {
  readonly schedule: QuerySchedule
  /** For libp2p's `peerDiscovery`. */
  readonly service: () => Mdns

  constructor({ clock, isWaiting, peer, addresses, onAnswer }: LocalDiscoveryInit) {
    const mdns = new Mdns({ peer, addresses, onQuery: () => this.schedule.postpone() })
    mdns.addEventListener('peer', event => onAnswer(event.detail))
    this.service = () => mdns
    this.schedule = new QuerySchedule({ clock, random: Math.random, isWaiting, sendQuery: () => mdns.query() })
  }
}
