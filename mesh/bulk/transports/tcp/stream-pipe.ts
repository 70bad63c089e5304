import { once } from 'node:events'
import type { Connection, Stream } from '@libp2p/interface'
import { socketBytesRead } from '../../../echo.ts'
import { CHUNK_BYTES, CLOSE_TIMEOUT_MS } from '../../limits.ts'
import { joined } from '../../memory.ts'

/** The events of a pipe. */
export interface PipeEvents {
  /** Returns memory into which the pipe may write the next bytes before it passes them to `data`, or undefined if that saves no copy. */
  place?(): Uint8Array | undefined
  /** Receives the next piece of data, which is valid only during the call. */
  data(piece: Uint8Array): void
  /** `writable` may have become true. */
  writable(): void
  /** Called once, when the pipe has ended in both directions. There is no error if the peer closed it gracefully. */
  end(error?: Error): void
}

/** An encrypted, ordered byte stream with backpressure, which carries a channel's frames. */
export interface Pipe {
  /** Whether the transport can take another write. If it cannot, the `writable` event follows later. */
  readonly writable: boolean
  /** Bytes written but not yet taken by the transport. */
  readonly buffered: number
  /** The preferred payload size of a chunk. */
  readonly chunkBytes: number
  /** Bytes that the socket has read, including those of an incomplete message. It is absent if the pipe has no socket to read from. */
  readonly socketBytesRead?: number
  start(events: PipeEvents): void
  /** Sends `frame`, followed by `body` if given. Without a body, the pipe keeps `frame`. With one, the caller may reuse both afterwards. */
  write(frame: Uint8Array, body?: Uint8Array): void
  /** Stops reading until `resume`. */
  pause(): void
  resume(): void
  /** Sends the buffered data and closes gracefully. */
  close(options?: { signal?: AbortSignal }): Promise<void>
  /** Closes immediately and discards the buffered data. */
  abort(error: Error): void
}

/** Exposes the transport under a libp2p connection. The interface hides it, but backpressure depends on the length of its queue. */
interface WithTransport {
  maConn?: { writeBufferLength?: number }
}

/**
 * Adapts a libp2p stream to a pipe.
 *
 * Every layer of libp2p emits `drain` for every write that the socket accepts, even while more data is queued further down. So a write is
 * allowed only when the stream and the socket together buffer less than one chunk. That is checked again in `setImmediate`, after all
 * layers have run.
 */
export class StreamPipe implements Pipe {
  readonly chunkBytes = CHUNK_BYTES
  readonly #stream: Stream
  readonly #connection: Connection
  readonly #transport: { writeBufferLength?: number } | undefined
  #events: PipeEvents | undefined
  #checkPending = false
  #ended = false

  constructor(stream: Stream, connection: Connection) {
    this.#stream = stream
    this.#connection = connection
    this.#transport = (connection as WithTransport).maConn
    // A paused reader can still receive a whole yamux window of up to 16 MiB.
    stream.maxReadBufferLength = Math.max(stream.maxReadBufferLength, 17 * 1024 * 1024)
  }

  get writable(): boolean {
    return !this.#ended && !this.#stream.writableNeedsDrain && this.buffered < CHUNK_BYTES
  }

  get buffered(): number {
    return this.#stream.writeBufferLength + (this.#transport?.writeBufferLength ?? 0)
  }

  get socketBytesRead(): number {
    return socketBytesRead(this.#connection)
  }

  start(events: PipeEvents): void {
    this.#events = events
    const stream = this.#stream
    stream.addEventListener('drain', () => this.#check())
    // After a graceful close there may still be data to read.
    stream.addEventListener('close', event => (event.error || stream.readBufferLength === 0) && this.#end(event.error))
    stream.addEventListener('end', () => {
      // A `close` event with the reason follows.
      if (stream.status === 'aborted' || stream.status === 'reset') return
      stream.close({ signal: AbortSignal.timeout(CLOSE_TIMEOUT_MS) }).catch(error => stream.abort(error))
      this.#end()
    })
    stream.addEventListener('message', event => {
      const { data } = event
      if (data instanceof Uint8Array) {
        events.data(data)
        return
      }
      for (const piece of data) events.data(piece)
    })
    if (stream.status !== 'open') queueMicrotask(() => this.#end(new Error(`the stream is ${stream.status}`)))
  }

  write(frame: Uint8Array, body?: Uint8Array): void {
    if (!this.#ended && this.#stream.writeStatus === 'writable') this.#stream.send(body ? joined(frame, body) : frame)
  }

  pause(): void {
    if (this.#ended || this.#stream.readStatus !== 'readable') return
    try {
      this.#stream.pause()
    } catch (error) {
      // pause() notifies the peer, which fails if the connection is gone. The caller is a listener, where an error would end the process.
      this.#end(error as Error)
    }
  }

  resume(): void {
    if (this.#ended) return
    try {
      this.#stream.resume()
    } catch (error) {
      // resume() has delivered the buffered data by now. It also notifies the peer, which fails if the connection is gone.
      this.#end(error as Error)
    }
  }

  async close(options?: { signal?: AbortSignal }): Promise<void> {
    const closed = once(this.#stream, 'close', options)
    // The promise is awaited below if its result matters.
    closed.catch(() => {})
    await this.#stream.close(options)
    // The peer closes after it has read everything. Ending the connection earlier would discard data that is still in flight.
    if (this.#stream.status === 'open' || this.#stream.status === 'closing') await closed
    this.#ended = true
  }

  abort(error: Error): void {
    this.#ended = true
    this.#stream.abort(error)
  }

  #check(): void {
    if (this.#checkPending) return
    this.#checkPending = true
    setImmediate(() => {
      this.#checkPending = false
      if (this.writable) this.#events?.writable()
    })
  }

  #end(error?: Error): void {
    if (this.#ended) return
    this.#ended = true
    this.#events?.end(error)
  }
}
