import { once } from 'node:events'
import { connect, type Socket } from 'node:net'
import { MalformedError } from '../../../../common/index.ts'
import { type Cipher, MAX_TEXT_BYTES, SEALING_BYTES, sealedBytes } from '../../../../native/index.ts'
import { CHUNK_BYTES, CLOSE_TIMEOUT, MAX_CHUNK_BYTES, SPARE_CHUNKS } from '../../limits.ts'
import type { Pipe, PipeEvents } from './stream-pipe.ts'

const EMPTY: Uint8Array = new Uint8Array(0)
/** A chunk, and the small frames before it. */
const SEALED_CHUNK = sealedBytes(MAX_TEXT_BYTES) + sealedBytes(MAX_CHUNK_BYTES)
/** What is read in a turn of the event loop, at most. */
const READ_BYTES = SEALED_CHUNK
/** Memory of sealed chunks that have left, by whichever lane: the one used last is still in the cache. */
const spare: Uint8Array[] = []

/** The two ends of a lane: bytes go from an {@link OutgoingLane} to an {@link IncomingLane}; an empty message is the first one, and the last. */
abstract class Lane {
  readonly chunkBytes = MAX_CHUNK_BYTES
  protected readonly socket: Socket
  protected events: PipeEvents | undefined
  protected ended = false
  #reason: Error | undefined

  constructor(socket: Socket) {
    this.socket = socket
    socket.setNoDelay(true)
    socket.on('error', error => this.end(error))
    let left = false
    socket.on('end', () => {
      left = true
      this.left()
    })
    socket.on('close', () => left || this.end(new Error('the connection was reset')))
  }

  /** The other end has closed, and no last message has announced it. */
  protected left(): void {
    this.end(new Error('the connection was cut'))
  }

  async close(options: { signal?: AbortSignal } = {}): Promise<void> {
    this.ended = true
    if (this.socket.closed) return
    const closed = once(this.socket, 'close', options)
    this.socket.end()
    // what still comes is for nobody; it must be read for the end behind it to be seen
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

/** The end that sends. */
export class OutgoingLane extends Lane implements Pipe {
  readonly #cipher: Cipher
  /** Nobody receives any more. */
  #deserted = false

  constructor(socket: Socket, cipher: Cipher) {
    super(socket)
    this.#cipher = cipher
    this.#send(EMPTY)
  }

  get writable(): boolean {
    return !this.ended && !this.#deserted && this.buffered < CHUNK_BYTES
  }

  get buffered(): number {
    return this.socket.writableLength
  }

  start(events: PipeEvents): void {
    this.socket.on('drain', () => events.writable())
    this.socket.on('data', () => {
      this.end(new MalformedError('bulk: bytes came against the direction of a lane'))
      this.socket.destroy()
    })
    // its end is seen only by who reads
    this.socket.resume()
    this.begin(events)
  }

  write(frame: Uint8Array, body?: Uint8Array): void {
    if (!this.ended && !this.#deserted) this.#send(frame, body)
  }

  pause(): void {}

  resume(): void {}

  override close(options?: { signal?: AbortSignal }): Promise<void> {
    if (!this.ended && !this.#deserted) this.#send(EMPTY)
    return super.close(options)
  }

  /** A peer that closes in order says so where it sends, perhaps behind much that is still to be read. */
  protected override left(): void {
    this.#deserted = true
    setTimeout(() => super.left(), 2 * CLOSE_TIMEOUT).unref()
  }

  /** A body has messages of its own: the other end, which then knows the header, decrypts them to where they belong. */
  #send(frame: Uint8Array, body = EMPTY): void {
    const length = sealedBytes(frame.length) + (body.length > 0 ? sealedBytes(body.length) : 0)
    const chunk = length > MAX_TEXT_BYTES && length <= SEALED_CHUNK
    const sealed = chunk ? (spare.pop() ?? Buffer.allocUnsafeSlow(SEALED_CHUNK)) : Buffer.allocUnsafe(length)
    const at = this.#cipher.seal(frame, sealed, 0)
    if (body.length > 0) this.#cipher.seal(body, sealed, at)
    this.socket.write(sealed.subarray(0, length), error => {
      if (chunk && !error && spare.length < SPARE_CHUNKS) spare.push(sealed)
    })
  }
}

/** The end that receives; paused until `resume`. */
export class IncomingLane extends Lane implements Pipe {
  readonly writable = false
  readonly buffered = 0
  readonly #cipher: Cipher
  /** What is read comes to lie behind room for the part of a message that was left over before. */
  readonly #memory: Uint8Array
  #from = MAX_TEXT_BYTES + SEALING_BYTES
  #to = this.#from
  #paused = true
  #greeted = false
  #onGreeted: (() => void) | undefined

  private constructor(socket: Socket, memory: Uint8Array, cipher: Cipher) {
    super(socket)
    this.#memory = memory
    this.#cipher = cipher
  }

  /** Connect to a lane's other end, and say `greeting`. @returns the lane once the other end has shown that it has the key */
  static async connect(
    address: { host: string; port: number },
    greeting: Uint8Array,
    cipher: Cipher,
    signal: AbortSignal
  ): Promise<IncomingLane> {
    const memory = Buffer.allocUnsafeSlow(MAX_TEXT_BYTES + SEALING_BYTES + READ_BYTES)
    let lane: IncomingLane | undefined
    const onread = { buffer: memory.subarray(-READ_BYTES), callback: (length: number) => lane!.#came(length) }
    const socket = connect({ ...address, onread })
    lane = new IncomingLane(socket, memory, cipher)
    const greeted = new Promise<void>((resolve, reject) => {
      lane.#onGreeted = resolve
      lane.events = { data() {}, writable() {}, end: error => reject(error ?? new Error('the connection was closed')) }
      signal.addEventListener('abort', () => reject(signal.reason), { once: true })
    })
    socket.write(greeting)
    try {
      await greeted
    } catch (error) {
      lane.abort()
      throw error
    }
    lane.events = undefined
    return lane
  }

  get socketBytesRead(): number {
    return this.socket.bytesRead
  }

  start(events: PipeEvents): void {
    this.begin(events)
  }

  write(): void {
    throw new Error('a lane goes one way')
  }

  pause(): void {
    this.#paused = true
    this.socket.pause()
  }

  resume(): void {
    this.#paused = false
    if (this.#take()) this.socket.resume()
  }

  /** So much was read. @returns whether more may be */
  #came(length: number): boolean {
    if (this.ended) return true
    this.#to = this.#memory.length - READ_BYTES + length
    const more = this.#take()
    if (!more || length < READ_BYTES) return more
    // libuv would go on reading, 32 times as much, while all else waits
    setImmediate(() => this.#paused || this.socket.resume())
    return false
  }

  /** Passes on the messages that are whole. @returns whether more may be read */
  #take(): boolean {
    const memory = this.#memory
    while (!this.ended && !(this.#paused && this.#greeted)) {
      const from = this.#from
      let end = this.#endOf(from)
      if (end > this.#to) {
        // the rest comes behind it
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
        // those behind it that fit there too; an empty one is the last of all
        for (let next = this.#endOf(end); next <= this.#to; next = this.#endOf(end)) {
          const more = next - end - SEALING_BYTES
          if (more <= 0 || bytes + more > place.length) break
          bytes += more
          end = next
        }
      }
      this.#from = end
      const [into, at] = fits ? [place, 0] : [memory, from + 2]
      if (!this.#cipher.open(memory, from, end, into, at)) this.#fail('what came was not encrypted with the key of this lane')
      else this.#pass(into.subarray(at, at + bytes))
    }
    return this.ended
  }

  /** Where the message that begins at `from` ends; past all memory when its length has not come. */
  #endOf(from: number): number {
    return from + 2 > this.#to ? Number.POSITIVE_INFINITY : from + 2 + ((this.#memory[from]! << 8) | this.#memory[from + 1]!)
  }

  #pass(text: Uint8Array): void {
    if (this.#greeted && text.length > 0) this.events?.data(text)
    else if (this.#greeted) this.end()
    else if (text.length > 0) this.#fail('a lane began with something else than its greeting')
    else {
      this.#greeted = true
      this.#onGreeted?.()
    }
  }

  #fail(problem: string): void {
    this.end(new MalformedError(`bulk: ${problem}`))
    this.socket.destroy()
  }
}
