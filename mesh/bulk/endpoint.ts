import type { Connection, Libp2p, Stream } from '@libp2p/interface'
import type { Multiaddr } from '@multiformats/multiaddr'
import {
  AbortedError,
  GradmeshError,
  InvalidParametersError,
  type Logger,
  MalformedError,
  orAborted,
  silentLogger,
  UnreachableError,
  VersionError
} from '../../common/index.ts'
import { dialable } from '../dialing.ts'
import { echo, PROBE_BYTES } from '../echo.ts'
import type { RelayFallback } from '../relay/fallback.ts'
import type { HolePuncher } from '../relay/hole-puncher.ts'
import { ipOf, onlyIp } from './addresses.ts'
import type { BulkChannel, BulkEndpoint, DataConnection, DataConnectionFactory } from './channel/channel.ts'
import type { ExtraLinkFactory } from './channel/extra-links.ts'
import { encodeFrame, FrameType, RefuseReason } from './channel/frames.ts'
import { handshakeSink } from './channel/handshake.ts'
import type { KeepaliveOptions } from './channel/keepalive.ts'
import { type Dialer, Link, type LinkContext, refuse } from './channel/link.ts'
import { shield } from './channel/shield.ts'
import { type FastTransport, type TransportListener, TransportUpgrade } from './channel/transport-upgrade.ts'
import { Wire } from './channel/wire.ts'
import {
  BULK_PROTOCOL,
  CONNECT_TIMEOUT_MS,
  MAX_CANDIDATE_LENGTH,
  MAX_CANDIDATES,
  MAX_PENDING,
  MAX_PENDING_PER_PEER,
  PENDING_TIMEOUT_MS
} from './limits.ts'
import { fastestFirst, speedOf } from './network-devices.ts'
import { interfaceTo } from './reads/interfaces.ts'
import { connectIncomingPipe, DataConnectionListener, openDataConnection, outgoingPipe } from './transports/tcp/data-connection.ts'
import { StreamPipe } from './transports/tcp/stream-pipe.ts'

/** The settings of an endpoint. The defaults are in `limits.ts`. */
export interface BulkEndpointOptions extends KeepaliveOptions {
  /** How long an inbound stream may stay pending, in milliseconds (see {@link PENDING_TIMEOUT_MS}). @default 15000 */
  pendingTimeoutMs?: number
  /** How long a dial may take until the peer accepts it, in milliseconds. @default 20000 */
  connectTimeout?: number
  /** Resolves when both ends of a dialed connection have admitted each other. Pass a mesh host's `admission`. @default no wait */
  admitted?(connection: Connection): Promise<unknown>
  /** Returns a connection on which a channel opens its stream, and which outlives the channel. @default each channel dials its own */
  sharedConnection?(peer: string): Promise<Connection>
  /** The libp2p protocol id, which tells the endpoints of one host apart. @default BULK_PROTOCOL */
  protocol?: string
  /** What the channels carry, for the log. @default 'gradients' */
  carries?: string
  /** Reaches peers behind NAT through relays. Pass a mesh host's `fallback`. @default direct connections only */
  fallback?: RelayFallback
  /** Tries to replace a relayed connection with a direct one before a channel opens on it. @default it stays relayed */
  puncher?: HolePuncher
  /** Whether channels move from their libp2p stream to data connections (see `transports/tcp/data-connection.ts`). @default true */
  lanes?: boolean
  /** The transports to prefer to the stream (see {@link availableTransports}). @default none */
  transports?: readonly FastTransport[]
  /** Called when a channel changes its transport. `reason` says why a faster transport was abandoned. */
  onTransportChange?(peer: string, kind: BulkChannel['kind'], reason?: Error): void
  /** Is told how a channel crosses a NAT, and warned when a data connection cannot be established. */
  logger?: Logger
  /** The first and last port on which to accept data connections. @default any free port */
  ports?: readonly [number, number]
  /** The addresses that the host listens on, if it also announces others. Data connections are accepted on the same IP address. */
  listening?: readonly Multiaddr[]
}

/** The endpoints of a host share one port for data connections, so that a firewall needs no further rule. They close together. */
const listeners = new WeakMap<Libp2p, DataConnectionListener>()

/** Creates an endpoint on a started host and registers the bulk protocol there. A host can have one endpoint for each protocol id. */
export function createBulkEndpoint(host: Libp2p, options: BulkEndpointOptions = {}): BulkEndpoint {
  return new StreamEndpoint(host, options)
}

class StreamEndpoint implements BulkEndpoint, LinkContext {
  readonly self: string
  readonly connectTimeout: number
  readonly #host: Libp2p
  readonly #options: BulkEndpointOptions
  readonly #registered: Promise<void>
  readonly #links = new Map<string, Link>()
  readonly #callbacks = new Set<(channel: BulkChannel) => void>()
  /** Inbound streams that have been neither accepted nor refused. */
  readonly #pending = new Map<Wire, { peer: string; timer: NodeJS.Timeout }>()
  /** The libp2p connection under each wire. */
  readonly #connections = new WeakMap<Wire, Connection>()
  /** The connections that were dialed for channels. */
  readonly #dialed = new WeakSet<Connection>()
  /** The wire of each relayed channel, by peer. */
  readonly #relayed = new Map<string, Wire>()
  readonly #upgrades = new Set<TransportUpgrade>()
  readonly #extraLinks = new Map<string, ExtraLinkFactory>()
  /** The data connection factory of each channel that can have data connections, by peer. */
  readonly #factories = new Map<string, { factory: DataConnectionFactory; upgrade: TransportUpgrade }>()
  readonly #protocol: string
  #predicate: (peer: string) => boolean = () => false
  #ordered: { from: string; addresses: Multiaddr[] } | undefined
  readonly #loggedInterfaces = new Set<string>()
  #lastAttempt = 0
  #dormant = false
  #closed = false

  constructor(host: Libp2p, options: BulkEndpointOptions) {
    this.#host = host
    this.#options = options
    this.self = host.peerId.toString()
    this.connectTimeout = options.connectTimeout ?? CONNECT_TIMEOUT_MS
    this.#protocol = options.protocol ?? BULK_PROTOCOL
    this.#registered = host.handle(this.#protocol, (stream, connection) => this.#onStream(stream, connection), {
      maxInboundStreams: 4,
      maxOutboundStreams: 4
    })
    // dial() and close() await this promise and report its error.
    this.#registered.catch(() => {})
  }

  async connect(peer: string, candidates: string[], options: { signal?: AbortSignal } = {}): Promise<BulkChannel> {
    if (this.#closed) throw new UnreachableError('bulk: this endpoint was closed', { retryable: false })
    if (peer === this.self) throw new InvalidParametersError('bulk: a trainer cannot open a channel to itself')
    if (!this.#predicate(peer)) {
      throw new InvalidParametersError(`bulk: ${peer} is not in the group this endpoint allows; call allow() for its generation first`)
    }
    const open = this.channel(peer)
    if (open) return open
    if (this.#options.sharedConnection === undefined) parseCandidates(peer, candidates)
    return this.#link(peer).connect(candidates, options.signal)
  }

  onChannel(callback: (channel: BulkChannel) => void): () => void {
    this.#callbacks.add(callback)
    return () => this.#callbacks.delete(callback)
  }

  channel(peer: string): BulkChannel | undefined {
    return this.#links.get(peer)?.channel
  }

  isRelayed(peer: string): boolean {
    return this.#relayed.has(peer)
  }

  lanes(peer: string): DataConnectionFactory | undefined {
    const entry = this.#factories.get(peer)
    return entry?.upgrade.streamOnly ? entry.factory : undefined
  }

  extraLinks(peer: string): ExtraLinkFactory | undefined {
    return this.#extraLinks.get(peer)
  }

  async probe(peer: string, candidates: string[], { signal }: { signal: AbortSignal }): Promise<void> {
    const addresses = parseCandidates(peer, candidates)
    let connection: Connection | undefined
    try {
      connection = await this.#open(peer, addresses, signal)
      await orAborted(Promise.resolve(this.#options.admitted?.(connection)), 'waiting for admission', signal)
      await echo(connection, PROBE_BYTES, signal)
    } catch (error) {
      connection?.abort(error as Error)
      const reason = signal.aborted ? 'no answer' : (error as Error).message
      const stage = connection === undefined ? 'cannot connect to' : 'large packets do not get through to'
      throw new UnreachableError(`bulk: ${stage} ${peer}: ${reason}`, { cause: error })
    }
    // libp2p merges simultaneous dials to one peer, so a channel may have been given the same connection.
    if (!this.#dialed.has(connection)) connection.close().catch(error => connection.abort(error))
  }

  allow(predicate: (peer: string) => boolean, { dormant = false } = {}): void {
    this.#predicate = predicate
    this.#dormant = dormant
    for (const link of [...this.#links.values()]) link.decide()
  }

  renew(): void {
    for (const upgrade of this.#upgrades) upgrade.renew()
  }

  endpoints(): string[] {
    const addresses = this.#host.getMultiaddrs()
    // Each heartbeat calls this, and a driver may ask its adapter for the speed.
    if (this.#ordered?.from !== addresses.join()) this.#ordered = { from: addresses.join(), addresses: fastestFirst(addresses) }
    return this.#ordered.addresses.map(address => address.toString())
  }

  async close(): Promise<void> {
    if (this.#closed) return
    this.#closed = true
    this.#callbacks.clear()
    await Promise.all([...this.#links.values()].map(link => link.close()))
    const listener = listeners.get(this.#host)
    listeners.delete(this.#host)
    await listener?.close()
    await this.#registered
    await this.#host.unhandle(this.#protocol)
  }

  allowed(peer: string): boolean {
    return !this.#closed && this.#predicate(peer)
  }

  nextAttempt(): number {
    this.#lastAttempt = Math.max(this.#lastAttempt + 1, Date.now())
    return this.#lastAttempt
  }

  opened(channel: BulkChannel): void {
    for (const callback of [...this.#callbacks]) shield(() => callback(channel))
  }

  decided(peer: string, wire: Wire): void {
    this.#forget(wire)
    const { logger = silentLogger, fallback, puncher, carries = 'gradients' } = this.#options
    const connection = this.#connections.get(wire)!
    const relayed = connection.direct === false
    const punched = puncher?.isPunched(connection) ?? false
    if (relayed) {
      this.#relayed.set(peer, wire)
      logger.info(`the channel to ${peer} runs through a relay`)
    } else if (punched) logger.info(`the channel to ${peer} is direct, by hole punching`)
    const lanes = this.#options.lanes !== false && !relayed && !punched
    const ip = ipOf(connection.remoteAddr)
    if (ip && this.#options.sharedConnection === undefined) void this.#logInterface(ip)
    const giveUp = () => {
      if (this.#factories.get(peer)?.upgrade === upgrade) this.#factories.delete(peer)
    }
    wire.onOffer = offer => {
      if (!lanes || !ip) return
      connectIncomingPipe(ip, offer).then(wire.receiveOver.bind(wire), async error => {
        giveUp()
        if (wire.ended) return
        if (await fallback?.hasRelays(peer))
          logger.info(`${carries} from ${peer} arrive without a data connection, because it is behind NAT`)
        else logger.warn(`${carries} from ${peer} arrive more slowly without a data connection: ${error.message}`)
      })
    }
    const onFirstUse = () => void (lanes && this.#offerDataConnection(wire))
    const onChange: TransportListener = (kind, reason) => this.#options.onTransportChange?.(peer, kind, reason)
    const { transports = [] } = this.#options
    const upgrade = new TransportUpgrade({ wire, peer, first: this.self < peer, transports, dormant: this.#dormant, onChange, onFirstUse })
    this.#upgrades.add(upgrade)
    this.#extraLinks.set(peer, upgrade.extraLinks)
    if (lanes && ip) {
      const factory: DataConnectionFactory = {
        offer: taken => this.#offer(taken),
        connect: (offer, signal) => openDataConnection(ip, offer, signal),
        giveUp
      }
      this.#factories.set(peer, { factory, upgrade })
    }
    wire.onEnd(() => {
      giveUp()
      if (this.#relayed.get(peer) === wire) this.#relayed.delete(peer)
      this.#upgrades.delete(upgrade)
      if (this.#extraLinks.get(peer) === upgrade.extraLinks) this.#extraLinks.delete(peer)
      upgrade.end()
    })
  }

  async #logInterface(ip: string): Promise<void> {
    const { logger, carries = 'gradients' } = this.#options
    const name = logger && (await interfaceTo(ip))
    if (name === undefined || this.#loggedInterfaces.has(name)) return
    this.#loggedInterfaces.add(name)
    const { isPhysical, megabits } = speedOf(name)
    logger?.info(`over TCP, ${carries} take the interface ${name}${isPhysical && megabits > 0 ? ` (${megabits / 1000} Gbit/s)` : ''}`)
  }

  /** Each side offers a data connection to send on, and the other side connects. If that fails, that direction stays on the stream. */
  async #offerDataConnection(wire: Wire): Promise<void> {
    const offer = await this.#offer(connection => wire.sendOver(outgoingPipe(connection)))
    // The offer contains keys, so it must go over the encrypted stream and never over a ring.
    if (offer) wire.sendNow(encodeFrame(FrameType.offer, 0, 0, offer))
  }

  #offer(taken: (connection: DataConnection) => void): Promise<Uint8Array | undefined> {
    if (this.#closed) return Promise.resolve(undefined)
    const listener =
      listeners.get(this.#host) ??
      new DataConnectionListener({
        host: onlyIp(this.#options.listening ?? this.#host.getMultiaddrs()),
        ports: this.#options.ports
      })
    listeners.set(this.#host, listener)
    return listener.offer(taken)
  }

  #forget(wire: Wire): void {
    clearTimeout(this.#pending.get(wire)?.timer)
    this.#pending.delete(wire)
  }

  empty(link: Link): void {
    if (this.#links.get(link.peer) === link) this.#links.delete(link.peer)
  }

  async dial(peer: string, candidates: string[], attempt: number, signal: AbortSignal, dialer: Dialer): Promise<void> {
    await this.#registered
    const { puncher, sharedConnection, fallback } = this.#options
    const ownsConnection = sharedConnection === undefined
    const opened = await (sharedConnection?.(peer) ?? this.#open(peer, parseCandidates(peer, candidates), signal))
    const mayPunch = !opened.direct && puncher !== undefined && (await fallback?.hasRelays(peer))
    const connection = mayPunch ? await puncher.replace(opened, signal) : opened
    this.#dialed.add(connection)
    let accepted = false
    try {
      const stream = await this.#newStream(peer, connection, signal)
      await new Promise<void>((resolve, reject) => {
        const wire: Wire = new Wire(
          peer,
          new StreamPipe(stream, connection),
          handshakeSink(peer, {
            accept: staleUpTo => {
              accepted = true
              resolve()
              dialer.accepted(wire, staleUpTo)
            },
            refuse: reason => {
              resolve()
              dialer.refused(reason)
            },
            end: reject
          }),
          this.#options
        )
        this.#connections.set(wire, connection)
        if (ownsConnection)
          wire.onEnd(error => (error ? connection.abort(error) : connection.close().catch(reason => connection.abort(reason))))
        signal.addEventListener('abort', () => accepted || wire.fail(signal.reason), { once: true })
        wire.control(encodeFrame(FrameType.hello, 0, attempt))
      })
    } finally {
      if (!accepted && ownsConnection) connection.close().catch(error => connection.abort(error))
    }
  }

  /** Dials a new connection to `peer`. A trainer's channel never shares a connection with control traffic. */
  async #open(peer: string, addresses: Multiaddr[], signal: AbortSignal): Promise<Connection> {
    try {
      const direct = (signal: AbortSignal) => this.#host.dial(addresses, { signal, force: true })
      const connection = await (this.#options.fallback?.dial(peer, addresses, direct, signal) ?? direct(signal))
      if (connection.remotePeer.toString() !== peer) {
        connection.abort(new Error('another peer answered'))
        throw new UnreachableError(`bulk: a different peer answered at the address of ${peer}`)
      }
      return connection
    } catch (error) {
      throw unreachable(peer, error, signal)
    }
  }

  /** Opens the bulk stream on a new connection, after both sides have admitted each other. */
  async #newStream(peer: string, connection: Connection, signal: AbortSignal): Promise<Stream> {
    try {
      await this.#options.admitted?.(connection)
      return await connection.newStream(this.#protocol, { signal })
    } catch (error) {
      if ((error as Error).name === 'UnsupportedProtocolError') {
        throw new VersionError(`bulk: ${peer} does not support ${this.#protocol}; run the same release on both machines`, { cause: error })
      }
      throw unreachable(peer, error, signal)
    }
  }

  #onStream(stream: Stream, connection: Connection): void {
    const peer = connection.remotePeer.toString()
    const wire: Wire = new Wire(
      peer,
      new StreamPipe(stream, connection),
      handshakeSink(peer, {
        hello: attempt => {
          const { fallback } = this.#options
          if (connection.direct !== false || fallback === undefined) return this.#hello(peer, wire, attempt)
          // The peer cannot dial this trainer, but the other direction may work. This side dials too, so its result will be known soon.
          void fallback.isDialable(peer).then(isDialable => {
            if (wire.ended) return
            if (isDialable) refuse(wire, RefuseReason.duplicate)
            else this.#hello(peer, wire, attempt)
          })
        },
        end: () => this.#links.get(peer)?.gone(wire)
      }),
      this.#options
    )
    this.#connections.set(wire, connection)
    let fromPeer = 0
    for (const other of this.#pending.values()) if (other.peer === peer) fromPeer++
    if (this.#pending.size >= MAX_PENDING || fromPeer >= MAX_PENDING_PER_PEER) {
      refuse(wire, RefuseReason.overloaded)
      return
    }
    const timer = setTimeout(() => {
      const link = this.#links.get(peer)
      if (link?.holds(wire)) link.expire(wire)
      else wire.fail(new UnreachableError(`bulk: ${peer} opened a stream but sent no handshake`))
    }, this.#options.pendingTimeoutMs ?? PENDING_TIMEOUT_MS)
    timer.unref()
    this.#pending.set(wire, { peer, timer })
    wire.onEnd(error => {
      this.#forget(wire)
      // After a graceful close, the dialer closes the connection.
      if (error instanceof MalformedError) connection.abort(error)
    })
  }

  #hello(peer: string, wire: Wire, attempt: number): void {
    if (this.#closed) refuse(wire, RefuseReason.closed)
    else this.#link(peer).hello(wire, attempt)
  }

  #link(peer: string): Link {
    let link = this.#links.get(peer)
    if (!link) {
      link = new Link(peer, this)
      this.#links.set(peer, link)
    }
    return link
  }
}

/** Returns the usable candidates as addresses that include the peer id, so that the libp2p handshake verifies who answers. */
function parseCandidates(peer: string, candidates: string[]): Multiaddr[] {
  const bounded = candidates.slice(0, MAX_CANDIDATES).filter(candidate => candidate.length <= MAX_CANDIDATE_LENGTH)
  const addresses = dialable(peer, bounded)
  if (addresses.length === 0) {
    throw new InvalidParametersError(`bulk: none of the ${candidates.length} candidate addresses is a valid address of ${peer}`)
  }
  return addresses
}

function unreachable(peer: string, error: unknown, signal: AbortSignal): Error {
  if (signal.aborted && signal.reason instanceof GradmeshError) return signal.reason
  if (error instanceof GradmeshError) return error
  const message = error instanceof Error ? error.message : String(error)
  if (signal.aborted) return new AbortedError(`bulk: connecting to ${peer} was aborted`, { cause: error })
  return new UnreachableError(`bulk: ${peer} cannot be reached at any of its addresses: ${message}`, { cause: error })
}
