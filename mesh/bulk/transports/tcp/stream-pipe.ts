import { once } from 'node:events'
import type { Connection, Stream } from '@libp2p/interface'
import { socketBytesRead } from '../../../echo.ts'
import { CHUNK_BYTES, CLOSE_TIMEOUT } from '../../limits.ts'
import { joined } from '../../memory.ts'

/** What a pipe tells its owner. */
export interface PipeEvents {
  /** Memory where the next bytes may be put, to be handed over by `data` from there; undefined where that is of no use. */
  place?(): Uint8Array | undefined
  /** A piece of what came, in order; only valid during the call. */
  data(piece: Uint8Array): void
  /** `writable` may have become true. */
  writable(): void
  /** Nothing comes or goes any more. Without an error, the other side closed in order. Called once. */
  end(error?: Error): void
}

/** An encrypted, ordered connection of bytes with backpressure: what the frames of a stream channel move over. */
export interface Pipe {
  /** The transport can take another write; when it is false, `writable()` is called later. */
  readonly writable: boolean
  /** Bytes written but not yet taken by the transport. */
  readonly buffered: number
  /** Payload of the chunks that suit it. */
  readonly chunkBytes: number
  /** Bytes that the socket has read, including those of an incomplete message. It is absent if the pipe has no socket to read from. */
  readonly socketBytesRead?: number
  start(events: PipeEvents): void
  /** Send `frame`, which now belongs to the pipe; or, where there is a `body`, both behind one another: these are the caller's again when the call returns. */
  write(frame: Uint8Array, body?: Uint8Array): void
  /** Stop and go on reading. */
  pause(): void
  resume(): void
  /** Close in order, what was written first. */
  close(options?: { signal?: AbortSignal }): Promise<void>
  /** Drop everything at once. */
  abort(error: Error): void
}

/** The connection below libp2p's, which the interface hides and whose queue must be looked at for backpressure to reach the sender. */
interface WithTransport {
  maConn?: { writeBufferLength?: number }
}

/**
 * A libp2p stream as a pipe.
 *
 * libp2p signals `drain` on every layer for every write that the socket took, also while more waits further down; so a write is
 * allowed only when both the stream and the socket's queue are below one chunk, and is looked at again after the layers had their
 * turn (`setImmediate`).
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
    // a paused reader may still be sent a whole yamux window, 16 MiB at most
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
    // a transport that closed in order may have left something to read
    stream.addEventListener('close', event => (event.error || stream.readBufferLength === 0) && this.#end(event.error))
    stream.addEventListener('end', () => {
      // the event that says why follows
      if (stream.status === 'aborted' || stream.status === 'reset') return
      stream.close({ signal: AbortSignal.timeout(CLOSE_TIMEOUT) }).catch(error => stream.abort(error))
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
    if (!this.#ended) this.#stream.pause()
  }

  resume(): void {
    if (this.#ended) return
    try {
      this.#stream.resume()
    } catch (error) {
      // All that was left is read by now, but it also tells the peer, whose connection may be gone.
      this.#end(error as Error)
    }
  }

  async close(options?: { signal?: AbortSignal }): Promise<void> {
    const closed = once(this.#stream, 'close', options)
    closed.catch(() => {})
    await this.#stream.close(options)
    // The peer closes once it has read all. Who ended the connection before would take from it what is still under way.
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
