import { randomBytes, timingSafeEqual } from 'node:crypto'
import { once } from 'node:events'
import { type AddressInfo, connect, createServer, type Server, type Socket } from 'node:net'
import { GradmeshError, MalformedError, UnreachableError } from '../../../../common/index.ts'
import { CIPHER_KEY_BYTES, createCipher, SEALING_BYTES } from '../../../../native/index.ts'
import type { DataConnection } from '../../channel/channel.ts'
import { DATA_CONNECTION_TIMEOUT_MS, MAX_PENDING } from '../../limits.ts'
import { IncomingPipe, OutgoingPipe } from './data-pipes.ts'
import type { Pipe } from './stream-pipe.ts'

/*
 * A data connection is a one-way TCP connection next to a libp2p stream. It carries the same frames for a fraction of the CPU time, because
 * messages are encrypted straight out of the sender's array and decrypted straight into the receiver's. Noise and yamux in JavaScript copy
 * and allocate for every 64 KiB, and Node's TLS for every 16 KiB.
 *
 * A data connection continues the Noise session of its stream. The sending side generates two random keys for this connection alone and
 * sends them over the stream, which is authenticated and has ephemeral keys. So the connection is bound to the two peer ids and has forward
 * secrecy. The listener accepts only peers that have such a key, and each key only once.
 */

const TOKEN_BYTES = 16
/** An offer consists of the port, the token, the sender's key and the receiver's key. */
export const OFFER_BYTES = 2 + TOKEN_BYTES + 2 * CIPHER_KEY_BYTES
/** The handshake is all that the receiver ever sends: the token and an empty encrypted message. */
const HANDSHAKE_BYTES = TOKEN_BYTES + SEALING_BYTES

interface Expected {
  /** The exact bytes that the peer must send. */
  readonly handshake: Buffer
  readonly key: Buffer
  readonly timer: NodeJS.Timeout
  taken(connection: DataConnection): void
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
  async offer(taken: (connection: DataConnection) => void): Promise<Uint8Array | undefined> {
    if (this.#closed || this.#expected.size >= MAX_PENDING) return undefined
    this.#server ??= this.#listen()
    const listening = this.#server
    const server = await listening
    // The next offer tries again, because a port may have become free.
    if (!server && this.#server === listening) this.#server = undefined
    if (!server || this.#closed) return undefined
    const offer = randomBytes(OFFER_BYTES)
    offer.writeUInt16LE((server.address() as AddressInfo).port)
    const { token, sender, receiver } = parse(offer)
    const name = token.toString('hex')
    const timer = setTimeout(() => this.#expected.delete(name), DATA_CONNECTION_TIMEOUT_MS)
    timer.unref()
    this.#expected.set(name, { handshake: handshakeOf(token, receiver), key: sender, timer, taken })
    return offer
  }

  async close(): Promise<void> {
    this.#closed = true
    for (const { timer } of this.#expected.values()) clearTimeout(timer)
    this.#expected.clear()
    for (const socket of this.#unauthenticated) socket.destroy()
    const server = await this.#server
    server?.close()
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
    const timer = setTimeout(refuse, DATA_CONNECTION_TIMEOUT_MS)
    const read = (piece: Buffer) => {
      handshake = Buffer.concat([handshake, piece])
      if (handshake.length < HANDSHAKE_BYTES) return
      clearTimeout(timer)
      this.#unauthenticated.delete(socket)
      socket.off('data', read)
      const name = handshake.toString('hex', 0, TOKEN_BYTES)
      const expected = this.#expected.get(name)
      if (!expected || handshake.length > HANDSHAKE_BYTES || !timingSafeEqual(handshake, expected.handshake)) {
        refuse()
        return
      }
      this.#expected.delete(name)
      clearTimeout(expected.timer)
      socket.pause()
      expected.taken({ socket, key: expected.key })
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
 * @throws MalformedError if the offer or the answer is invalid, UnreachableError if the listener does not answer or lacks the key
 */
export function connectIncomingPipe(host: string, offer: Uint8Array): Promise<Pipe> {
  return connectToOffer(host, offer, (address, handshake, key) =>
    IncomingPipe.connect(address, handshake, createCipher(key), AbortSignal.timeout(DATA_CONNECTION_TIMEOUT_MS))
  )
}

/** Like {@link connectIncomingPipe}, but reads nothing. Only the first message shows whether the listener has the key. */
export function openDataConnection(host: string, offer: Uint8Array, signal: AbortSignal): Promise<DataConnection> {
  return connectToOffer(host, offer, async (address, handshake, key) => {
    const socket = connect(address).pause()
    // The awaits below report errors during the handshake, and the new owner detects later ones.
    socket.on('error', () => {})
    try {
      await once(socket, 'connect', { signal })
      await new Promise<void>((resolve, reject) => socket.write(handshake, error => (error ? reject(error) : resolve())))
      signal.throwIfAborted()
      return { socket, key }
    } catch (error) {
      socket.destroy()
      throw error
    }
  })
}

/** Wraps an accepted data connection as the sending pipe. */
export function outgoingPipe({ socket, key }: DataConnection): Pipe {
  return new OutgoingPipe(socket, createCipher(key))
}

async function connectToOffer<T>(
  host: string,
  offer: Uint8Array,
  make: (address: { host: string; port: number }, handshake: Buffer, key: Buffer) => Promise<T>
): Promise<T> {
  if (offer.length !== OFFER_BYTES)
    throw new MalformedError(`bulk: a data connection offer must have ${OFFER_BYTES} bytes, not ${offer.length}`)
  const { port, token, sender, receiver } = parse(Buffer.from(offer))
  try {
    return await make({ host, port }, handshakeOf(token, receiver), sender)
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

/** Builds the handshake: the token, and an empty message that proves possession of the key. */
function handshakeOf(token: Buffer, key: Buffer): Buffer {
  const handshake = Buffer.alloc(HANDSHAKE_BYTES)
  token.copy(handshake)
  createCipher(key).seal(new Uint8Array(0), handshake, TOKEN_BYTES)
  return handshake
}
