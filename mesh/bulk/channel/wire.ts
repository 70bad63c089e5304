import { GradmeshError, MalformedError, UnreachableError } from '../../../common/index.ts'
import { CLOSE_TIMEOUT_MS, TURN_BYTES } from '../limits.ts'
import type { RingTransport, Sent } from '../transports/ring-transport.ts'
import type { Pipe } from '../transports/tcp/stream-pipe.ts'
import { FrameQueue } from './frame-queue.ts'
import { encodeFrame, FrameParser, type FrameSink, FrameType } from './frames.ts'
import { Keepalive, type KeepaliveOptions, StalledError } from './keepalive.ts'
import type { ChunkSource } from './outbound.ts'

export interface WireSink extends FrameSink {
  /** Called once, when the wire has ended. */
  end(error?: Error): void
}

/**
 * Sends and receives frames over a channel's current transport. Control frames and messages go before chunks. Each turn of the event loop
 * sends one batch of them and one chunk, so neither starves the other, and the event loop is never blocked for longer than it takes to
 * encrypt a chunk.
 */
export class Wire {
  /** Receives the frames. It may be replaced between two frames. */
  sink: WireSink
  /** Supplies the chunks to send. */
  source: ChunkSource | undefined
  /** Receives the peer's one offer of a data connection. While it is unset, an offer is a protocol violation. */
  onOffer: ((offer: Uint8Array) => void) | undefined
  /** Receives the frames of the transport upgrade. While it is unset, they are a protocol violation. */
  onUpgradeFrame: ((type: number, handle: number, value: number, body: Uint8Array) => void) | undefined
  /** It is set while the channel is dormant, and makes it open its data connections and faster transports. */
  onDemand: (() => void) | undefined

  readonly #peer: string
  readonly #keepalive: Keepalive
  readonly #parser: FrameParser
  #bytesSent = 0
  #bytesReceived = 0
  #socketBytesRead: number | undefined
  readonly #first: Pipe
  /** The pipes that replaced the first one, one for each direction. */
  #outgoing: Pipe | undefined
  #incoming: Pipe | undefined
  /**
   * Set if the inbound data connection ended before the peer moved to it. If the peer still moves, frames are lost and this ends the wire.
   */
  #onIncomingLost: (() => void) | undefined
  /** The pipe for outbound frames that do not use the ring. */
  #output: Pipe
  /** The pipe for inbound frames that do not use the ring. */
  #input: Pipe
  /** The shared-memory or RDMA transport, if there is one. */
  #ring: RingTransport | undefined
  readonly #ringParser: FrameParser
  /** The route of outbound frames. They are held during a failover, until it is known which frames were lost. */
  #route: 'stream' | 'ring' | 'held' = 'stream'
  /** Whether the peer has announced that its further frames come over the data connection. */
  #inputMoved = false
  readonly #queue: FrameQueue
  #microtaskPending = false
  #immediatePending = false
  #paused = false
  #ended = false
  #closing = false
  #onIdle: (() => void) | undefined
  readonly #onEnded: ((error?: Error) => void)[] = []

  constructor(peer: string, pipe: Pipe, sink: WireSink, options: KeepaliveOptions = {}) {
    this.#peer = peer
    this.#first = this.#output = this.#input = pipe
    this.sink = sink
    this.#keepalive = new Keepalive(options, {
      isSilenceExpected: () => this.#isReceiving() || this.#paused,
      sendHeartbeat: () => this.sendNow(encodeFrame(FrameType.heartbeat)),
      onSilence: silenceMs => this.fail(new StalledError(brokenMessage(peer, `nothing was received for ${Math.round(silenceMs / 1000)} s`)))
    })
    this.#queue = new FrameQueue(peer)
    const chunks = {
      chunkStart: (handle: number, offset: number, length: number) => this.sink.chunkStart(handle, offset, length),
      chunkPlace: (bytes: number) => this.sink.chunkPlace?.(bytes),
      chunkBytes: (piece: Uint8Array) => this.sink.chunkBytes(piece),
      chunkEnd: () => this.sink.chunkEnd()
    }
    this.#parser = new FrameParser({ ...chunks, frame: (type, handle, value, body) => this.#onFrame(type, handle, value, body) })
    this.#ringParser = new FrameParser({ ...chunks, frame: (type, handle, value, body) => this.sink.frame(type, handle, value, body) })
    this.#start(pipe)
  }

  get ended(): boolean {
    return this.#ended
  }

  /** Whether both directions use data connections. */
  get moved(): boolean {
    return this.#output !== this.#first && this.#input !== this.#first
  }

  /** Bytes handed to a pipe or a ring. */
  get bytesSent(): number {
    return this.#bytesSent + (this.#ring?.bytesSent ?? 0)
  }

  get bytesReceived(): number {
    return this.#bytesReceived + (this.#ring?.bytesReceived ?? 0)
  }

  /** The kind of ring on which frames are currently sent, if any. */
  get ringKind(): 'rdma' | 'shm' | undefined {
    return this.#route === 'ring' ? this.#ring?.kind : undefined
  }

  /** Calls `callback` when the wire has ended, after the sink has been notified. */
  onEnd(callback: (error?: Error) => void): void {
    this.#onEnded.push(callback)
  }

  /** Sends all further frames over `pipe`. `moved` is the last frame on the first pipe, which stays open but is idle in this direction. */
  sendOver(pipe: Pipe): void {
    if (this.#ended || this.#closing || this.#outgoing) {
      pipe.abort(new Error('the data connection is no longer needed'))
      return
    }
    this.sendNow(encodeFrame(FrameType.moved))
    this.#outgoing = this.#output = pipe
    this.#start(pipe)
    // No data arrives in this direction, but only a reader notices that the connection has ended.
    pipe.resume()
    this.wake()
  }

  /** Reads the frames that follow the peer's `moved` from `pipe`, whether or not `moved` has arrived yet. */
  receiveOver(pipe: Pipe): void {
    const drop = () => pipe.abort(new Error('the data connection is no longer needed'))
    if (this.#ended || this.#incoming) drop()
    // If the pipe were dropped now, the peer would take that for the end of the wire and stop reading.
    else if (this.#closing) this.onEnd(drop)
    else {
      this.#incoming = pipe
      pipe.pause()
      this.#start(pipe)
      if (this.#inputMoved) this.#switchInput()
    }
  }

  /** Queues a control frame. */
  control(frame: Uint8Array): void {
    if (this.#ended || this.#closing) return
    try {
      this.#queue.control(frame)
    } catch (error) {
      this.fail(error as Error)
      return
    }
    this.wake()
  }

  /** @throws OverloadedError when the queue is full */
  message(frame: Uint8Array): void {
    this.#queue.message(frame)
    this.wake()
  }

  /** Sends a frame over the encrypted pipe immediately, bypassing the queue and the ring. */
  sendNow(frame: Uint8Array): void {
    if (!this.#ended) this.#write(frame)
  }

  /** Attaches a ring transport, or detaches it if `ring` is undefined. */
  setRing(ring: RingTransport | undefined): void {
    this.#bytesSent += this.#ring?.bytesSent ?? 0
    this.#bytesReceived += this.#ring?.bytesReceived ?? 0
    this.#ring = ring
    if (this.#paused) ring?.pause()
  }

  /** Handles a frame that arrived through the ring. */
  onRingFrame(frame: Uint8Array): void {
    if (this.#ended) return
    this.#keepalive.received()
    this.#ringParser.push(frame)
    if (!this.#ringParser.idle && !this.#ended)
      throw new MalformedError(`bulk: ${this.#peer} sent a ring entry that is not exactly one frame`)
  }

  /** Sends all further frames through the ring. */
  switchToRing(): void {
    this.#route = 'ring'
    this.wake()
  }

  /** Holds all queued frames and chunks until `failOver`. */
  hold(): void {
    this.#route = 'held'
  }

  /** Switches back to the stream, starting with the frames that the ring lost. */
  failOver(lost: Sent[]): void {
    this.#route = 'stream'
    this.#queue.prepend(lost.flatMap(({ frame }) => frame ?? []))
    // In reverse order, each transfer ends up rewound to its earliest lost chunk.
    for (const { frame, handle, offset } of lost.toReversed()) if (!frame) this.source?.rewind(handle, offset)
    this.wake()
  }

  /** Schedules sending. Call it when there is something new to send. */
  wake(): void {
    if (this.#microtaskPending || this.#ended) return
    this.#microtaskPending = true
    queueMicrotask(() => {
      this.#microtaskPending = false
      this.#pump()
    })
  }

  pause(): void {
    this.#paused = true
    this.#input.pause()
    this.#ring?.pause()
  }

  resume(): void {
    this.#paused = false
    this.#keepalive.received()
    this.#input.resume()
    this.#ring?.resume()
  }

  /** Sends the queued frames, but no more chunks, and closes the wire. It waits for at most {@link CLOSE_TIMEOUT_MS}. */
  async close(): Promise<void> {
    if (this.#ended || this.#closing) return
    this.#closing = true
    this.source = undefined
    const signal = AbortSignal.timeout(CLOSE_TIMEOUT_MS)
    try {
      await new Promise<void>((resolve, reject) => {
        this.#onIdle = resolve
        signal.addEventListener('abort', () => reject(signal.reason), { once: true })
        this.wake()
      })
      // The outbound pipe closes first, because the peer must read its frames before it sees the other pipes end.
      await this.#output.close({ signal })
      await this.#incoming?.close({ signal })
      if (this.#outgoing) await this.#first.close({ signal })
    } catch (error) {
      this.#abortPipes(error as Error)
    }
    this.#finish(undefined)
  }

  /** Ends the wire immediately with `error`. */
  fail(error: Error): void {
    if (this.#ended) return
    this.#abortPipes(error)
    this.#finish(error)
  }

  /** Returns whether the socket has read anything since the last call. On a slow link, one encrypted message can take many seconds. */
  #isReceiving(): boolean {
    const before = this.#socketBytesRead
    this.#socketBytesRead = this.#input.socketBytesRead
    return this.#socketBytesRead !== before
  }

  #start(pipe: Pipe): void {
    pipe.start({
      place: () => (pipe === this.#input && !this.#ended ? this.#parser.place : undefined),
      data: piece => this.#onData(piece, pipe),
      writable: () => this.#pump(),
      end: error => this.#onPipeEnd(error, pipe)
    })
  }

  #onData(piece: Uint8Array, from: Pipe): void {
    if (this.#ended) return
    this.#bytesReceived += piece.length
    this.#keepalive.received()
    try {
      if (from !== this.#input || (from === this.#first && this.#inputMoved)) {
        throw new MalformedError(`bulk: ${this.#peer} sent data on an inactive connection`)
      }
      this.#parser.push(piece)
    } catch (error) {
      this.fail(error as Error)
    }
  }

  #onFrame(type: number, handle: number, value: number, body: Uint8Array): void {
    if (type === FrameType.heartbeat) return
    if (type === FrameType.moved) {
      if (this.#inputMoved) throw new MalformedError(`bulk: ${this.#peer} moved to a data connection twice`)
      this.#inputMoved = true
      if (this.#incoming) this.#switchInput()
    } else if (type === FrameType.offer) {
      const { onOffer } = this
      this.onOffer = undefined
      if (!onOffer) throw new MalformedError(`bulk: ${this.#peer} offered a data connection unexpectedly`)
      onOffer(body)
    } else if (type >= FrameType.proposal) {
      if (!this.onUpgradeFrame) throw new MalformedError(`bulk: ${this.#peer} proposed a transport upgrade before the channel was accepted`)
      this.onUpgradeFrame(type, handle, value, body)
    } else {
      this.sink.frame(type, handle, value, body)
    }
  }

  #switchInput(): void {
    this.#input = this.#incoming!
    if (this.#onIncomingLost) this.#onIncomingLost()
    else if (!this.#paused) this.#input.resume()
  }

  #pipes(): Pipe[] {
    return [this.#first, this.#outgoing, this.#incoming].filter(pipe => pipe !== undefined)
  }

  #abortPipes(error: Error): void {
    for (const pipe of this.#pipes()) pipe.abort(error)
  }

  #onPipeEnd(error: Error | undefined, ended: Pipe): void {
    if (ended === this.#incoming && ended !== this.#input) {
      // The peer abandoned a data connection that was established too late, and stays on the stream.
      this.#onIncomingLost = () => this.#onPipeEnd(error, ended)
      return
    }
    const foreign = error && !(error instanceof GradmeshError)
    const reason = foreign ? new UnreachableError(brokenMessage(this.#peer, error.message), { cause: error }) : error
    for (const pipe of this.#pipes()) {
      if (pipe === ended) continue
      if (reason) pipe.abort(reason)
      else pipe.close({ signal: AbortSignal.timeout(CLOSE_TIMEOUT_MS) }).catch(late => pipe.abort(late))
    }
    this.#finish(reason)
  }

  #finish(error: Error | undefined): void {
    if (this.#ended) return
    this.#ended = true
    this.#parser.stop()
    this.#ringParser.stop()
    this.#keepalive.stop()
    this.#queue.clear()
    this.#onIdle?.()
    this.sink.end(error)
    for (const callback of this.#onEnded) callback(error)
  }

  #pump(): void {
    if (this.#ended || this.#route === 'held') return
    if (this.#route === 'ring') {
      this.#pumpRing(this.#ring!)
      return
    }
    if (!this.#output.writable) return
    // Small frames go out with this turn's chunk, because a separate write would cost both sides a system call.
    if (this.#immediatePending && this.source?.ready) return
    const batch = this.#queue.batch()
    const chunk = this.source?.nextChunk(this.#output.chunkBytes, (header, body) => {
      this.#write(batch ? Buffer.concat([batch, header]) : header, body)
      return true
    })
    if (batch && !chunk) this.#write(batch)
    if (!this.#queue.empty || this.source?.ready) this.#pumpSoon()
    else this.#onIdle?.()
  }

  /** Sends more per turn than on a stream, because a ring needs no encryption. */
  #pumpRing(ring: RingTransport): void {
    const start = ring.bytesSent
    let room = true
    this.#queue.drain(frame => {
      room = ring.write(frame)
      return room
    })
    while (room && this.source?.ready && ring.bytesSent - start < TURN_BYTES) {
      room = ring.writeChunk(this.source)
      // Flushing now lets the peer copy this chunk while the next one is written.
      ring.flush()
    }
    ring.flush()
    if (this.#ended || this.#route !== 'ring') return
    if (room && this.source?.ready) this.#pumpSoon()
    else if (this.#closing) {
      ring.watch()
      if (ring.inFlight === 0 && this.#queue.empty) this.#onIdle?.()
    }
  }

  #pumpSoon(): void {
    if (this.#immediatePending) return
    this.#immediatePending = true
    setImmediate(() => {
      this.#immediatePending = false
      this.#pump()
    })
  }

  #write(frame: Uint8Array, body?: Uint8Array): void {
    this.#bytesSent += frame.length + (body?.length ?? 0)
    this.#keepalive.sent()
    try {
      this.#output.write(frame, body)
    } catch (error) {
      this.#output.abort(error as Error)
      this.#onPipeEnd(error as Error, this.#output)
    }
  }
}

function brokenMessage(peer: string, why: string): string {
  return `bulk: the channel to ${peer} broke: ${why}`
}
