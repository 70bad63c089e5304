import { on } from 'node:events'
import type { Stream, StreamMessageEvent } from '@libp2p/interface'
import * as lp from 'it-length-prefixed'
import { Uint8ArrayList } from 'uint8arraylist'
import { MalformedError } from '../../common/index.ts'
import { skipIdleEvents } from '../coalescing-encrypter.ts'
import { updateSparingly } from './window.ts'

/** The maximum size of one write. A larger write would delay the other streams of the connection. */
const SLICE_BYTES = 64 * 1024
/** A length prefix of this size allows frames of up to 256 MiB, which is above every limit in use. */
const MAX_PREFIX_BYTES = 4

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

/**
 * Sends and receives length-prefixed frames on a libp2p stream, with a bounded send queue. Frames sent in one turn of the event loop are
 * written together, because encrypting and writing have a high fixed cost. Frames are sent in order and in slices, so that other streams of
 * the connection can send in between. An invalid frame aborts the stream.
 */
export class Channel {
  readonly stream: Stream
  readonly #init: ChannelInit
  readonly #queue = new Uint8ArrayList()
  readonly #waiters = new Set<() => void>()
  /** The number of bytes that have been passed to the stream. */
  #sent = 0
  #closed = false
  #closing = false
  #full = false
  #scheduled = false

  constructor(stream: Stream, init: ChannelInit) {
    this.stream = stream
    this.#init = init
    updateSparingly(stream)
    skipIdleEvents(stream)
    // The stream's own iterator is unsuitable, because it drops the data that arrived while reading was paused if the peer then closes.
    const messages = on(stream, 'message', { close: ['end'] })
    const reading = this.#read(messages as AsyncIterable<[StreamMessageEvent]>)
    const closed = (error?: Error) => {
      if (error !== undefined || stream.readBufferLength === 0) void messages.return?.()
      // The frames that have arrived are delivered first.
      void reading.then(() => this.#ended(error))
    }
    stream.addEventListener('close', ({ error }) => closed(error))
    stream.addEventListener('drain', () => {
      this.#full = false
      this.#pump()
    })
    if (stream.status !== 'open') queueMicrotask(closed)
    if (stream.readableEnded) {
      // The event `end` has passed. The negotiation of the protocol may have put data back since then, which is still delivered.
      const endIfRead = () => stream.readBufferLength === 0 && void messages.return?.()
      stream.addEventListener('message', endIfRead)
      endIfRead()
    }
  }

  get open(): boolean {
    return !this.#closed && !this.#closing && this.stream.writeStatus === 'writable'
  }

  /** The number of bytes in the send queue. */
  get queued(): number {
    return this.#queue.byteLength
  }

  /** Queues a message. @returns its offset in the stream, or undefined if the queue is full or the stream is gone */
  send(message: Uint8Array): number | undefined {
    if (!this.open || (this.queued > 0 && this.queued + message.byteLength > this.#init.maxQueue)) return undefined
    const offset = this.#sent + this.queued
    this.#queue.append(lp.encode.single(message, { maxDataLength: message.byteLength }))
    this.#schedule()
    return offset
  }

  /** Returns whether any part of the message at `offset` has left the queue, in which case the peer may have received it. */
  hasSent(offset: number): boolean {
    return this.#sent > offset
  }

  /** Resolves when at most `bytes` are queued, when the stream has ended, or when `signal` is aborted. */
  async drained(bytes: number, signal: AbortSignal): Promise<void> {
    while (this.queued > bytes && !this.#closed && !signal.aborted) {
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

  async #read(messages: AsyncIterable<[StreamMessageEvent]>): Promise<void> {
    const { maxFrame, onFrame } = this.#init
    const unread = new Uint8ArrayList()
    const failed = () => this.stream.status === 'aborted' || this.stream.status === 'reset'
    try {
      for await (const [{ data }] of messages) {
        unread.append(data)
        for (let frame = takeFrame(unread, maxFrame); frame; frame = takeFrame(unread, maxFrame)) if (!this.#closed) onFrame(frame)
      }
      if (unread.byteLength > 0) throw new MalformedError('the stream has ended in the middle of a frame')
      // Protocols signal completion with their own frames, so nothing needs to be sent on a half-closed stream.
      if (this.stream.status === 'open') this.close()
    } catch (error) {
      // A stream that has failed may end in the middle of a frame, and reports its own error.
      if (!failed()) this.abort(error as Error)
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
      if (this.queued > 0 && !this.#full && !this.#closed) {
        this.#full = !this.stream.send(this.#slice())
        if (this.queued > 0 && !this.#full) {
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
    if (this.#closing && this.queued === 0) this.stream.close().catch(error => this.abort(error as Error))
  }

  /** Takes the next bytes off the queue. */
  #slice(): Uint8Array {
    const slice = this.#queue.subarray(0, Math.min(this.queued, SLICE_BYTES))
    this.#queue.consume(slice.byteLength)
    this.#sent += slice.byteLength
    return slice
  }

  #ended(error?: Error): void {
    if (this.#closed) return
    this.#closed = true
    this.#queue.consume(this.queued)
    for (const wake of this.#waiters) wake()
    this.#init.onClose(error)
  }
}

/**
 * Removes the first frame if it is complete. The library's decoder is a chain of generators, which costs more than a short request.
 *
 * @throws MalformedError
 */
function takeFrame(unread: Uint8ArrayList, maxFrame: number): Uint8Array | undefined {
  let length = 0
  for (let start = 1; start <= unread.byteLength; start++) {
    const byte = unread.get(start - 1)
    length += (byte & 0x7f) << (7 * (start - 1))
    if (byte >= 0x80 && start === MAX_PREFIX_BYTES) throw new MalformedError('the length of a frame does not end')
    if (byte >= 0x80) continue
    if (length > maxFrame) throw new MalformedError(`a frame has ${length} bytes; the limit is ${maxFrame}`)
    if (unread.byteLength < start + length) return undefined
    const frame = unread.subarray(start, start + length)
    unread.consume(start + length)
    return frame
  }
  return undefined
}
