import type { Connection, Stream } from '@libp2p/interface'
import { type LengthPrefixedStream, lpStream } from '@libp2p/utils'
import type { Multiaddr } from '@multiformats/multiaddr'
import { AbortedError, type Logger, orAborted, UnreachableError } from '../../common/index.ts'
import { echo, PROBE_BYTES } from '../echo.ts'
import type { Host } from '../host.ts'
import { scaledByLoad } from '../overload.ts'
import { relayOf } from './circuits.ts'
import { decodeAddress, decodeAnswer, encodeAddress, encodeAnswer, MAX_PUNCH_MESSAGE_BYTES, PUNCH_PROTOCOL } from './punch-messages.ts'

/** How long a punch may take once the listener has accepted it, including all handshakes. */
const PUNCH_TIMEOUT_MS = 10_000

/**
 * Replaces a relayed connection with a direct one, by TCP hole punching.
 *
 * 1. The dialer asks over the relayed connection. The listener declines if it can simply dial the other way.
 * 2. Each side connects to a reachable member, its introducer, from a port of its own. Once admitted, it learns through the identify
 *    protocol to which public address its NAT has mapped that port. So a member of any release can be the introducer.
 * 3. The two exchange those addresses, and connect to each other from the same ports. Each NAT takes the other side's packets for answers.
 * 4. The dialer checks that large packets pass, and closes the relayed connection.
 *
 * A NAT that chooses a new public port for each destination defeats this, and the relayed connection then stays in use.
 */
export class HolePuncher {
  readonly #host: Host
  readonly #logger: Logger

  private constructor(host: Host, logger: Logger) {
    this.#host = host
    this.#logger = logger
  }

  /** Makes `host` answer the requests of other hosts. */
  static async start(host: Host, logger: Logger): Promise<HolePuncher> {
    const puncher = new HolePuncher(host, logger)
    await host.handle(PUNCH_PROTOCOL, (stream, from) => puncher.#answer(stream, from.connection), { maxInboundStreams: 1 })
    return puncher
  }

  /** Returns whether `connection` is the result of a punch. No other connection to its remote address would get through. */
  isPunched(connection: Connection): boolean {
    return this.#host.sharedPorts.isPunched(connection)
  }

  /**
   * Returns an admitted, direct connection to the peer of `relayed`, which this host has dialed, and closes `relayed`. If there can be no
   * such connection, it logs the reason and returns `relayed`.
   */
  async replace(relayed: Connection, signal: AbortSignal): Promise<Connection> {
    try {
      const punched = await this.#request(relayed, signal)
      if (punched === undefined) return relayed
      relayed.close().catch(error => relayed.abort(error))
      return punched
    } catch (error) {
      if (!signal.aborted && relayed.status === 'open') {
        this.#logger.info(`hole punching to ${relayed.remotePeer} failed: ${reasonOf(error as Error)}`)
      }
      return relayed
    }
  }

  /** @returns undefined if the peer declines */
  async #request(relayed: Connection, signal: AbortSignal): Promise<Connection | undefined> {
    await this.#host.admission(relayed)
    const stream = await relayed.newStream(PUNCH_PROTOCOL, { signal })
    try {
      const messages = lpStream(stream, { maxDataLength: MAX_PUNCH_MESSAGE_BYTES })
      if (!decodeAnswer((await messages.read({ signal })).subarray())) return undefined
      const limited = withTimeout(signal)
      return await this.#introduce(relayed, messages, limited, async (address, port) => {
        const punched = await this.#host.sharedPorts.open(address, port, limited)
        await this.#check(punched, limited)
        return punched
      })
    } finally {
      stream.abort(new AbortedError('the punch has ended'))
    }
  }

  /** Aborts a new connection unless it is admitted and carries large packets. Its path is not the one that the relay has shown to work. */
  async #check(punched: Connection, signal: AbortSignal): Promise<void> {
    try {
      await orAborted(this.#host.admission(punched), 'waiting for admission', signal)
      await echo(punched, PROBE_BYTES, signal)
    } catch (error) {
      punched.abort(error as Error)
      throw error
    }
  }

  async #answer(stream: Stream, relayed: Connection): Promise<void> {
    const peer = relayed.remotePeer.toString()
    const closed = new AbortController()
    stream.addEventListener('close', () => closed.abort(), { once: true })
    try {
      // A connection that this side dials is better, because it can have data connections. Both sides dial, so the result is known soon.
      const needless = relayed.direct || (await orAborted(this.#host.fallback.isDialable(peer), 'waiting for a dial', closed.signal))
      const messages = lpStream(stream, { maxDataLength: MAX_PUNCH_MESSAGE_BYTES })
      const signal = withTimeout(closed.signal)
      await messages.write(encodeAnswer(!needless), { signal })
      if (!needless)
        await this.#introduce(relayed, messages, signal, (address, port) => this.#host.sharedPorts.accept(address, port, signal))
      await stream.close({ signal })
    } catch (error) {
      this.#logger.debug(`hole punching from ${peer} failed: ${reasonOf(error as Error)}`)
      stream.abort(error as Error)
    }
  }

  /** Exchanges public addresses with the peer, and calls `connect` with the peer's address and the local port to use. */
  async #introduce<T>(
    relayed: Connection,
    messages: LengthPrefixedStream,
    signal: AbortSignal,
    connect: (address: Multiaddr, port: number) => Promise<T>
  ): Promise<T> {
    const host = this.#host
    const { connection, port } = await host.sharedPorts.reserve(this.#introducer(relayed), signal)
    try {
      await orAborted(host.admission(connection), 'waiting for admission', signal)
      const own = await orAborted(host.observedAddress(connection), 'asking the introducer', signal)
      if (own === undefined) throw new UnreachableError('the introducer did not report a public address')
      await messages.write(encodeAddress(own), { signal })
      const address = decodeAddress((await messages.read({ signal })).subarray(), relayed.remotePeer.toString())
      if (familyOf(address) !== familyOf(own)) throw new UnreachableError('one side uses IPv4 and the other IPv6')
      return await connect(address, port)
    } finally {
      closeWhenIdle(connection)
    }
  }

  /** Returns the address of the relay. If that is behind the same NAT as this host, a node outside is preferred. */
  #introducer(relayed: Connection): Multiaddr {
    const host = this.#host
    const relay = relayOf(relayed) ?? ''
    const nodes = host.peers().filter(peer => host.certificate(peer)?.leaf.role === 'node')
    const connection = host.connection([relay, ...nodes].find(peer => host.observation(peer)?.translated) ?? relay)
    if (connection === undefined) throw new UnreachableError('the connection to the relay has closed')
    return connection.remoteAddr
  }
}

function withTimeout(signal: AbortSignal): AbortSignal {
  return AbortSignal.any([signal, AbortSignal.timeout(scaledByLoad(PUNCH_TIMEOUT_MS))])
}

function familyOf(address: Multiaddr): string | undefined {
  return address.getComponents()[0]?.name
}

/** Circuits use the newest connection to a relay, so one may have started on the connection to an introducer. */
function closeWhenIdle(connection: Connection): void {
  const busy = connection.streams.find(stream => stream.status === 'open')
  if (busy === undefined) connection.close().catch(error => connection.abort(error))
  else busy.addEventListener('close', () => setImmediate(closeWhenIdle, connection), { once: true })
}

function reasonOf(error: Error): string {
  if (error.name === 'StreamResetError') return 'the other side gave up'
  return error instanceof AbortedError || ['AbortError', 'TimeoutError'].includes(error.name) ? 'no answer' : error.message
}
