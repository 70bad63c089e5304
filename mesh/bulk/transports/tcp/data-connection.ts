import { createHmac, randomBytes, timingSafeEqual } from 'node:crypto'
import { once } from 'node:events'
import { type AddressInfo, connect, createServer, type Server, type Socket } from 'node:net'
import { GradmeshError, MalformedError, UnreachableError } from '../../../../common/index.ts'
import { CIPHER_KEY_BYTES, createCipher, SEALING_BYTES } from '../../../../native/index.ts'
import { scaledByLoad } from '../../../overload.ts'
import type { DataConnection } from '../../channel/channel.ts'
import { DATA_CONNECTION_TIMEOUT_MS, MAX_PENDING } from '../../limits.ts'
import { IncomingPipe, OutgoingPipe } from './data-pipes.ts'
import type { Pipe } from './stream-pipe.ts'
import { type Address, MAX_STRIPES, measureStripes, StripedSender, stripesFor, timeConnect } from './striping.ts'

/*
 * A data connection is a one-way TCP connection next to a libp2p stream. It carries the same frames for a fraction of the CPU time, because
 * messages are encrypted straight out of the sender's array and decrypted straight into the receiver's. Noise and yamux in JavaScript copy
 * and allocate for every 64 KiB, and Node's TLS for every 16 KiB.
 *
 * A data connection continues the Noise session of its stream. The sending side generates two random keys for this connection alone and
 * sends them over the stream, which is authenticated and has ephemeral keys. So the connection is bound to the two peer ids and has forward
 * secrecy. The listener accepts only peers that have such a key, and each key only once.
 *
 * Messages have up to 65,519 bytes and are encrypted with AES-256-GCM, with a counter as the nonce. The keys are replaced after 2²²
 * messages, or after 2¹⁹ of the native allreduce's larger ones, so a key covers at most 275 GB. A chunk of up to 1 MiB counts only once it
 * is authenticated, and a failed authentication ends the channel.
 *
 * On a long link, the receiver answers one offer with several TCP connections, and the encrypted bytes are striped over them.
 */

const TOKEN_BYTES = 16
/** An offer consists of the port, the token, the sender's key and the receiver's key. */
export const OFFER_BYTES = 2 + TOKEN_BYTES + 2 * CIPHER_KEY_BYTES
/** The handshake is all that the receiver ever sends. */
const HANDSHAKE_BYTES = TOKEN_BYTES + SEALING_BYTES

/** A data connection that the listener has accepted. If it is striped, `socket` is the first of `striped`. */
export interface AcceptedConnection extends DataConnection {
  striped?: Socket[]
}

interface Expected {
  readonly sender: Buffer
  readonly receiver: Buffer
  readonly timer: NodeJS.Timeout
  /** The stripes that have arrived so far, by index. */
  readonly stripes: Map<number, Socket>
  taken(connection: AcceptedConnection): void
}

export interface DataConnectionListenerOptions {
  /** The address to listen on. @default all */
  host?: string
  /** The first and last port that may be used. The range is empty if the last is below the first. @default any free port */
  ports?: readonly [number, number]
}

/** Accepts data connections from peers that were offered one. It starts listening with the first offer. */
export class DataConnectionListener {
  readonly #options: DataConnectionListenerOptions
  readonly #expected = new Map<string, Expected>()
  /** Connections that have not completed the handshake. */
  readonly #unauthenticated = new Set<Socket>()
  #server: Promise<Server | undefined> | undefined
  #closed = false

  constructor(options: DataConnectionListenerOptions) {
    this.#options = options
  }

  /**
   * Offers one data connection, on which this side will send.
   *
   * @param taken - receives the connection if the peer establishes it within {@link DATA_CONNECTION_TIMEOUT_MS}
   * @returns the offer, which must be sent over an encrypted stream; undefined if this machine cannot listen or has too many open offers
   */
  async offer(taken: (connection: AcceptedConnection) => void): Promise<Uint8Array | undefined> {
    if (this.#closed || this.#expected.size >= MAX_PENDING) return undefined
    this.#server ??= this.#listen()
    const listening = this.#server
    const server = await listening
    // The next offer tries again, because a port may have become free.
    if (!server && this.#server === listening) this.#server = undefined
    if (!server || this.#closed) return undefined
    const offer = randomBytes(OFFER_BYTES)
    offer.writeUInt16LE((server.address() as AddressInfo).port)
    const { token, sender, receiver } = parse(Buffer.from(offer))
    const name = token.toString('hex')
    const timer = setTimeout(() => this.#withdraw(name), scaledByLoad(DATA_CONNECTION_TIMEOUT_MS))
    timer.unref()
    this.#expected.set(name, { sender, receiver, timer, stripes: new Map(), taken })
    return offer
  }

  async close(): Promise<void> {
    this.#closed = true
    for (const name of this.#expected.keys()) this.#withdraw(name)
    for (const socket of this.#unauthenticated) socket.destroy()
    const server = await this.#server
    server?.close()
  }

  /** Ends an offer, and closes any stripes that still wait for the others. */
  #withdraw(name: string): void {
    const expected = this.#expected.get(name)
    this.#expected.delete(name)
    clearTimeout(expected?.timer)
    for (const socket of expected?.stripes.values() ?? []) socket.destroy()
  }

  /** Gives a connection to the offer that its handshake names. @returns whether the handshake is valid and has not been used before */
  #accept(socket: Socket, handshake: Buffer): boolean {
    const token = handshake.subarray(0, TOKEN_BYTES)
    const name = token.toString('hex')
    const expected = this.#expected.get(name)
    if (!expected || handshake.length > HANDSHAKE_BYTES) return false
    const { sender, receiver, stripes } = expected
    const [count, index] = handshake[TOKEN_BYTES] === 0 ? [1, 0] : [handshake[TOKEN_BYTES]!, handshake[TOKEN_BYTES + 1]!]
    if (count > MAX_STRIPES || index >= count || !timingSafeEqual(handshake, handshakesOf(token, receiver, count)[index]!)) return false
    let connection: AcceptedConnection = { socket: socket.pause(), key: sender }
    if (count > 1) {
      if (stripes.has(index)) return false
      stripes.set(index, socket)
      const striped = Array.from({ length: count }, (_, i) => stripes.get(i)).filter(stripe => stripe !== undefined)
      if (striped.length < count) return true
      for (let i = 0; i < count; i++) stripes.delete(i)
      connection = { socket: striped[0]!, key: sender, striped }
    }
    this.#withdraw(name)
    expected.taken(connection)
    return true
  }

  /** @returns undefined when no port is left */
  async #listen(): Promise<Server | undefined> {
    const [first, last] = this.#options.ports ?? [0, 0]
    for (let port = first; port <= last; port++) {
      const server = createServer({ noDelay: true }, socket => this.#authenticate(socket))
      try {
        server.listen(port, this.#options.host)
        await once(server, 'listening')
        // A failed accept affects only one connection, whose direction then stays on the stream.
        server.on('error', () => {})
        server.unref()
        return server
      } catch {
        // The port is in use or not permitted, so try the next one.
      }
    }
    return undefined
  }

  /** Hands a connection to its offer's callback after a valid handshake, and closes it if the handshake is wrong or late. */
  #authenticate(socket: Socket): void {
    let handshake = Buffer.alloc(0)
    const refuse = () => socket.destroy()
    // An unauthenticated peer can hold a socket until its handshake times out, so their number is limited.
    if (this.#unauthenticated.size >= 4 * MAX_PENDING) {
      refuse()
      return
    }
    this.#unauthenticated.add(socket)
    const timer = setTimeout(refuse, scaledByLoad(DATA_CONNECTION_TIMEOUT_MS))
    const read = (piece: Buffer) => {
      handshake = Buffer.concat([handshake, piece])
      if (handshake.length < HANDSHAKE_BYTES) return
      clearTimeout(timer)
      this.#unauthenticated.delete(socket)
      socket.off('data', read)
      if (!this.#accept(socket, handshake)) refuse()
    }
    socket.on('data', read)
    socket.on('error', refuse)
    socket.on('close', () => {
      clearTimeout(timer)
      this.#unauthenticated.delete(socket)
    })
  }
}

/**
 * Establishes the data connection that `offer` describes, in order to receive on it.
 *
 * @param stripes - the number of TCP connections; by default, as many as the round-trip time calls for
 * @throws MalformedError if the offer or the answer is invalid, UnreachableError if the listener does not answer or lacks the key
 */
export function connectIncomingPipe(host: string, offer: Uint8Array, stripes?: number): Promise<Pipe> {
  return connectToOffer(host, offer, async (address, handshakes, key) => {
    const signal = AbortSignal.timeout(scaledByLoad(DATA_CONNECTION_TIMEOUT_MS))
    const count = stripes ?? (await measureStripes(address, signal))
    return await IncomingPipe.connect(address, handshakes(count), createCipher(key), signal)
  })
}

/** Like {@link connectIncomingPipe}, but reads nothing. Only the first message shows whether the listener has the key. */
export function openDataConnection(host: string, offer: Uint8Array, signal: AbortSignal): Promise<DataConnection> {
  return connectToOffer(host, offer, async (address, handshakes, key) => {
    const socket = connect(address).pause()
    // The awaits below report errors during the handshake, and the new owner detects later ones.
    socket.on('error', () => {})
    try {
      const stripes = stripesFor(await timeConnect(socket, host, signal))
      await new Promise<void>((resolve, reject) => socket.write(handshakes(1)[0]!, error => (error ? reject(error) : resolve())))
      signal.throwIfAborted()
      return { socket, key, stripes }
    } catch (error) {
      socket.destroy()
      throw error
    }
  })
}

/** Wraps an accepted data connection as the sending pipe. */
export function outgoingPipe({ socket, key, striped }: AcceptedConnection): Pipe {
  return new OutgoingPipe(striped ? new StripedSender(striped) : socket, createCipher(key))
}

async function connectToOffer<T>(
  host: string,
  offer: Uint8Array,
  make: (address: Address, handshakes: (count: number) => Buffer[], key: Buffer) => Promise<T>
): Promise<T> {
  if (offer.length !== OFFER_BYTES)
    throw new MalformedError(`bulk: a data connection offer must have ${OFFER_BYTES} bytes, not ${offer.length}`)
  const { port, token, sender, receiver } = parse(Buffer.from(offer))
  try {
    return await make({ host, port }, count => handshakesOf(token, receiver, count), sender)
  } catch (error) {
    if (error instanceof GradmeshError) throw error
    const { syscall, code, name } = error as NodeJS.ErrnoException
    const silent = syscall === 'connect' || name === 'TimeoutError'
    const problem = silent
      ? `does not answer (${code ?? name}): open the port in the firewall (see --bulk-ports)`
      : 'refused the offered data connection or does not have its key'
    throw new UnreachableError(`bulk: ${host} port ${port} ${problem}; the channel continues without the data connection`, { cause: error })
  }
}

function parse(offer: Buffer): { port: number; token: Buffer; sender: Buffer; receiver: Buffer } {
  const keys = offer.subarray(2 + TOKEN_BYTES)
  return {
    port: offer.readUInt16LE(),
    token: offer.subarray(2, 2 + TOKEN_BYTES),
    sender: keys.subarray(0, CIPHER_KEY_BYTES),
    receiver: keys.subarray(CIPHER_KEY_BYTES)
  }
}

/**
 * Builds the handshakes of `count` connections. Each is the token and a proof of possession of the key. For a single connection, the proof
 * is an empty message, which starts with a zero byte. For a stripe, it is the count, the stripe's index and a MAC of both.
 */
function handshakesOf(token: Buffer, key: Buffer, count: number): Buffer[] {
  return Array.from({ length: count }, (_, index) => {
    const handshake = Buffer.alloc(HANDSHAKE_BYTES)
    token.copy(handshake)
    const position = Uint8Array.of(count, index)
    if (count === 1) createCipher(key).seal(new Uint8Array(0), handshake, TOKEN_BYTES)
    else Buffer.concat([position, createHmac('sha256', key).update(position).digest()]).copy(handshake, TOKEN_BYTES)
    return handshake
  })
}
