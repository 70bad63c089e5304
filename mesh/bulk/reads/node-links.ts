import type { Connection } from '@libp2p/interface'
import { multiaddr } from '@multiformats/multiaddr'
import type { Logger } from '../../../common/index.ts'
import type { Host } from '../../host.ts'
import { ipOf } from '../addresses.ts'
import type { BulkChannel, BulkEndpoint } from '../channel/channel.ts'
import { createBulkEndpoint } from '../endpoint.ts'
import { countedBytes, type Direction, interfaceTo } from './interfaces.ts'
import { Pacer } from './pacer.ts'

/** How often a channel to one peer is opened at most, and how long it stays open without a transfer. */
const REOPEN_INTERVAL_MS = 30_000
const IDLE_TIMEOUT_MS = 120_000

/** Keeps a node's bulk channels to other nodes, and the pacers of its interfaces. */
export class NodeLinks {
  readonly #host: Host
  readonly #logger: Logger
  readonly #endpoint: BulkEndpoint
  readonly #openedAt = new WeakMap<Connection, number>()
  readonly #idleTimers = new WeakMap<BulkChannel, NodeJS.Timeout>()
  readonly #interfaces = new WeakMap<Connection, Promise<string | undefined>>()
  readonly #pacers = new Map<string, Pacer>()

  /** @param ports - the first and last port on which to accept data connections; by default, any */
  constructor(host: Host, logger: Logger, ports?: readonly [number, number]) {
    this.#host = host
    this.#logger = logger
    this.#endpoint = createBulkEndpoint(host.libp2p, {
      sharedConnection: peer => host.connect(peer, []),
      carries: 'files',
      fallback: host.fallback,
      listening: host.listening().map(address => multiaddr(address)),
      logger,
      ports
    })
    this.#endpoint.allow(peer => host.certificate(peer)?.leaf.role === 'node')
    this.#endpoint.onChannel(channel => {
      const timer = setTimeout(() => void channel.close(), IDLE_TIMEOUT_MS).unref()
      this.#idleTimers.set(channel, timer)
      channel.onClose(() => clearTimeout(timer))
    })
  }

  /** Returns the open channel to a node, and counts that as a use. */
  channel(peer: string): BulkChannel | undefined {
    const channel = this.#endpoint.channel(peer)
    if (channel !== undefined) this.#idleTimers.get(channel)?.refresh()
    return channel
  }

  /** Begins to open a channel. A relayed node gets none, because it could not have data connections. */
  open(peer: string): void {
    const connection = this.#host.connection(peer)
    const now = performance.now()
    if (!connection?.direct || now - (this.#openedAt.get(connection) ?? Number.NEGATIVE_INFINITY) < REOPEN_INTERVAL_MS) return
    this.#openedAt.set(connection, now)
    this.#endpoint.connect(peer, []).catch(error => this.#logger.debug(`cannot open a channel for files: ${error.message}`))
  }

  /** Returns the pacer of the interface that leads to a node or its relay. There is none within one machine. */
  async pacer(peer: string, direction: Direction): Promise<Pacer | undefined> {
    const connection = this.#host.connection(this.#host.relayOf(peer) ?? peer)
    const ip = ipOf(connection?.remoteAddr)
    if (connection === undefined || ip === undefined) return undefined
    if (!this.#interfaces.has(connection)) this.#interfaces.set(connection, interfaceTo(ip))
    const name = await this.#interfaces.get(connection)
    if (name === undefined) return undefined
    const key = `${name} ${direction}`
    if (!this.#pacers.has(key)) this.#pacers.set(key, new Pacer(() => countedBytes(name, direction)))
    return this.#pacers.get(key)
  }

  close(): Promise<void> {
    return this.#endpoint.close()
  }
}
