import type { Socket } from 'node:net'
import type { Connection, MultiaddrConnection, Transport, Upgrader } from '@libp2p/interface'
import type { Multiaddr } from '@multiformats/multiaddr'
import { pause, systemClock, UnreachableError } from '../../common/index.ts'

/**
 * How long two peers try to connect to each other. It allows for a lost packet on each side, which TCP resends after a second. It does not
 * grow with the machine's load, because the kernel completes the TCP handshake.
 */
const CONNECT_TIMEOUT_MS = 3000
/** The longest pause after a refused attempt. The pauses are random, so that two peers do not keep missing each other. */
const MAX_RETRY_DELAY_MS = 100

interface Components {
  upgrader: Upgrader
  transportManager: { dialTransportForMultiaddr(address: Multiaddr): Transport | undefined }
}

type Upgrade<T> = (socket: MultiaddrConnection, options: { signal: AbortSignal }) => Promise<T>

/**
 * Opens several TCP connections from one local port, which an ordinary NAT maps to one public port. Node.js allows that only for a port on
 * which nothing listens. Each socket goes through libp2p's upgrader, so Noise and admission apply to it as to any other.
 */
export class SharedPorts {
  /** The timelines of punched sockets. A timeline is the only object that a socket and its connection have in common. */
  readonly #punched = new WeakSet<object>()
  #components!: Components

  /** Register this in libp2p's `services`, which is the only way to access its components. */
  readonly service = (components: Components): object => {
    this.#components = components
    return {}
  }

  /** Connects to `address` from a free port, which stays reserved while the connection is open. The connection has yet to be admitted. */
  async reserve(address: Multiaddr, signal: AbortSignal): Promise<{ connection: Connection; port: number }> {
    return await this.#dial(address, 0, signal, async (raw, options) => {
      const port = (raw as MultiaddrConnection & { socket: Socket }).socket.localPort!
      return { connection: await this.#components.upgrader.upgradeOutbound(raw, options), port }
    })
  }

  /**
   * Connects from `port` to a peer that calls {@link accept} at the same time. The connection has yet to be admitted.
   *
   * @param address - ends in the peer's id, so that Noise rejects any other node
   * @throws UnreachableError if the two sockets do not meet
   */
  async open(address: Multiaddr, port: number, signal: AbortSignal): Promise<Connection> {
    return await this.#punch(address, port, signal, (raw, options) => this.#components.upgrader.upgradeOutbound(raw, options))
  }

  /** The counterpart of {@link open}. TCP makes both peers dialers, so this one takes the listener's part in the handshakes. */
  async accept(address: Multiaddr, port: number, signal: AbortSignal): Promise<void> {
    await this.#punch(address, port, signal, (raw, options) => {
      // yamux takes its role from the socket's direction, and not from the upgrader.
      raw.direction = 'inbound'
      return this.#components.upgrader.upgradeInbound(raw, options)
    })
  }

  /** Returns whether `connection` was made by {@link open} or {@link accept}. */
  isPunched(connection: Connection): boolean {
    return this.#punched.has(connection.timeline)
  }

  async #punch<T>(address: Multiaddr, port: number, signal: AbortSignal, upgrade: Upgrade<T>): Promise<T> {
    let connected = false
    const timeout = new AbortController()
    const giveUp = () =>
      connected || timeout.abort(new UnreachableError(`no connection got through the NATs in ${CONNECT_TIMEOUT_MS / 1000} s`))
    // If this process was busy when the time ran out, `setImmediate` lets it see a connection that was established in the meantime.
    const timer = setTimeout(() => setImmediate(giveUp), CONNECT_TIMEOUT_MS)
    const ended = AbortSignal.any([signal, timeout.signal])
    try {
      for (;;) {
        try {
          return await this.#dial(address, port, ended, (raw, options) => {
            connected = true
            this.#punched.add(raw.timeline)
            return upgrade(raw, options)
          })
        } catch (error) {
          if (connected) throw error
          // Some routers refuse a packet that arrives before their own host has sent one, instead of dropping it.
          await pause(systemClock, Math.random() * MAX_RETRY_DELAY_MS, ended)
        }
      }
    } finally {
      clearTimeout(timer)
    }
  }

  /** Uses the transport itself, because `libp2p.dial` merges dials to one peer and always takes the dialer's part. */
  async #dial<T>(address: Multiaddr, localPort: number, signal: AbortSignal, upgradeOutbound: Upgrade<T>): Promise<T> {
    signal.throwIfAborted()
    const transport = this.#components.transportManager.dialTransportForMultiaddr(address)
    if (transport === undefined) throw new UnreachableError(`${address} is not a TCP address`)
    // A port can be shared only if its first socket was bound explicitly too.
    const local = /^\/(ip6|dns6)/.test(address.toString()) ? { family: 6, localAddress: '::' } : { family: 4, localAddress: '0.0.0.0' }
    // The transport passes its options to `net.connect`, whose signal would destroy the socket even after the dial.
    const dialing = new AbortController()
    const abort = () => dialing.abort(signal.reason)
    signal.addEventListener('abort', abort)
    try {
      const options = { ...local, localPort, signal: dialing.signal, upgrader: { upgradeOutbound } as unknown as Upgrader }
      return (await transport.dial(address, options)) as T
    } finally {
      signal.removeEventListener('abort', abort)
    }
  }
}
