import { once } from 'node:events'
import { connect, Socket } from 'node:net'
import type { Duplex } from 'node:stream'
import { MalformedError } from '../../../../common/index.ts'
import { type Cipher, MAX_TEXT_BYTES, SEALING_BYTES, sealedBytes } from '../../../../native/index.ts'
import { CHUNK_BYTES, CLOSE_TIMEOUT_MS, MAX_CHUNK_BYTES, SPARE_CHUNKS } from '../../limits.ts'
import type { Pipe, PipeEvents } from './stream-pipe.ts'
import { type Address, StripedReceiver } from './striping.ts'

const EMPTY: Uint8Array = new Uint8Array(0)
/** The encrypted size of a chunk and the small frames before it. */
const SEALED_CHUNK_BYTES = sealedBytes(MAX_TEXT_BYTES) + sealedBytes(MAX_CHUNK_BYTES)
/** The most that is read in one turn of the event loop. */
const READ_BYTES = SEALED_CHUNK_BYTES
/** Reusable buffers for encrypted chunks, shared by all connections. The most recent one is reused first, because it is still cached. */
const spare: Uint8Array[] = []

/**
 * One end of a data connection. Data flows from an {@link OutgoingPipe} to an {@link IncomingPipe}. The first and the last message are
 * empty.
 */
abstract class DataPipe<S extends Duplex> {
  readonly chunkBytes = MAX_CHUNK_BYTES
  protected readonly socket: S
  protected events: PipeEvents | undefined
  protected ended = false
  #reason: Error | undefined

  constructor(socket: S) {
    this.socket = socket
    if (socket instanceof Socket) socket.setNoDelay(true)
    socket.on('error', error => this.end(error))
    let left = false
    socket.on('end', () => {
      left = true
      this.onPeerClose()
    })
    socket.on('close', () => left || this.end(new Error('the connection was reset')))
  }

  /** Called when the peer closes its end. That is an error unless the final empty message arrived first. */
  protected onPeerClose(): void {
    this.end(new Error('the connection was closed unexpectedly'))
  }

  async close(options: { signal?: AbortSignal } = {}): Promise<void> {
    this.ended = true
    if (this.socket.closed) return
    const closed = once(this.socket, 'close', options)
    this.socket.end()
    // Remaining data is discarded, but it must be read before the end of the connection can be seen.
    this.socket.resume()
    await closed
  }

  abort(): void {
    this.ended = true
    this.socket.destroy()
  }

  protected begin(events: PipeEvents): void {
    this.events = events
    if (this.ended) queueMicrotask(() => events.end(this.#reason))
  }

  protected end(error?: Error): void {
    if (this.ended) return
    this.ended = true
    this.#reason = error
    this.events?.end(error)
  }
}

/** The sending end of a data connection. */
export class OutgoingPipe extends DataPipe<Duplex> implements Pipe {
  readonly #cipher: Cipher
  /** Whether the receiver has closed its end. */
  #receiverClosed = false

  constructor(socket: Duplex, cipher: Cipher) {
    super(socket)
    this.#cipher = cipher
    this.#send(EMPTY)
  }

  get writable(): boolean {
    return !this.ended && !this.#receiverClosed && this.buffered < CHUNK_BYTES
  }

  get buffered(): number {
    return this.socket.writableLength
  }

  start(events: PipeEvents): void {
    this.socket.on('drain', () => events.writable())
    this.socket.on('data', () => {
      this.end(new MalformedError('bulk: received data on the sending end of a data connection'))
      this.socket.destroy()
    })
    // Only a reader notices that the connection has ended.
    this.socket.resume()
    this.begin(events)
  }

  write(frame: Uint8Array, body?: Uint8Array): void {
    if (!this.ended && !this.#receiverClosed) this.#send(frame, body)
  }

  pause(): void {}

  resume(): void {}

  override close(options?: { signal?: AbortSignal }): Promise<void> {
    if (!this.ended && !this.#receiverClosed) this.#send(EMPTY)
    return super.close(options)
  }

  /** Delays the error, because a peer that closes gracefully says so on its own sending connection, possibly after much unread data. */
  protected override onPeerClose(): void {
    this.#receiverClosed = true
    setTimeout(() => super.onPeerClose(), 2 * CLOSE_TIMEOUT_MS).unref()
  }

  /** The body gets its own messages, so that the receiver can read the header first and decrypt the body directly into its region. */
  #send(frame: Uint8Array, body = EMPTY): void {
    const length = sealedBytes(frame.length) + (body.length > 0 ? sealedBytes(body.length) : 0)
    const chunk = length > MAX_TEXT_BYTES && length <= SEALED_CHUNK_BYTES
    const sealed = chunk ? (spare.pop() ?? Buffer.allocUnsafeSlow(SEALED_CHUNK_BYTES)) : Buffer.allocUnsafe(length)
    const at = this.#cipher.seal(frame, sealed, 0)
    if (body.length > 0) this.#cipher.seal(body, sealed, at)
    this.socket.write(sealed.subarray(0, length), error => {
      if (chunk && !error && spare.length < SPARE_CHUNKS) spare.push(sealed)
    })
  }
}

/** The receiving end of a data connection. It is paused until `resume`. */
export class IncomingPipe extends DataPipe<Socket | StripedReceiver> implements Pipe {
  readonly writable = false
  readonly buffered = 0
  readonly #cipher: Cipher
  /** The socket reads into the end of this buffer. The space before that holds the incomplete message from the previous read. */
  readonly #memory: Uint8Array
  #from = MAX_TEXT_BYTES + SEALING_BYTES
  #to = this.#from
  #paused = true
  #authenticated = false
  #onAuthenticated: (() => void) | undefined

  private constructor(socket: Socket | StripedReceiver, memory: Uint8Array, cipher: Cipher) {
    super(socket)
    this.#memory = memory
    this.#cipher = cipher
  }

  /** Opens one connection to the sender for each of `handshakes`. Resolves when the sender has proved that it has the key. */
  static async connect(address: Address, handshakes: readonly Uint8Array[], cipher: Cipher, signal: AbortSignal): Promise<IncomingPipe> {
    const memory = Buffer.allocUnsafeSlow(MAX_TEXT_BYTES + SEALING_BYTES + READ_BYTES)
    let pipe: IncomingPipe | undefined
    const onread = { buffer: memory.subarray(-READ_BYTES), callback: (length: number) => pipe!.#onRead(length) }
    const striped = handshakes.length > 1
    const sockets = handshakes.map(handshake => {
      const socket = connect({ ...address, ...(striped ? { allowHalfOpen: true } : { onread }) })
      socket.write(handshake)
      return socket
    })
    const socket = striped ? new StripedReceiver(sockets) : sockets[0]!
    pipe = new IncomingPipe(socket, memory, cipher)
    if (striped) socket.on('data', (piece: Buffer) => onread.callback(piece.copy(onread.buffer)) || socket.pause())
    const authenticated = new Promise<void>((resolve, reject) => {
      pipe.#onAuthenticated = resolve
      pipe.events = { data() {}, writable() {}, end: error => reject(error ?? new Error('the connection was closed')) }
      signal.addEventListener('abort', () => reject(signal.reason), { once: true })
    })
    try {
      await authenticated
    } catch (error) {
      pipe.abort()
      throw error
    }
    pipe.events = undefined
    return pipe
  }

  get socketBytesRead(): number {
    return this.socket.bytesRead
  }

  start(events: PipeEvents): void {
    this.begin(events)
  }

  write(): void {
    throw new Error('cannot write to the receiving end of a data connection')
  }

  pause(): void {
    this.#paused = true
    this.socket.pause()
  }

  resume(): void {
    this.#paused = false
    if (this.#take()) this.socket.resume()
  }

  /** Handles a read of `length` bytes. @returns whether the socket may continue reading */
  #onRead(length: number): boolean {
    if (this.ended) return true
    this.#to = this.#memory.length - READ_BYTES + length
    const more = this.#take()
    if (!more || length < READ_BYTES) return more
    // Otherwise libuv would read up to 32 times in a row and block the event loop.
    setImmediate(() => this.#paused || this.socket.resume())
    return false
  }

  /** Decrypts and delivers the complete messages. @returns whether the socket may continue reading */
  #take(): boolean {
    const memory = this.#memory
    while (!this.ended && !(this.#paused && this.#authenticated)) {
      const from = this.#from
      let end = this.#endOf(from)
      if (end > this.#to) {
        // Move the incomplete message so that the next read continues it.
        const start = memory.length - READ_BYTES
        memory.copyWithin(start - (this.#to - from), from, this.#to)
        this.#from = start - (this.#to - from)
        this.#to = start
        return true
      }
      let bytes = end - from - SEALING_BYTES
      const place = bytes > 0 ? this.events?.place?.() : undefined
      const fits = place !== undefined && bytes <= place.length
      if (fits) {
        // Include the following messages that also fit. An empty message marks the end and is handled separately.
        for (let next = this.#endOf(end); next <= this.#to; next = this.#endOf(end)) {
          const more = next - end - SEALING_BYTES
          if (more <= 0 || bytes + more > place.length) break
          bytes += more
          end = next
        }
      }
      this.#from = end
      const [into, at] = fits ? [place, 0] : [memory, from + 2]
      if (!this.#cipher.open(memory, from, end, into, at)) this.#fail('a message was not encrypted with the key of this data connection')
      else this.#pass(into.subarray(at, at + bytes))
    }
    return this.ended
  }

  /** Returns the end of the message that starts at `from`, or Infinity if its length has not arrived yet. */
  #endOf(from: number): number {
    return from + 2 > this.#to ? Number.POSITIVE_INFINITY : from + 2 + ((this.#memory[from]! << 8) | this.#memory[from + 1]!)
  }

  #pass(text: Uint8Array): void {
    if (this.#authenticated && text.length > 0) this.events?.data(text)
    else if (this.#authenticated) this.end()
    else if (text.length > 0) this.#fail('a data connection did not begin with a handshake')
    else {
      this.#authenticated = true
      this.#onAuthenticated?.()
    }
  }

  #fail(problem: string): void {
    this.end(new MalformedError(`bulk: ${problem}`))
    this.socket.destroy()
  }
}
