import { randomBytes, timingSafeEqual } from 'node:crypto'
import { once } from 'node:events'
import { type AddressInfo, connect, createServer, type Server, type Socket } from 'node:net'
import { GradmeshError, MalformedError, UnreachableError } from '../../../../common/index.ts'
import { CIPHER_KEY_BYTES, createCipher, SEALING_BYTES } from '../../../../native/index.ts'
import type { BareLane } from '../../channel/channel.ts'
import { LANE_TIMEOUT, MAX_UNDECIDED } from '../../limits.ts'
import { IncomingLane, OutgoingLane } from './data-pipes.ts'
import type { Pipe } from './stream-pipe.ts'

/*
 * Lanes: TCP connections beside a libp2p stream, each for one direction, that carry the same frames at a fraction of the processor time: messages are encrypted
 * out of the sender's array and decrypted into the receiver's, where Noise and yamux in JavaScript copy and allocate for every 64 KiB, and TLS in Node for every 16.
 *
 * A lane continues the Noise session of its stream: the two keys of its messages are random, made for this lane alone by the side that will send over it, and travel over
 * the stream, which the handshake has authenticated and for which it has made ephemeral keys. So the lane is bound to the two peer ids, and keys that leak later
 * open nothing. The listening port takes nobody without such a key, and each key once.
 */

const TOKEN_BYTES = 16
/** port, token, key of the sender, key of the receiver */
export const OFFER_BYTES = 2 + TOKEN_BYTES + 2 * CIPHER_KEY_BYTES
/** The receiver's first and only bytes: the token, and an empty message. */
const GREETING_BYTES = TOKEN_BYTES + SEALING_BYTES

interface Expected {
  /** What the greeting must be. */
  readonly greeting: Buffer
  readonly key: Buffer
  readonly timer: NodeJS.Timeout
  taken(lane: BareLane): void
}

export interface LaneListenerOptions {
  /** Address to listen on; all by default. */
  host?: string
  /** First and last port that may be used, none where the last is below the first; any free one by default. */
  ports?: readonly [number, number]
}

/** Takes lanes from peers that were offered one. Listens from the first offer on. */
export class LaneListener {
  readonly #options: LaneListenerOptions
  readonly #expected = new Map<string, Expected>()
  /** Connections that have not greeted. */
  readonly #strangers = new Set<Socket>()
  #server: Promise<Server | undefined> | undefined
  #closed = false

  constructor(options: LaneListenerOptions) {
    this.#options = options
  }

  /**
   * Expect one lane.
   *
   * @param taken - called with the lane, to send over, if the peer makes it within {@link LANE_TIMEOUT}
   * @returns what the peer must be told, over an encrypted stream; undefined when this machine cannot listen
   */
  async offer(taken: (lane: BareLane) => void): Promise<Uint8Array | undefined> {
    if (this.#closed || this.#expected.size >= MAX_UNDECIDED) return undefined
    this.#server ??= this.#listen()
    const listening = this.#server
    const server = await listening
    // The next offer looks again: ports come free.
    if (!server && this.#server === listening) this.#server = undefined
    if (!server || this.#closed) return undefined
    const offer = randomBytes(OFFER_BYTES)
    offer.writeUInt16LE((server.address() as AddressInfo).port)
    const { token, sender, receiver } = parse(offer)
    const name = token.toString('hex')
    const timer = setTimeout(() => this.#expected.delete(name), LANE_TIMEOUT)
    timer.unref()
    this.#expected.set(name, { greeting: greet(token, receiver), key: sender, timer, taken })
    return offer
  }

  async close(): Promise<void> {
    this.#closed = true
    for (const { timer } of this.#expected.values()) clearTimeout(timer)
    this.#expected.clear()
    for (const socket of this.#strangers) socket.destroy()
    const server = await this.#server
    server?.close()
  }

  /** @returns undefined when no port is left */
  async #listen(): Promise<Server | undefined> {
    const [first, last] = this.#options.ports ?? [0, 0]
    for (let port = first; port <= last; port++) {
      const server = createServer({ noDelay: true }, socket => this.#greeted(socket))
      try {
        server.listen(port, this.#options.host)
        await once(server, 'listening')
        server.on('error', () => {})
        server.unref()
        return server
      } catch {
        // taken, or not for this process: the next one
      }
    }
    return undefined
  }

  /** Hands a connection to who expects it when its greeting has come, and ends it when that is wrong or late. */
  #greeted(socket: Socket): void {
    let greeting = Buffer.alloc(0)
    const refuse = () => socket.destroy()
    // strangers hold a socket until they are late with their greeting
    if (this.#strangers.size >= 4 * MAX_UNDECIDED) {
      refuse()
      return
    }
    this.#strangers.add(socket)
    const timer = setTimeout(refuse, LANE_TIMEOUT)
    const read = (piece: Buffer) => {
      greeting = Buffer.concat([greeting, piece])
      if (greeting.length < GREETING_BYTES) return
      clearTimeout(timer)
      this.#strangers.delete(socket)
      socket.off('data', read)
      const name = greeting.toString('hex', 0, TOKEN_BYTES)
      const expected = this.#expected.get(name)
      if (!expected || greeting.length > GREETING_BYTES || !timingSafeEqual(greeting, expected.greeting)) {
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
      this.#strangers.delete(socket)
    })
  }
}

/**
 * Make the lane that `offer` describes, to receive over it.
 *
 * @throws MalformedError when it is no offer, or who answers says something else; UnreachableError when that one does not have the key, or nobody answers
 */
export function connectLane(host: string, offer: Uint8Array): Promise<Pipe> {
  return take(host, offer, (address, greeting, key) =>
    IncomingLane.connect(address, greeting, createCipher(key), AbortSignal.timeout(LANE_TIMEOUT))
  )
}

/** As {@link connectLane}, but nothing is read: whether who answered has the key shows with its first message. */
export function connectBareLane(host: string, offer: Uint8Array, signal: AbortSignal): Promise<BareLane> {
  return take(host, offer, async (address, greeting, key) => {
    const socket = connect(address).pause()
    socket.on('error', () => {})
    try {
      await once(socket, 'connect', { signal })
      await new Promise<void>((resolve, reject) => socket.write(greeting, error => (error ? reject(error) : resolve())))
      signal.throwIfAborted()
      return { socket, key }
    } catch (error) {
      socket.destroy()
      throw error
    }
  })
}

/** The end that sends, of a lane that was taken. */
export function outgoingLane({ socket, key }: BareLane): Pipe {
  return new OutgoingLane(socket, createCipher(key))
}

async function take<T>(
  host: string,
  offer: Uint8Array,
  make: (address: { host: string; port: number }, greeting: Buffer, key: Buffer) => Promise<T>
): Promise<T> {
  if (offer.length !== OFFER_BYTES) throw new MalformedError(`bulk: an offer of a lane has ${OFFER_BYTES} bytes, not ${offer.length}`)
  const { port, token, sender, receiver } = parse(Buffer.from(offer))
  try {
    return await make({ host, port }, greet(token, receiver), sender)
  } catch (error) {
    if (error instanceof GradmeshError) throw error
    const { syscall, code, name } = error as NodeJS.ErrnoException
    const silent = syscall === 'connect' || name === 'TimeoutError'
    const problem = silent
      ? `does not answer (${code ?? name}): a firewall has to let it through, see --bulk-ports`
      : 'refuses the lane that was offered there, or does not have its key'
    throw new UnreachableError(`bulk: ${host} port ${port} ${problem}; the channel goes on without the lane`, { cause: error })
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

/** The token, and an empty message that only who has the key can write. */
function greet(token: Buffer, key: Buffer): Buffer {
  const greeting = Buffer.alloc(GREETING_BYTES)
  token.copy(greeting)
  createCipher(key).seal(new Uint8Array(0), greeting, TOKEN_BYTES)
  return greeting
}
