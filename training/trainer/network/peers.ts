import { EventEmitter } from 'node:events'
import { type Logger, orAborted, pause, systemClock } from '../../../common/index.ts'
import { type BulkChannel, type BulkEndpoint, StalledError } from '../../../mesh/bulk/index.ts'
import { overload } from '../../../mesh/index.ts'
import { transferName } from '../../collectives/collective.ts'
import { DialQueue } from './dial-queue.ts'
import { decodeMessage, encodeMessage, type TrainerMessage } from './messages.ts'

/** How long {@link Peers.dial} keeps trying to open a channel. */
const DIAL_TIMEOUT_MS = 20_000
/** With more peers, a channel gets its data connections and RDMA rings only once it is needed for data. */
const MAX_AWAKE_PEERS = 32

/** Another trainer of the job and where its bulk endpoint listens. */
export interface PeerAddress {
  trainer: string
  endpoints: string[]
}

interface PeerEvents {
  message: [from: string, message: TrainerMessage]
  /** A channel has opened or closed. */
  change: [peer: string, connected: boolean]
  /** {@link Peers.dial} has timed out while no channel to any peer is open. */
  alone: []
  /** The channel to a peer was closed because it had stopped delivering data. */
  stall: [peer: string]
}

/** Manages a trainer's channels to the other trainers of its job, and sends and receives control messages over them. */
export class Peers extends EventEmitter<PeerEvents> {
  /** This trainer's peer id. */
  readonly self: string
  readonly endpoint: BulkEndpoint
  readonly #logger: Logger
  /** The peers that have an open channel. */
  readonly #open = new Set<string>()
  readonly #dialing = new Set<string>()
  readonly #dials: DialQueue
  /** The peers that may connect. A peer's controller is aborted when it is removed. */
  readonly #allowed = new Map<string, AbortController>()
  /** The error of the last failed attempt to connect to each peer. */
  readonly #problems = new Map<string, string>()
  /** The bytes that no open channel counts: those of native allreduces and of closed channels. */
  #otherBytesSent = 0

  constructor(endpoint: BulkEndpoint, self: string, logger: Logger) {
    super()
    this.endpoint = endpoint
    this.self = self
    this.#logger = logger
    this.#dials = new DialQueue(self, systemClock, () => overload.factor())
    this.endpoint.onChannel(channel => this.#adopt(channel))
  }

  channel(peer: string): BulkChannel | undefined {
    return this.endpoint.channel(peer)
  }

  /** Counts bytes that a native allreduce has sent over its own data connections. */
  addBytesSent(bytes: number): void {
    this.#otherBytesSent += bytes
  }

  /** Returns the bytes sent over the open channels to `peers`, over closed channels, and by native allreduces. */
  bytesSent(peers: readonly string[]): number {
    return peers.reduce((sum, peer) => sum + (this.channel(peer)?.statistics.bytesSent ?? 0), this.#otherBytesSent)
  }

  /** Returns the payload bytes that the open channels have received. */
  payloadBytesReceived(): number {
    return [...this.#open].reduce((sum, peer) => sum + (this.channel(peer)?.statistics.payloadBytesReceived ?? 0), 0)
  }

  /** Returns a counter of the data that each node's trainers have sent or acknowledged. @param native - what the channels do not count */
  trafficByNode(
    members: readonly { trainer: string; node: string }[],
    native: { node: string; bytes: number }[] = []
  ): Record<string, number> {
    const traffic: Record<string, number> = {}
    for (const { trainer, node } of members) {
      const { payloadBytesReceived = 0, transfersSent = 0 } = this.channel(trainer)?.statistics ?? {}
      traffic[node] = (traffic[node] ?? 0) + payloadBytesReceived + transfersSent
    }
    for (const { node, bytes } of native) traffic[node] = (traffic[node] ?? 0) + bytes
    return traffic
  }

  /** Returns the transport of each open channel, by the trainer at its other end. */
  transports(): Record<string, string> {
    const transports: Record<string, string> = {}
    for (const peer of this.#open) {
      const kind = this.channel(peer)?.kind
      if (kind !== undefined) transports[peer] = kind === 'stream' && this.endpoint.isRelayed(peer) ? 'relay' : kind
    }
    return transports
  }

  /** Like {@link transports}, without the dormant channels, which have not chosen one. */
  usedTransports(): Record<string, string> {
    return Object.fromEntries(Object.entries(this.transports()).filter(([peer]) => !this.channel(peer)?.isDormant))
  }

  /** Returns the number of those channels for each transport. */
  transportCounts(): Record<string, number> {
    const counts: Record<string, number> = {}
    for (const kind of Object.values(this.usedTransports())) counts[kind] = (counts[kind] ?? 0) + 1
    return counts
  }

  /** Replaces the set of peers that may connect, and ends the attempts to connect to those that it removes. */
  allow(peers: Iterable<string>): void {
    const allowed = new Set(peers)
    for (const peer of allowed) if (!this.#allowed.has(peer)) this.#allowed.set(peer, new AbortController())
    for (const [peer, removal] of this.#allowed) {
      if (allowed.has(peer)) continue
      this.#allowed.delete(peer)
      removal.abort()
    }
    this.endpoint.allow(peer => allowed.has(peer), { dormant: allowed.size > MAX_AWAKE_PEERS })
    for (const peer of this.#problems.keys()) if (!allowed.has(peer)) this.#problems.delete(peer)
  }

  /** Cancels the transfers of `generation` and revokes the keys with which peers could access this trainer's memory. */
  endGeneration(generation: number): void {
    for (const peer of this.#open) this.channel(peer)?.cancel(id => id.startsWith(transferName(generation, '')))
    this.endpoint.renew()
  }

  /** Returns the error of the last failed attempt to connect to `peer`. */
  problem(peer: string): string | undefined {
    return this.#problems.get(peer)
  }

  /**
   * Opens channels to all `peers`, and retries until they are open or `signal` is aborted. It stops waiting for a peer that {@link allow}
   * removes meanwhile. A trainer that joins an asynchronous job answers no message until this returns, so it must not wait for a dead peer.
   */
  async connect(peers: readonly PeerAddress[], signal: AbortSignal): Promise<void> {
    await Promise.all(
      peers.map(async address => {
        const removed = this.#allowed.get(address.trainer)?.signal
        try {
          await this.#connectTo(address, removed === undefined ? signal : AbortSignal.any([signal, removed]))
        } catch (error) {
          if (signal.aborted || !removed?.aborted) throw error
        }
      })
    )
  }

  async #connectTo({ trainer, endpoints }: PeerAddress, signal: AbortSignal): Promise<void> {
    const dial = async () => {
      if (!signal.aborted) await this.endpoint.connect(trainer, endpoints, { signal })
    }
    for (let attempt = 0; this.channel(trainer) === undefined; attempt++) {
      signal.throwIfAborted()
      try {
        await (attempt === 0 ? orAborted(this.#dials.run(trainer, dial), 'the dial', signal) : dial())
      } catch (error) {
        signal.throwIfAborted()
        const problem = error instanceof Error ? error.message : String(error)
        this.#problems.set(trainer, problem)
        this.#logger.debug(`no channel to ${trainer} yet: ${problem}`)
        await pause(systemClock, Math.min(50 * 2 ** attempt, 1000), signal)
      }
    }
  }

  /** Opens a channel in the background, unless one is open or being opened. It gives up after a timeout, because the peer may have died. */
  dial(address: PeerAddress, signal: AbortSignal): void {
    const { trainer } = address
    if (this.#dialing.has(trainer) || this.channel(trainer) !== undefined) return
    this.#dialing.add(trainer)
    this.connect([address], AbortSignal.any([signal, AbortSignal.timeout(DIAL_TIMEOUT_MS)]))
      .catch(error => {
        this.#logger.debug(`no channel to ${trainer}: ${error instanceof Error ? error.message : error}`)
        if (!signal.aborted && this.#open.size === 0) this.emit('alone')
      })
      .finally(() => this.#dialing.delete(trainer))
  }

  /** Sends a message without waiting for its delivery. It is dropped if there is no channel or the channel refuses it. */
  send(peer: string, message: TrainerMessage): void {
    try {
      this.channel(peer)?.message(encodeMessage(message))
    } catch (error) {
      this.#logger.debug(`a message to ${peer} was dropped: ${error instanceof Error ? error.message : error}`)
    }
  }

  #adopt(channel: BulkChannel): void {
    channel.onMessage(bytes => {
      try {
        this.emit('message', channel.peer, decodeMessage(bytes))
      } catch (error) {
        this.#logger.warn(`closing the channel to ${channel.peer}: ${error instanceof Error ? error.message : error}`)
        void channel.close()
      }
    })
    this.#open.add(channel.peer)
    channel.onClose(error => {
      if (error instanceof StalledError) this.emit('stall', channel.peer)
      this.#otherBytesSent += channel.statistics.bytesSent
      if (this.channel(channel.peer) === undefined) this.#open.delete(channel.peer)
      this.emit('change', channel.peer, false)
    })
    this.emit('change', channel.peer, true)
  }
}
