import { type Logger, pause, systemClock } from '../../../../common/index.ts'
import { type BulkChannel, type BulkEndpoint, type DataConnectionFactory, StalledError } from '../../../../mesh/bulk/index.ts'
import { transferName } from '../loops/strategy-executor.ts'
import { decodeMessage, encodeMessage, type TrainerMessage } from './messages.ts'

/** How long a channel is tried for in the background, ms. */
const DIAL_PATIENCE = 20_000

/** Another trainer of the job and where its bulk endpoint listens. */
export interface PeerAddress {
  trainer: string
  endpoints: string[]
}

/** The channels of one trainer to the others of its job. */
export class Peers {
  /** This trainer's own name. */
  readonly self: string
  readonly #endpoint: BulkEndpoint
  readonly #logger: Logger
  readonly #onMessage: (from: string, message: TrainerMessage) => void
  /** Peers with a channel. */
  readonly #open = new Set<string>()
  readonly #dialing = new Set<string>()
  /** Why there is no channel to a peer yet. */
  readonly #problems = new Map<string, string>()
  readonly #onChange: (peer: string, connected: boolean) => void
  readonly #onAlone: () => void
  readonly #onStall: (peer: string) => void
  #sentBeside = 0

  constructor(init: {
    endpoint: BulkEndpoint
    self: string
    logger: Logger
    onMessage(from: string, message: TrainerMessage): void
    /** A channel opened or closed. */
    onChange(peer: string, connected: boolean): void
    /** It was tried for long to reach a peer by {@link dial}, and there is no channel to any other either. */
    onAlone?(): void
    /** The channel to a peer was closed because it had stopped delivering data. */
    onStall?(peer: string): void
  }) {
    this.#endpoint = init.endpoint
    this.self = init.self
    this.#logger = init.logger
    this.#onMessage = init.onMessage
    this.#onChange = init.onChange
    this.#onAlone = init.onAlone ?? (() => {})
    this.#onStall = init.onStall ?? (() => {})
    this.#endpoint.onChannel(channel => this.#adopt(channel))
  }

  channel(peer: string): BulkChannel | undefined {
    return this.#endpoint.channel(peer)
  }

  lanes(peer: string): DataConnectionFactory | undefined {
    return this.#endpoint.lanes(peer)
  }

  /** So many bytes have left over such lanes. */
  sentBeside(bytes: number): void {
    this.#sentBeside += bytes
  }

  /** Over the channels to `peers`, and over all lanes beside channels. */
  bytesSent(peers: readonly string[]): number {
    return peers.reduce((sum, peer) => sum + (this.channel(peer)?.statistics.bytesSent ?? 0), this.#sentBeside)
  }

  /** Returns the payload bytes that the open channels have received. */
  payloadBytesReceived(): number {
    return [...this.#open].reduce((sum, peer) => sum + (this.channel(peer)?.statistics.payloadBytesReceived ?? 0), 0)
  }

  /** How many open channels travel by which way. */
  ways(): Record<string, number> {
    const ways: Record<string, number> = {}
    for (const peer of this.#open) {
      const kind = this.channel(peer)?.kind
      if (kind !== undefined) ways[kind] = (ways[kind] ?? 0) + 1
    }
    return ways
  }

  /** Who may connect from now on. */
  allow(peers: Iterable<string>): void {
    const allowed = new Set(peers)
    this.#endpoint.allow(peer => allowed.has(peer))
    for (const peer of this.#problems.keys()) if (!allowed.has(peer)) this.#problems.delete(peer)
  }

  /** Forgets the transfers of `generation`, and takes back the keys to this trainer's memory that peers had in it. */
  endGeneration(generation: number): void {
    for (const peer of this.#open) this.channel(peer)?.cancel(id => id.startsWith(transferName(generation, '')))
    this.#endpoint.renew()
  }

  /** What the last attempt to connect to `peer` ended with. */
  problem(peer: string): string | undefined {
    return this.#problems.get(peer)
  }

  /** Opens channels to all of `peers`, trying again until they stand or `signal` is aborted. */
  async connect(peers: readonly PeerAddress[], signal: AbortSignal): Promise<void> {
    await Promise.all(
      peers.map(async ({ trainer, endpoints }) => {
        for (let attempt = 0; this.channel(trainer) === undefined; attempt++) {
          signal.throwIfAborted()
          try {
            await this.#endpoint.connect(trainer, endpoints, { signal })
          } catch (error) {
            signal.throwIfAborted()
            const problem = error instanceof Error ? error.message : String(error)
            this.#problems.set(trainer, problem)
            this.#logger.debug(`no channel to ${trainer} yet: ${problem}`)
            await pause(systemClock, Math.min(50 * 2 ** attempt, 1000), signal)
          }
        }
      })
    )
  }

  /** Opens a channel in the background, unless there is one or it is being opened. One to a peer that dies meanwhile is given up after a while. */
  dial(address: PeerAddress, signal: AbortSignal): void {
    const { trainer } = address
    if (this.#dialing.has(trainer) || this.channel(trainer) !== undefined) return
    this.#dialing.add(trainer)
    this.connect([address], AbortSignal.any([signal, AbortSignal.timeout(DIAL_PATIENCE)]))
      .catch(error => {
        this.#logger.debug(`no channel to ${trainer}: ${error instanceof Error ? error.message : error}`)
        if (!signal.aborted && this.#open.size === 0) this.#onAlone()
      })
      .finally(() => this.#dialing.delete(trainer))
  }

  /** Sends a message if there is a channel. @returns whether there was */
  send(peer: string, message: TrainerMessage): boolean {
    const channel = this.channel(peer)
    if (channel === undefined) return false
    try {
      channel.message(encodeMessage(message))
      return true
    } catch (error) {
      this.#logger.debug(`a message to ${peer} was dropped: ${error instanceof Error ? error.message : error}`)
      return false
    }
  }

  #adopt(channel: BulkChannel): void {
    channel.onMessage(bytes => {
      try {
        this.#onMessage(channel.peer, decodeMessage(bytes))
      } catch (error) {
        this.#logger.warn(`closing the channel to ${channel.peer}: ${error instanceof Error ? error.message : error}`)
        void channel.close()
      }
    })
    this.#open.add(channel.peer)
    channel.onClose(error => {
      if (error instanceof StalledError) this.#onStall(channel.peer)
      this.#sentBeside += channel.statistics.bytesSent
      if (this.channel(channel.peer) === undefined) this.#open.delete(channel.peer)
      this.#onChange(channel.peer, false)
    })
    this.#onChange(channel.peer, true)
  }
}
