// The large arrays of an actor's call travel before the call itself. If their transfer breaks, the call has therefore not been executed,
// and is sent again.
import { multiaddr } from '@multiformats/multiaddr'
import type { Logger } from '../../common/index.ts'
import type { Mesh } from '../mesh-types.ts'
import type { BulkChannel, BulkEndpoint } from './channel/channel.ts'
import type { FastTransport } from './channel/transport-upgrade.ts'
import { createBulkEndpoint } from './endpoint.ts'
import { availableTransports, type FabricChoice } from './transports/selection.ts'

const CALLS_PROTOCOL = '/gradmesh/bulk-calls/1.0.0'
const IDLE_TIMEOUT_MS = 120_000

export interface CallChannelsInit {
  mesh: Pick<Mesh, 'host' | 'membership'>
  logger: Logger
  /** The transports that the user allows. @default all */
  fabrics?: readonly FabricChoice[] | undefined
  /** The first and last port on which to accept data connections. @default any free port */
  ports?: readonly [number, number] | undefined
}

/** Keeps a node's channels for the arrays of actors' calls. Unlike those for files, they are not paced, and use shared memory and RDMA. */
export class CallChannels {
  readonly #init: CallChannelsInit
  readonly #endpoint: BulkEndpoint
  readonly #transports: FastTransport[] = []
  readonly #uses = new WeakMap<BulkChannel, { count: number; idleTimer: NodeJS.Timeout }>()
  #started: Promise<void> | undefined

  constructor(init: CallChannelsInit) {
    this.#init = init
    const { logger, ports } = init
    const { host } = init.mesh
    this.#endpoint = createBulkEndpoint(host.libp2p, {
      protocol: CALLS_PROTOCOL,
      sharedConnection: peer => host.connect(peer, []),
      carries: 'the arrays of calls',
      fallback: host.fallback,
      listening: host.listening().map(address => multiaddr(address)),
      transports: this.#transports,
      onTransportChange: (peer, kind, reason) =>
        logger.info(`the arrays of calls travel to ${peer} by ${kind}${reason === undefined ? '' : `: ${reason.message}`}`),
      logger,
      ports
    })
    this.#endpoint.onChannel(channel => {
      const closeIfIdle = (): void => {
        if (uses.count === 0) void channel.close()
      }
      const uses = { count: 0, idleTimer: setTimeout(closeIfIdle, IDLE_TIMEOUT_MS).unref() }
      this.#uses.set(channel, uses)
      channel.onClose(() => clearTimeout(uses.idleTimer))
    })
  }

  /** Whether a member can have a channel. A relayed one gets none. @throws UnreachableError */
  async reaches(peer: string, signal: AbortSignal): Promise<boolean> {
    const { host, membership } = this.#init.mesh
    const connection = host.connection(peer) ?? (await host.connect(peer, membership.member(peer)?.addresses ?? [], { signal }))
    return connection.direct
  }

  /** Opens the channel to a member if necessary, and keeps it open during `work`. Both ends must call it. @throws UnreachableError */
  async use<T>(peer: string, signal: AbortSignal, work: (channel: BulkChannel) => Promise<T>): Promise<T> {
    this.#started ??= this.#start()
    await this.#started
    const channel = await this.#endpoint.connect(peer, [], { signal })
    const uses = this.#uses.get(channel)!
    uses.count++
    try {
      return await work(channel)
    } finally {
      uses.count--
      uses.idleTimer.refresh()
    }
  }

  close(): Promise<void> {
    return this.#endpoint.close()
  }

  /** Looking for RDMA loads UCX, which a node without large calls never needs. A peer that dials earlier waits for `allow`. */
  async #start(): Promise<void> {
    const { mesh, fabrics, logger } = this.#init
    const listening = mesh.host.listening().map(address => multiaddr(address))
    this.#transports.push(...(await availableTransports(fabrics, logger, listening)))
    this.#endpoint.allow(peer => mesh.host.certificate(peer)?.leaf.role === 'node')
  }
}
