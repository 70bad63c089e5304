import { noise } from '@chainsafe/libp2p-noise'
import { type Identify, identify } from '@libp2p/identify'
import type { Connection, IdentifyResult, Libp2p, PeerInfo, Stream, StreamMiddleware, StreamMuxerFactory } from '@libp2p/interface'
import { type Ping, ping } from '@libp2p/ping'
import { tcp } from '@libp2p/tcp'
import { yamux } from '@libp2p/yamux'
import { type Multiaddr, multiaddr } from '@multiformats/multiaddr'
import { createLibp2p } from 'libp2p'
import {
  AbortedError,
  AdmissionError,
  InUseError,
  InvalidParametersError,
  type Logger,
  NotDeliveredError,
  orAborted,
  silentLogger,
  systemClock,
  UnreachableError,
  VersionError
} from '../common/index.ts'
import {
  AdmissionGate,
  type Authority,
  type CertificateChain,
  type GateLimits,
  type RefusalListener,
  type RunCheck
} from './admission/index.ts'
import { coalescingEncrypter } from './coalescing-encrypter.ts'
import { dialable, enableParallelDialing } from './dialing.ts'
import { LocalDiscovery } from './discovery.ts'
import { scaledByLoad } from './overload.ts'
import { isLoopback, isTranslated, OwnAddresses } from './own-addresses.ts'
import { Circuits, HOP_PROTOCOL, type RelayLimits, relayOf, STOP_PROTOCOL } from './relay/circuits.ts'
import { RelayFallback, type RelayFallbackInit } from './relay/fallback.ts'
import { SharedPorts } from './relay/shared-ports.ts'

const MAX_CONNECTIONS = 4096
/** The number of peers discovered on the local network that are replayed to later subscribers. */
const MAX_FOUND = 256
/** The number of addresses that are tried for one peer. */
const MAX_ADDRESSES = 16
/** The timeout for dialing all addresses of a peer. */
const DIAL_TIMEOUT_MS = 15_000
/** The timeout for a single address. Some addresses of a machine are not reachable from here and never answer. */
const ADDRESS_TIMEOUT_MS = 5000
/** The timeout for opening a stream and for the identify protocol. */
const STREAM_TIMEOUT_MS = 5000
/** The maximum number of streams per protocol and connection. Individual protocols set lower limits. */
const MAX_STREAMS = 512

/** Settings of {@link createHost}. */
export interface HostInit {
  authority: Authority
  /** Multiaddrs to listen on; port 0 takes a free one. */
  listen: string[]
  /** Multiaddrs at which others reach this machine, announced before its own. Port 0 means the listening port. @default none */
  announce?: string[]
  /** Find other nodes on the local network. Always off when every listening address is loopback. @default false */
  mdns?: boolean
  /** Whether the node has yet to find its mesh. Until then its mDNS queries do not become less frequent. @default never */
  isWaiting?: () => boolean
  logger?: Logger
  limits?: Partial<GateLimits>
  /** Inbound connections are not admitted until this resolves, which gives the caller time to register its handlers. */
  hold?: Promise<unknown>
  /** Checks the runs of other nodes during admission. @default they are not checked */
  runs?: RunCheck
  /** Checks a peer's valid certificate further. @throws AdmissionError to refuse it, or UnreachableError if it cannot tell now */
  checkChain?: (chain: CertificateChain) => Promise<void>
  /** Offered before yamux with its standard window; both ends of a connection must know them. */
  streamMuxers?: ((components: any) => StreamMuxerFactory)[]
  /** Makes this host relay connections between the peers that it has admitted. @default it does not relay */
  relay?: RelayLimits
  /** Returns the relays to try for a peer that cannot be dialed directly. @default none */
  relaysOf?: RelayFallbackInit['relaysOf']
}

/** What a directly connected peer has reported through the identify protocol. */
export interface Observation {
  protocols: string[]
  /** Whether this host dialed the peer, and the peer sees the connection come from an address that is not this machine's. */
  translated: boolean
}

/** The peer that opened an inbound stream. */
export interface Remote {
  peer: string
  certificate: CertificateChain
  connection: Connection
}

/** Called for every stream of a protocol that an admitted peer opens. */
export type HostHandler = (stream: Stream, from: Remote) => void | Promise<void>

/** A libp2p node that allows no protocol except admission until a peer has been admitted. */
export interface Host {
  peer: string
  libp2p: Libp2p
  authority: Authority
  /** Returns the current multiaddrs, including this node's peer id. */
  addresses(): string[]
  /** Returns the multiaddrs of the listening interfaces, without a peer id. */
  listening(): string[]
  /** Serves `protocol` to admitted peers. @param options.maxInboundStreams - per connection, 512 by default */
  handle(protocol: string, handler: HostHandler, options?: { maxInboundStreams?: number }): Promise<void>
  unhandle(protocol: string): Promise<void>
  /**
   * Returns an admitted connection to `peer`, reusing an existing one if possible.
   *
   * @param addresses - the addresses to dial; if there are none, a connection must already exist
   * @param options.direct - neither use a relay nor return a relayed connection
   * @throws UnreachableError, AdmissionError
   */
  connect(peer: string | undefined, addresses: string[], options?: { signal?: AbortSignal; direct?: boolean }): Promise<Connection>
  /** Returns an admitted, open connection to `peer`, if there is one. It prefers a direct connection to a relayed one. */
  connection(peer: string): Connection | undefined
  /** Returns the peer id of the relay through which `peer` is connected, or undefined if it is connected directly or not at all. */
  relayOf(peer: string): string | undefined
  /** Returns what `peer` has reported on a direct connection that is still open. */
  observation(peer: string): Observation | undefined
  /** Resolves to the address from which the peer sees an admitted connection come, or to undefined if it does not say. */
  observedAddress(connection: Connection): Promise<Multiaddr | undefined>
  /** Lets callers that open connections of their own fall back to relays as `connect` does. */
  fallback: RelayFallback
  /** Opens the connections of a hole punch. */
  sharedPorts: SharedPorts
  /** Returns the certificate that a connected peer presented. */
  certificate(peer: string): CertificateChain | undefined
  /** Whether discovery on the local network is enabled. */
  discovers: boolean
  /** Makes mDNS queries frequent again for a while. Call it when the network may have changed. */
  rediscover(): void
  /** Resolves once both ends of `connection` have admitted each other. @throws AdmissionError */
  admission(connection: Connection): Promise<unknown>
  /** Peers with an admitted connection. */
  peers(): string[]
  /**
   * Opens a stream on an existing connection.
   *
   * @throws UnreachableError if there is no connection, VersionError if the peer does not support `protocol`, NotDeliveredError
   */
  openStream(peer: string, protocol: string, options?: { signal?: AbortSignal }): Promise<Stream>
  /** Calls back when the first connection to a peer is admitted and when the last one closes. @returns a function that unsubscribes */
  onPeer(callback: (peer: string, connected: boolean, certificate: CertificateChain) => void): () => void
  /** Calls back when either side refuses the other. @returns a function that unsubscribes */
  onRefused(callback: RefusalListener): () => void
  /** Calls back for each node discovered on the local network, including earlier discoveries. @returns a function that unsubscribes */
  onDiscovered(callback: (peer: string, addresses: string[]) => void): () => void
  /** Closes every connection to `peer`. */
  disconnect(peer: string): Promise<void>
  stop(): Promise<void>
}

interface Tracked {
  connections: Connection[]
  certificate: CertificateChain
}

/**
 * Starts a libp2p node with TCP, Noise, yamux, identify, ping and optionally mDNS.
 *
 * @throws InUseError if a port is in use
 * @throws InvalidParametersError if an address is invalid
 */
export async function createHost(init: HostInit): Promise<Host> {
  const { authority } = init
  const log = (init.logger ?? silentLogger).child('host')
  const peers = new Map<string, Tracked>()
  const dials = new Map<string, Promise<Connection>>()
  const observations = new WeakMap<Connection, Observation>()
  const identifications = new WeakMap<Connection, Promise<IdentifyResult | undefined>>()
  const directConnections = (peer: string) => peers.get(peer)?.connections.filter(c => c.direct && c.status === 'open') ?? []
  const circuits = new Circuits(peer => directConnections(peer).reverse())
  const sharedPorts = new SharedPorts()
  const peerCallbacks = new Set<Parameters<Host['onPeer']>[0]>()
  const refusedCallbacks = new Set<Parameters<Host['onRefused']>[0]>()
  const discoveredCallbacks = new Set<Parameters<Host['onDiscovered']>[0]>()

  const gate = new AdmissionGate({
    authority,
    log,
    limits: init.limits,
    hold: init.hold,
    runs: init.runs,
    checkChain: init.checkChain,
    onAdmitted: (connection, admitted) => {
      if (admitted.issued !== undefined) adopt(admitted.issued)
      track(connection, admitted.chain)
    },
    onRefused: (...refusal) => {
      for (const callback of refusedCallbacks) callback(...refusal)
    }
  })

  function adopt(bytes: Uint8Array): void {
    try {
      authority.adopt(bytes)
    } catch (error) {
      log.warn(`a member issued an invalid certificate: ${(error as Error).message}`)
    }
  }

  function track(connection: Connection, certificate: CertificateChain): void {
    const peer = connection.remotePeer.toString()
    if (connection.status !== 'open') return
    const tracked = peers.get(peer) ?? { connections: [], certificate }
    tracked.certificate = certificate
    tracked.connections.push(connection)
    peers.set(peer, tracked)
    connection.addEventListener('close', () => {
      const index = tracked.connections.indexOf(connection)
      if (index >= 0) tracked.connections.splice(index, 1)
      if (tracked.connections.length > 0 || peers.get(peer) !== tracked) return
      peers.delete(peer)
      for (const callback of peerCallbacks) callback(peer, false, certificate)
    })
    const isFirst = tracked.connections.length === 1
    if (isFirst) for (const callback of peerCallbacks) callback(peer, true, certificate)
    // A node chooses its relays by what other nodes report, and any one of its connections to them may be the one that lasts.
    const betweenNodes = certificate.leaf.role === 'node' && authority.chain()?.leaf.role === 'node'
    if (connection.direct && (isFirst || betweenNodes)) void identifyPeer(connection)
  }

  /** Runs the identify protocol once for each connection, because a peer refuses a second request while it answers the first. */
  function identification(connection: Connection): Promise<IdentifyResult | undefined> {
    const answer =
      identifications.get(connection) ??
      libp2p.services.identify.identify(connection, { signal: AbortSignal.timeout(STREAM_TIMEOUT_MS) }).catch(() => undefined)
    identifications.set(connection, answer)
    return answer
  }

  /** Learns which protocols a peer supports, and at which address it has reached this node or sees it. */
  async function identifyPeer(connection: Connection): Promise<void> {
    // After a failure, this node's addresses keep their order and the peer is not chosen as a relay. Neither needs a report.
    const answer = await identification(connection)
    if (answer === undefined) return
    const { protocols, observedAddr } = answer
    const inbound = connection.direction === 'inbound'
    if (inbound && observedAddr !== undefined) own.reachedAt(observedAddr)
    observations.set(connection, { protocols, translated: !inbound && observedAddr !== undefined && isTranslated(observedAddr) })
  }

  const found = new Map<string, string[]>()
  const own = new OwnAddresses(
    authority.identity.peer,
    (init.announce ?? []).map(address => checkAddress(address).toString())
  )
  const discovered = ({ id, multiaddrs }: PeerInfo): void => {
    const [peer, addresses] = [id.toString(), multiaddrs.map(String)]
    if (found.has(peer) || found.size < MAX_FOUND) found.set(peer, addresses)
    for (const callback of discoveredCallbacks) callback(peer, addresses)
  }
  const reportMove = (answer: PeerInfo): void => {
    const known = found.get(answer.id.toString())
    if (known !== undefined && answer.multiaddrs.some(address => !known.includes(address.toString()))) discovered(answer)
  }
  const { isWaiting = () => false } = init
  const discovery = discovers(init)
    ? new LocalDiscovery({ clock: systemClock, isWaiting, peer: authority.identity.peer, addresses: own.announced, onAnswer: reportMove })
    : undefined
  const libp2p = await startLibp2p(init, gate, own, { circuits, sharedPorts }, discovery, event => discovered(event.detail))
  await gate.attach(libp2p)
  discovery?.schedule.start()
  // Otherwise the id of every unauthenticated peer would stay in libp2p's peer store. A failed deletion only leaves one entry behind.
  libp2p.addEventListener('peer:disconnect', event => void libp2p.peerStore.delete(event.detail).catch(() => {}))

  const connection = (peer: string) => {
    const all = peers.get(peer)?.connections
    return all?.find(c => c.direct && c.status === 'open') ?? all?.find(c => c.status === 'open')
  }

  const fallback = new RelayFallback({
    relaysOf: init.relaysOf ?? (() => []),
    connectThrough: async (relay, peer, signal) =>
      await circuits.open(await host.connect(relay.peer, relay.addresses, { signal, direct: true }), peer, signal)
  })

  async function dial(peer: string | undefined, addresses: Multiaddr[], onlyDirect: boolean): Promise<Connection> {
    let opened: Connection
    try {
      // A joining node forces a new connection. A member may have dialed it first, but only the listening side can issue a certificate.
      const direct = (signal: AbortSignal) => libp2p.dial(addresses, { signal, force: authority.chain() === undefined })
      const signal = AbortSignal.timeout(DIAL_TIMEOUT_MS)
      opened = await (peer === undefined || onlyDirect
        ? direct(signal)
        : fallback.dial(peer, addresses, direct, signal, () => connection(peer)))
    } catch (error) {
      throw new UnreachableError(`${peer ?? addresses[0]} does not answer at ${addresses.join(', ')}: ${dialReason(error)}`, {
        cause: error
      })
    }
    await gate.admission(opened)
    return opened
  }

  const host: Host = {
    peer: authority.identity.peer,
    libp2p,
    authority,
    addresses: () => libp2p.getMultiaddrs().map(a => a.toString()),
    listening: () => own.listening(),
    async handle(protocol, handler, options = {}) {
      const onStream = (stream: Stream, connection: Connection) => {
        const certificate = gate.chain(connection)
        if (certificate === undefined) return stream.abort(new AdmissionError('not admitted'))
        return handler(stream, { peer: connection.remotePeer.toString(), certificate, connection })
      }
      const limit = options.maxInboundStreams ?? MAX_STREAMS
      await libp2p.handle(protocol, onStream, { maxInboundStreams: limit, maxOutboundStreams: limit, force: true })
    },
    unhandle: protocol => libp2p.unhandle(protocol),
    async connect(peer, addresses, options = {}) {
      if (options.signal?.aborted) throw new AbortedError(`dialing ${peer ?? addresses[0]} was aborted`)
      const existing = peer === undefined ? undefined : connection(peer)
      const { direct = false } = options
      if (existing !== undefined && (existing.direct || !direct)) return existing
      const targets = dialable(peer, addresses.slice(0, MAX_ADDRESSES))
      if (targets.length === 0) throw new UnreachableError(`no address of ${peer ?? 'the peer'} is known`)
      const key = `${peer ?? targets.join()}${direct ? ' directly' : ''}`
      // All callers for the same peer share one dial, so no single caller's signal may cancel it.
      const dialing = dials.get(key) ?? dial(peer, targets, direct).finally(() => dials.delete(key))
      dials.set(key, dialing)
      return await orAborted(dialing, `dialing ${key}`, options.signal)
    },
    connection,
    relayOf: peer => relayOf(connection(peer)),
    observation(peer) {
      const all = directConnections(peer).flatMap(c => observations.get(c) ?? [])
      return all.find(({ translated }) => translated) ?? all[0]
    },
    observedAddress: async opened => (await identification(opened))?.observedAddr,
    fallback,
    sharedPorts,
    admission: opened => gate.admission(opened),
    certificate: peer => peers.get(peer)?.certificate,
    discovers: discovery !== undefined,
    rediscover: () => discovery?.schedule.reset(),
    peers: () => Array.from(peers.keys()),
    async openStream(peer, protocol, options = {}) {
      const open = connection(peer)
      if (open === undefined) throw new UnreachableError(`there is no connection to ${peer}`)
      const signal = AbortSignal.any([AbortSignal.timeout(scaledByLoad(STREAM_TIMEOUT_MS)), ...(options.signal ? [options.signal] : [])])
      try {
        return await open.newStream(protocol, { signal, maxOutboundStreams: MAX_STREAMS })
      } catch (error) {
        if ((error as Error).name === 'UnsupportedProtocolError') {
          throw new VersionError(`${peer} does not speak ${protocol}; run the same release on both machines`, { cause: error })
        }
        if (options.signal?.aborted) throw new AbortedError(`opening ${protocol} to ${peer} was aborted`, { cause: error })
        throw new NotDeliveredError(`${peer} did not accept a stream for ${protocol}: ${(error as Error).message}`, { cause: error })
      }
    },
    onPeer: callback => subscribe(peerCallbacks, callback),
    onRefused: callback => subscribe(refusedCallbacks, callback),
    onDiscovered(callback) {
      for (const [peer, addresses] of found) callback(peer, addresses)
      return subscribe(discoveredCallbacks, callback)
    },
    async disconnect(peer) {
      await Promise.all(Array.from(peers.get(peer)?.connections ?? [], c => c.close().catch(() => c.abort(new Error('disconnected')))))
    },
    async stop() {
      discovery?.schedule.stop()
      gate.stop()
      await libp2p.stop()
      own.stop()
    }
  }
  await host.handle(STOP_PROTOCOL, (stream, from) => circuits.accept(stream, from.connection))
  if (init.relay !== undefined) {
    const forward = circuits.relayHandler(init.relay, host.peers)
    await host.handle(HOP_PROTOCOL, (stream, from) => forward(stream, from.connection))
  }
  return host
}

async function startLibp2p(
  init: HostInit,
  gate: AdmissionGate,
  own: OwnAddresses,
  { circuits, sharedPorts }: { circuits: Circuits; sharedPorts: SharedPorts },
  discovery: LocalDiscovery | undefined,
  onDiscovery: (event: CustomEvent<PeerInfo>) => void
): Promise<Libp2p<{ identify: Identify; ping: Ping }>> {
  const listen = init.listen.map(address => checkAddress(address).toString())
  try {
    const libp2p = await createLibp2p({
      start: false,
      privateKey: init.authority.identity.privateKey,
      addresses: { listen, announceFilter: own.announced },
      transports: [tcp({ inboundSocketInactivityTimeout: 0, outboundSocketInactivityTimeout: 0 } as object)],
      connectionEncrypters: [coalescingEncrypter(noise())],
      // A paused reader must be able to buffer a whole window, and libp2p resets a stream that has more than 4 MiB unread.
      streamMuxers: [...(init.streamMuxers ?? []), yamux({ streamOptions: { maxStreamWindowSize: 2 ** 20 } })],
      connectionGater: gate.gater,
      peerDiscovery: discovery === undefined ? [] : [discovery.service],
      connectionManager: {
        // The defaults (5 per second, 10 pending) are too low: many peers restart at once, and several nodes can share a host. The
        // admission gate limits unauthenticated connections instead.
        inboundConnectionThreshold: 256,
        maxIncomingPendingConnections: 256,
        maxConnections: MAX_CONNECTIONS,
        maxParallelDials: 32,
        dialTimeout: DIAL_TIMEOUT_MS,
        // `enableParallelDialing` sets the shorter limit of an address.
        addressDialTimeout: DIAL_TIMEOUT_MS,
        reconnectRetries: 0
      },
      // The membership protocol detects failures. A ping that a busy node answers late must not close a connection.
      connectionMonitor: { enabled: false },
      services: {
        // Otherwise identify would run before admission and be refused.
        identify: identify({ runOnConnectionOpen: false }),
        ping: ping(),
        gate: (components: { registrar: Registrar }) => installMiddleware(components.registrar, gate.middleware),
        addresses: own.service,
        circuits: circuits.service,
        sharedPorts: sharedPorts.service
      }
    })
    // Subscribe before starting: peers answer immediately, and libp2p reports each peer only once.
    libp2p.addEventListener('peer:discovery', onDiscovery)
    enableParallelDialing(libp2p, ADDRESS_TIMEOUT_MS)
    await libp2p.start()
    // libp2p does not report an error if all IPv4 addresses work and no IPv6 address does.
    const ipv6Addresses = listen.filter(address => address.startsWith('/ip6/'))
    if (ipv6Addresses.length > 0 && !own.listening().some(address => address.startsWith('/ip6/'))) {
      await libp2p.stop()
      throw new InUseError(
        `this machine cannot listen on ${ipv6Addresses.join(', ')}: the port is in use, or there is no IPv6; give another --listen`
      )
    }
    return libp2p
  } catch (error) {
    const message = (error as Error).message
    if (message.includes('EADDRINUSE')) {
      const address = listen.find(a => message.includes(a)) ?? listen.join(', ')
      throw new InUseError(`the address ${address} is in use; give another --listen`, { cause: error })
    }
    if (/EADDRNOTAVAIL|EACCES|UnsupportedListen|failed to be listened/.test(message)) {
      throw new InvalidParametersError(`this machine cannot listen on ${listen.join(', ')}; give another --listen`, { cause: error })
    }
    throw error
  }
}

interface Registrar {
  getMiddleware(protocol: string): StreamMiddleware[]
}

/**
 * Puts `middleware` in front of every protocol. `registrar.use` only covers one protocol, and libp2p 3.3 appends each stream's handler to
 * the array that it was given, so the second stream would run two handlers. Returning a new array each time avoids that.
 */
function installMiddleware(registrar: Registrar, middleware: StreamMiddleware): object {
  registrar.getMiddleware = () => [middleware]
  return {}
}

/** @throws InvalidParametersError if `address` is not a multiaddr */
export function checkAddress(address: string): Multiaddr {
  try {
    return multiaddr(address)
  } catch (error) {
    throw new InvalidParametersError(`'${address}' is not a multiaddr; it looks like /ip4/0.0.0.0/tcp/4001`, { cause: error })
  }
}

function discovers(init: HostInit): boolean {
  return init.mdns === true && !init.listen.every(isLoopback)
}

function dialReason(error: unknown): string {
  const inner = error instanceof AggregateError ? (error.errors.at(-1) as Error) : (error as Error)
  const code = (inner as NodeJS.ErrnoException).code ?? ((inner as Error).cause as NodeJS.ErrnoException | undefined)?.code
  if (code === 'ECONNREFUSED') return 'connection refused'
  return inner.name === 'TimeoutError' || inner.name === 'AbortError' ? 'no answer' : inner.message
}

function subscribe<T>(set: Set<T>, callback: T): () => void {
  set.add(callback)
  return () => set.delete(callback)
}
