import { MalformedError } from '../../../common/index.ts'
import type { ChunkSource } from '../channel/outbound.ts'
import { CHUNK_BYTES, HEADER_BYTES, TURN_BYTES } from '../limits.ts'
import { copyBytes } from '../memory.ts'
import type { RingLink } from './ring-link.ts'

/** In place of a length, this marks that the next frame is at the start of the ring. */
const WRAP = 0xffffffff
/** Each frame is preceded by its length. */
const PREFIX_BYTES = 4
const MAX_FRAME_BYTES = HEADER_BYTES + CHUNK_BYTES

export interface RingTransportEvents {
  /** Receives a whole frame, which is valid only during the call. */
  frame(bytes: Uint8Array): void
  /** There may be room again. */
  writable(): void
  /** Called once if the link fails for a reason other than a protocol violation. */
  failed(error: Error): void
  /** The peer has violated the protocol. */
  violated(error: Error): void
}

/** A frame that the peer may not have received. A chunk is recorded by its position, and any other frame by its bytes. */
export interface Sent {
  frame?: Uint8Array
  handle: number
  offset: number
}

/**
 * Sends frames over a {@link RingLink}. Frames arrive whole, in order and at most once. Each frame is logged until the peer has received
 * it, so that lost frames can be resent over another transport if the link fails.
 */
export class RingTransport {
  readonly kind: 'rdma' | 'shm'
  /** The number of frames received so far. */
  received = 0
  bytesSent = 0
  bytesReceived = 0
  readonly #peer: string
  readonly #link: RingLink
  readonly #events: RingTransportEvents
  readonly #view: DataView
  readonly #outView: DataView
  readonly #log: (Sent & { end: number })[] = []
  /** The number of frames that were removed from the log because the peer has received them. */
  #taken = 0
  #head = 0
  #published = 0
  #tail = 0
  #position = 0
  #consumed = 0
  #starving = false
  #reading = false
  #paused = false
  #stopped = false
  #turnPending = false

  constructor(kind: 'rdma' | 'shm', peer: string, link: RingLink, events: RingTransportEvents) {
    this.kind = kind
    this.#peer = peer
    this.#link = link
    this.#events = events
    this.#view = new DataView(link.in.buffer, link.in.byteOffset, link.in.byteLength)
    this.#outView = new DataView(link.out.buffer, link.out.byteOffset, link.out.byteLength)
    link.start({ moved: () => this.#moved(), failed: error => this.#fail(error) })
  }

  /** The number of sent frames that the peer has not yet reported as received. */
  get inFlight(): number {
    return this.#log.length
  }

  /** Starts reading frames. */
  read(): void {
    this.#reading = true
    this.#moved()
  }

  pause(): void {
    this.#paused = true
  }

  resume(): void {
    this.#paused = false
    if (this.#reading) this.#soon()
  }

  /** Writes a frame. @returns false if the ring is full, in which case `writable` is called when there is space */
  write(frame: Uint8Array): boolean {
    const place = this.#reserve(frame.length)
    if (!place) return false
    place.set(frame)
    this.#commit(frame.length, { frame, handle: 0, offset: 0 })
    return true
  }

  /** Writes the next chunk of `source`. @returns false if there was no chunk or no space */
  writeChunk(source: ChunkSource): boolean {
    let bytes = 0
    const chunk = source.nextChunk(CHUNK_BYTES, (header, body) => {
      bytes = header.length + body.length
      const place = this.#reserve(bytes)
      if (!place) return false
      place.set(header)
      copyBytes(body, place, header.length)
      return true
    })
    if (chunk) this.#commit(bytes, chunk)
    return chunk !== undefined
  }

  /** Publishes the written frames to the peer. */
  flush(): void {
    if (this.#published === this.#head || this.#stopped) return
    this.#published = this.#head
    this.#guard(() => this.#link.publish(this.#head))
  }

  /** Requests a `writable` event for when the peer consumes data. */
  watch(): void {
    if (!this.#starving) this.#guard(() => this.#link.starve(true))
    this.#starving = true
    this.#trim()
  }

  /** Stops all events and reading. */
  stop(): void {
    this.#stopped = true
    this.#reading = false
  }

  /** Stops and releases the link. */
  close(): void {
    this.stop()
    this.#link.close()
    this.#log.length = 0
  }

  /**
   * Returns the frames that the peer did not receive, in the order in which they were sent.
   *
   * @param received - the number of frames that the peer claims to have received
   */
  lost(received: number): Sent[] {
    if (received < this.#taken || received > this.#taken + this.#log.length) {
      const sent = this.#taken + this.#log.length
      throw new MalformedError(
        `bulk: ${this.#peer} claims to have received ${received} frames, but ${sent} were sent and ${this.#taken} were confirmed`
      )
    }
    return this.#log.slice(received - this.#taken)
  }

  /** Reserves space for a frame directly in the ring. */
  #reserve(bytes: number): Uint8Array | undefined {
    if (this.#stopped) return undefined
    const { out } = this.#link
    const need = sizeOf(bytes)
    const at = this.#head & (out.length - 1)
    const toEnd = out.length - at
    const total = need <= toEnd ? need : toEnd + need
    if (distance(this.#tail, this.#head) + total > out.length) {
      this.#trim()
      if (distance(this.#tail, this.#head) + total > out.length) {
        // watch() checks again after it requests the event, because the peer may have consumed data in between.
        this.watch()
        if (distance(this.#tail, this.#head) + total > out.length) return undefined
      }
    }
    let start = at
    if (need > toEnd) {
      this.#outView.setUint32(at, WRAP, true)
      this.#head = (this.#head + toEnd) >>> 0
      start = 0
    }
    this.#outView.setUint32(start, bytes, true)
    return out.subarray(start + PREFIX_BYTES, start + PREFIX_BYTES + bytes)
  }

  #commit(bytes: number, sent: Sent): void {
    this.#head = (this.#head + sizeOf(bytes)) >>> 0
    this.bytesSent += bytes
    this.#log.push({ ...sent, end: this.#head })
  }

  /** Removes the frames that the peer has received from the log. */
  #trim(): void {
    if (this.#stopped) return
    this.#guard(() => {
      const consumed = this.#link.peerConsumed()
      if (distance(this.#tail, consumed) > distance(this.#tail, this.#published)) {
        throw new MalformedError(`bulk: ${this.#peer} claims to have received more than was sent`)
      }
      let count = 0
      while (count < this.#log.length && distance(this.#tail, this.#log[count].end) <= distance(this.#tail, consumed)) count++
      this.#log.splice(0, count)
      this.#taken += count
      this.#tail = consumed
    })
  }

  #moved(): void {
    if (this.#stopped) return
    if (this.#starving) {
      this.#starving = false
      this.#guard(() => this.#link.starve(false))
      this.#trim()
      this.#events.writable()
    }
    this.#take()
  }

  /** Reads frames for one turn of the event loop. */
  #take(): void {
    if (!this.#reading || this.#paused || this.#turnPending) return
    this.#guard(() => {
      const ring = this.#link.in
      const head = this.#link.peerHead()
      if (distance(this.#position, head) > ring.length) throw this.#invalidFrame()
      let budget = TURN_BYTES
      while (this.#position !== head && this.#reading && !this.#paused && budget > 0) {
        const at = this.#position & (ring.length - 1)
        const left = distance(this.#position, head)
        const length = left < 8 || (at & 7) !== 0 ? MAX_FRAME_BYTES + 1 : this.#view.getUint32(at, true)
        const need = length === WRAP ? ring.length - at : sizeOf(length)
        if (need > left || need > ring.length - at) throw this.#invalidFrame()
        if (length !== WRAP) {
          if (length < HEADER_BYTES || length > MAX_FRAME_BYTES) throw this.#invalidFrame()
          if (!this.#pass(ring.subarray(at + PREFIX_BYTES, at + PREFIX_BYTES + length))) return
          this.received++
          this.bytesReceived += length
          budget -= length
        }
        this.#position = (this.#position + need) >>> 0
        if (distance(this.#consumed, this.#position) >= ring.length / 4) this.#consume()
      }
      this.#consume()
      // If the head has moved in the meantime, a separate event reports that.
      if (this.#position !== head) this.#soon()
    })
  }

  /** @returns whether the frame was accepted */
  #pass(frame: Uint8Array): boolean {
    try {
      this.#events.frame(frame)
      return true
    } catch (error) {
      this.stop()
      this.#events.violated(error as Error)
      return false
    }
  }

  #consume(): void {
    if (this.#stopped || this.#consumed === this.#position) return
    this.#consumed = this.#position
    this.#link.consume(this.#position)
  }

  #soon(): void {
    if (this.#turnPending) return
    this.#turnPending = true
    setImmediate(() => {
      this.#turnPending = false
      this.#take()
    })
  }

  #invalidFrame(): MalformedError {
    return new MalformedError(`bulk: ${this.#peer} wrote an invalid frame to its ring`)
  }

  #guard(action: () => void): void {
    try {
      action()
    } catch (error) {
      if (error instanceof MalformedError) {
        this.stop()
        this.#events.violated(error)
      } else this.#fail(error as Error)
    }
  }

  #fail(error: Error): void {
    if (this.#stopped) return
    this.stop()
    this.#events.failed(error)
  }
}

/** Returns the space that a frame of `bytes` takes in the ring, including its prefix and padding. */
function sizeOf(bytes: number): number {
  return (bytes + PREFIX_BYTES + 7) & ~7
}

/** Bytes from `from` to `to`, positions modulo 2³². */
function distance(from: number, to: number): number {
  return (to - from) >>> 0
}
