import type { CircuitRelayServerComponents, CircuitRelayService, CircuitRelayTransportComponents } from '@libp2p/circuit-relay-v2'
import type { Connection, NewStreamOptions, PeerId, Stream, Transport } from '@libp2p/interface'
import { Throttle } from './throttle.ts'

/** The protocol with which a peer asks a relay for a circuit. The ids are repeated here, so that the library can be loaded on first use. */
export const HOP_PROTOCOL = '/libp2p/circuit/relay/0.2.0/hop'
/** The protocol with which a relay delivers a circuit to its destination. */
export const STOP_PROTOCOL = '/libp2p/circuit/relay/0.2.0/stop'

const DEFAULT_MAX_CIRCUITS = 256

/** What a node is willing to relay for other members. */
export interface RelayLimits {
  /** The most connections that it relays at once. @default 256 */
  connections?: number
  /** The most bytes per second that it forwards, over all connections and both directions. @default no limit */
  bytesPerSecond?: number
}

type Components = CircuitRelayServerComponents & CircuitRelayTransportComponents
type StreamHandler = (stream: Stream, connection: Connection) => Promise<void>
type Client = Transport & { onStop: StreamHandler }
type Server = CircuitRelayService & { onHop: StreamHandler }

/** Returns the peer id of the relay through which a connection runs, or undefined for a direct connection. */
export function relayOf(connection: Connection | undefined): string | undefined {
  return connection?.direct === false ? /\/p2p\/(\w+)\/p2p-circuit/.exec(connection.remoteAddr.toString())?.[1] : undefined
}

/**
 * Opens, accepts and forwards circuits with libp2p's circuit relay v2. A circuit is a pair of streams that a relay has joined. Its two
 * ends run Noise and admission over it as they do over TCP, so the relay can neither read it nor vouch for either end.
 *
 * The library is not registered as a transport or service. It is loaded when the first circuit is needed, which is never in a mesh without
 * NAT, and it sees only admitted, direct connections. Such a connection also serves as the peer's reservation.
 */
export class Circuits {
  readonly #directConnections: (peer: string) => Connection[]
  #components!: Components
  #client: Promise<Client> | undefined

  /** @param directConnections - returns the open, admitted and direct connections to a peer, newest first */
  constructor(directConnections: (peer: string) => Connection[]) {
    this.#directConnections = directConnections
  }

  /** Register this in libp2p's `services`, which is the only way to access its components. */
  readonly service = (components: Components): object => {
    this.#components = components
    return {}
  }

  /** Connects to `peer` through the relay at the other end of `relay`. The new connection has yet to be admitted. */
  async open(relay: Connection, peer: string, signal: AbortSignal): Promise<Connection> {
    const client = await this.#loadClient()
    const address = relay.remoteAddr.toString().includes('/p2p/')
      ? relay.remoteAddr
      : relay.remoteAddr.encapsulate(`/p2p/${relay.remotePeer}`)
    // The library would try to dial a relay whose connection has closed in the meantime.
    if (relay.status !== 'open') throw new Error('the connection to the relay has closed')
    return await client.dial(address.encapsulate(`/p2p-circuit/p2p/${peer}`), { signal, upgrader: this.#components.upgrader })
  }

  /** Handles a stream of {@link STOP_PROTOCOL}. */
  async accept(stream: Stream, connection: Connection): Promise<void> {
    await (await this.#loadClient()).onStop(stream, connection)
  }

  /**
   * Returns a handler for {@link HOP_PROTOCOL}, which makes this host a relay.
   *
   * @param peers - returns the peers that have an admitted connection
   */
  relayHandler({ connections = DEFAULT_MAX_CIRCUITS, bytesPerSecond }: RelayLimits, peers: () => string[]): StreamHandler {
    const throttle = bytesPerSecond === undefined ? undefined : new Throttle(bytesPerSecond)
    const requests = new Set<Stream>()
    const throttled = (connection: Connection) => ({
      remotePeer: connection.remotePeer,
      async newStream(protocol: string, options: NewStreamOptions) {
        const stream = await connection.newStream(protocol, options)
        throttle?.add(stream)
        return stream
      }
    })
    const load = async () => {
      const { circuitRelayServer } = await import('@libp2p/circuit-relay-v2')
      const components = this.#componentsWith({
        connectionManager: { getConnections: (peer: PeerId) => this.#directConnections(peer.toString()).map(throttled) },
        connectionGater: { denyOutboundRelayedConnection: () => requests.size > connections, denyInboundRelayReservation: () => true }
      })
      return circuitRelayServer()(components) as Server
    }
    let loading: Promise<Server> | undefined
    return async (stream, connection) => {
      requests.add(stream)
      stream.addEventListener('close', () => requests.delete(stream), { once: true })
      throttle?.add(stream)
      loading ??= load()
      const server = await loading
      server.reservations.clear()
      for (const { remotePeer, remoteAddr } of peers().flatMap(this.#directConnections)) {
        // The reservation has no limit and its signal never fires, so a circuit lasts as long as the two connections under it.
        server.reservations.set(remotePeer, { addr: remoteAddr, expiry: new Date(), signal: new AbortController().signal as never })
      }
      await server.onHop(stream, connection)
    }
  }

  #loadClient(): Promise<Client> {
    this.#client ??= import('@libp2p/circuit-relay-v2').then(({ circuitRelayTransport }) => {
      const components = this.#componentsWith({
        connectionManager: { getConnections: (peer: PeerId) => this.#directConnections(peer.toString()) },
        connectionGater: {},
        // The library would make a reservation with every relay that delivers a circuit, and announce its address.
        transportManager: { listen: async () => {} }
      })
      return circuitRelayTransport()(components) as Client
    })
    return this.#client
  }

  #componentsWith(replacements: object): Components {
    const { peerId, logger, events, peerStore, upgrader, addressManager } = this.#components
    return { peerId, logger, events, peerStore, upgrader, addressManager, ...replacements } as Components
  }
}
