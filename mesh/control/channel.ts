import type { Stream } from '@libp2p/interface'
import { FrameReader, prefixLength, writePrefix } from './frames.ts'
import { updateSparingly } from './window.ts'

/** The maximum size of one write. A larger write would delay the other streams of the connection. */
const SLICE_BYTES = 64 * 1024

/** Settings of a {@link Channel}. */
export interface ChannelInit {
  /** The maximum size of a received frame, in bytes. */
  maxFrame: number
  /** The maximum size of the send queue, in bytes. */
  maxQueue: number
  onFrame: (frame: Uint8Array) => void
  /** Called once when the stream ends. The error is undefined if both sides closed it gracefully. */
  onClose: (error?: Error) => void
}

/** Tracks a queued frame. `handed` becomes true once its first byte has left the queue. */
export interface Ticket {
  handed: boolean
}

interface Queued {
  message: Uint8Array
  /** The number of bytes of the message that have been sent. */
  sent: number
  ticket: Ticket
}

/**
 * Sends and receives length-prefixed frames on a libp2p stream, with a bounded send queue. Frames sent in one turn of the event loop are
 * written together, because encrypting and writing have a high fixed cost. Frames are sent in order and in slices, so that other streams of
 * the connection can send in between. An invalid frame aborts the stream.
 */
export class Channel {
  readonly stream: Stream
  readonly #reader: FrameReader
  readonly #init: ChannelInit
  readonly #queue: Queued[] = []
  readonly #waiters = new Set<() => void>()
  #queued = 0
  #closed = false
  #closing = false
  #full = false
  #scheduled = false

  constructor(stream: Stream, init: ChannelInit) {
    this.stream = stream
    this.#init = init
    this.#reader = new FrameReader(init.maxFrame)
    updateSparingly(stream)
    stream.addEventListener('close', ({ error }) => {
      // Data that arrived while reading was paused is delivered first.
      if (error !== undefined || stream.readBufferLength === 0) this.#ended(error)
      else stream.addEventListener('end', () => this.#ended())
    })
    stream.addEventListener('end', () => this.#remoteClosed())
    stream.addEventListener('drain', () => {
      this.#full = false
      this.#pump()
    })
    stream.addEventListener('message', event => this.#receive(event.data))
    if (stream.status !== 'open') queueMicrotask(() => this.#ended())
  }

  get open(): boolean {
    return !this.#closed && !this.#closing && this.stream.writeStatus === 'writable'
  }

  /** The number of bytes in the send queue. */
  get queued(): number {
    return this.#queued
  }

  /** Queues a message. @returns undefined when the queue is full or the stream is gone */
  send(message: Uint8Array): Ticket | undefined {
    if (!this.open || (this.#queued > 0 && this.#queued + message.byteLength > this.#init.maxQueue)) return undefined
    const ticket = { handed: false }
    this.#queue.push({ message, sent: 0, ticket })
    this.#queued += prefixLength(message) + message.byteLength
    this.#schedule()
    return ticket
  }

  /** Resolves when at most `bytes` are queued, when the stream has ended, or when `signal` is aborted. */
  async drained(bytes: number, signal: AbortSignal): Promise<void> {
    while (this.#queued > bytes && !this.#closed && !signal.aborted) {
      const { promise, resolve } = Promise.withResolvers<void>()
      const wake = () => resolve()
      this.#waiters.add(wake)
      signal.addEventListener('abort', wake, { once: true })
      await promise
      this.#waiters.delete(wake)
      signal.removeEventListener('abort', wake)
    }
  }

  /** Stops reading until {@link resume} is called. The sender blocks once its window is full. */
  pause(): void {
    if (this.stream.readStatus === 'readable') this.stream.pause()
  }

  resume(): void {
    if (this.stream.readStatus === 'paused') this.stream.resume()
  }

  /** Sends the queued frames and then closes the writing side. */
  close(): void {
    if (this.#closing || this.#closed) return
    this.#closing = true
    this.#pump()
  }

  abort(error: Error): void {
    this.stream.abort(error)
    this.#ended(error)
  }

  #receive(data: Parameters<FrameReader['push']>[0]): void {
    if (this.#closed) return
    try {
      for (const frame of this.#reader.push(data)) this.#init.onFrame(frame)
    } catch (error) {
      this.abort(error as Error)
    }
  }

  /** Schedules a write for the end of this turn of the event loop. The tick runs after the promise callbacks that are pending by then. */
  #schedule(): void {
    if (this.#scheduled) return
    this.#scheduled = true
    queueMicrotask(() =>
      process.nextTick(() => {
        this.#scheduled = false
        this.#pump()
      })
    )
  }

  #pump(): void {
    try {
      if (this.#queue.length > 0 && !this.#full && !this.#closed) {
        this.#full = !this.stream.send(this.#slice())
        if (this.#queue.length > 0 && !this.#full) {
          // Let the other streams send between slices.
          this.#full = true
          setImmediate(() => {
            this.#full = this.stream.writableNeedsDrain
            this.#pump()
          })
        }
      }
    } catch (error) {
      this.abort(error as Error)
      return
    }
    for (const wake of this.#waiters) wake()
    if (this.#closing && this.#queue.length === 0) this.#finish()
  }

  /** Takes the next bytes off the queue: whole frames while they fit, or a part of a large one. */
  #slice(): Uint8Array {
    const slice = Buffer.allocUnsafe(Math.min(this.#queued, SLICE_BYTES))
    let at = 0
    let taken = 0
    while (taken < this.#queue.length) {
      const head = this.#queue[taken]!
      const { message, sent } = head
      if (sent === 0) {
        if (at > 0 && at + prefixLength(message) + message.byteLength > slice.byteLength) break
        at = writePrefix(message, slice, at)
        head.ticket.handed = true
      }
      const part = Math.min(message.byteLength - sent, slice.byteLength - at)
      slice.set(part === message.byteLength ? message : message.subarray(sent, sent + part), at)
      at += part
      head.sent += part
      if (head.sent < message.byteLength) break
      taken++
    }
    this.#queue.splice(0, taken)
    this.#queued -= at
    return at === slice.byteLength ? slice : slice.subarray(0, at)
  }

  #remoteClosed(): void {
    if (this.stream.status === 'aborted' || this.stream.status === 'reset') return
    // Protocols signal completion with their own frames, so nothing needs to be sent on a half-closed stream.
    if (this.#reader.buffered > 0) this.abort(new Error('the stream ended in the middle of a frame'))
    else this.close()
  }

  #finish(): void {
    this.stream.close().catch(error => this.abort(error as Error))
  }

  #ended(error?: Error): void {
    if (this.#closed) return
    this.#closed = true
    this.#queue.length = 0
    this.#queued = 0
    for (const wake of this.#waiters) wake()
    this.#init.onClose(error)
  }
}
