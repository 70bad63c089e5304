import { AbortedError, GradmeshError, MalformedError, TooLargeError, UnreachableError } from '../../../common/index.ts'
import { MAX_MESSAGE_BYTES, MAX_QUEUED_MESSAGE_BYTES, MAX_QUEUED_MESSAGES, WAKING_BYTES } from '../limits.ts'
import type { BulkChannel, BulkStatistics } from './channel.ts'
import { decodeId, encodeFrame, FrameType } from './frames.ts'
import { OutboundTransfers } from './outbound.ts'
import { ReceiveBuffers } from './receive-buffers.ts'
import { shield } from './shield.ts'
import type { Wire, WireSink } from './wire.ts'

/** Implements BulkChannel on an accepted wire, independently of the transport that the wire uses. */
export class WireChannel implements BulkChannel, WireSink {
  readonly peer: string
  readonly #wire: Wire
  readonly #inbound: ReceiveBuffers
  readonly #outbound: OutboundTransfers
  readonly #messageCallbacks = new Set<(body: Uint8Array) => void>()
  readonly #closeCallbacks = new Set<(error?: Error) => void>()
  /** Messages that arrived before the first callback was added. */
  #early: Uint8Array[] = []
  #earlyBytes = 0
  #paused = false
  #messagesReceived = 0
  #ended: GradmeshError | undefined

  constructor(peer: string, wire: Wire) {
    this.peer = peer
    this.#wire = wire
    const write = (frame: Uint8Array) => wire.control(frame)
    this.#inbound = new ReceiveBuffers(peer, write)
    this.#outbound = new OutboundTransfers(peer, write, () => wire.wake())
    wire.sink = this
    wire.source = this.#outbound
  }

  get statistics(): BulkStatistics {
    return {
      bytesSent: this.#wire.bytesSent,
      bytesReceived: this.#wire.bytesReceived,
      transfersSent: this.#outbound.transfersSent,
      transfersReceived: this.#inbound.transfersReceived,
      messagesReceived: this.#messagesReceived,
      payloadBytesReceived: this.#inbound.payloadBytesReceived,
      bytesDropped: this.#inbound.bytesDropped
    }
  }

  get kind(): 'rdma' | 'shm' | 'stream' {
    return this.#wire.ringKind ?? 'stream'
  }

  get encryption(): 'libp2p' | 'lane' | 'none' {
    if (this.#wire.ringKind) return 'none'
    return this.#wire.moved ? 'lane' : 'libp2p'
  }

  get isDormant(): boolean {
    return this.#wire.onDemand !== undefined
  }

  wake(): void {
    this.#wire.onDemand?.()
  }

  /** Whether the channel has ended. */
  get ended(): boolean {
    return this.#ended !== undefined
  }

  receive(id: string, into: Uint8Array, options: { signal?: AbortSignal } = {}): Promise<void> {
    return this.#begin(id, 'receiving', options.signal, (resolve, reject) => this.#inbound.register(id, into, resolve, reject))
  }

  send(id: string, from: Uint8Array, options: { signal?: AbortSignal } = {}): Promise<void> {
    if (from.length >= WAKING_BYTES) this.wake()
    return this.#begin(id, 'sending', options.signal, (resolve, reject) => this.#outbound.offer(id, from, resolve, reject))
  }

  message(body: Uint8Array): void {
    if (this.#ended) throw this.#ended
    if (body.length > MAX_MESSAGE_BYTES) {
      throw new TooLargeError(`bulk: a message can have at most ${MAX_MESSAGE_BYTES} bytes, not ${body.length}; send it as a transfer`)
    }
    this.#wire.message(encodeFrame(FrameType.message, 0, 0, body))
  }

  onMessage(callback: (body: Uint8Array) => void): () => void {
    this.#messageCallbacks.add(callback)
    const early = this.#early
    this.#early = []
    this.#earlyBytes = 0
    for (const body of early) this.#deliver(body)
    if (this.#paused) {
      this.#paused = false
      this.#wire.resume()
    }
    return () => this.#messageCallbacks.delete(callback)
  }

  cancel(match: (id: string) => boolean): void {
    this.#inbound.cancel(match)
    this.#outbound.cancel(match)
  }

  async close(): Promise<void> {
    if (this.#ended) return
    this.#settle(new UnreachableError(`bulk: the channel to ${this.peer} was closed by this side`, { retryable: false }))
    await this.#wire.close()
  }

  /** Ends the channel immediately and rejects every transfer with `error`. */
  abort(error: GradmeshError): void {
    this.#wire.fail(error)
  }

  onClose(callback: (error?: Error) => void): () => void {
    this.#closeCallbacks.add(callback)
    return () => this.#closeCallbacks.delete(callback)
  }

  frame(type: number, handle: number, value: number, body: Uint8Array): void {
    if (this.#ended) return
    switch (type) {
      case FrameType.grant:
        this.#outbound.onGrant(handle, value, decodeId(body))
        break
      case FrameType.ack:
        this.#outbound.onAck(handle)
        break
      case FrameType.revoke:
        this.#outbound.onRevoke(handle)
        break
      case FrameType.done:
        this.#inbound.onDone(handle)
        break
      case FrameType.withdraw:
        this.#inbound.onWithdraw(handle)
        break
      case FrameType.mismatch:
        this.#inbound.onMismatch(handle, value)
        break
      case FrameType.message:
        this.#onMessage(body)
        break
      default:
        throw new MalformedError(`bulk: ${this.peer} sent a frame of type ${type} on an open channel`)
    }
  }

  chunkStart(handle: number, offset: number, length: number): void {
    if (!this.#ended) this.#inbound.chunkStart(handle, offset, length)
  }

  chunkPlace(bytes: number): Uint8Array | undefined {
    return this.#inbound.chunkPlace(bytes)
  }

  chunkBytes(piece: Uint8Array): void {
    this.#inbound.chunkBytes(piece)
  }

  chunkEnd(): void {
    this.#inbound.chunkEnd()
  }

  end(error?: Error): void {
    const closed = new UnreachableError(`bulk: ${this.peer} closed the channel`)
    this.#settle(error instanceof GradmeshError ? error : closed)
    const callbacks = [...this.#closeCallbacks]
    this.#closeCallbacks.clear()
    this.#messageCallbacks.clear()
    this.#early = []
    for (const callback of callbacks) shield(() => callback(error))
  }

  /** Rejects all transfers. Afterwards no data is written, sent or accepted. */
  #settle(error: GradmeshError): void {
    if (this.#ended) return
    this.#ended = error
    this.#inbound.end(error)
    this.#outbound.end(error)
  }

  #begin(
    id: string,
    doing: string,
    signal: AbortSignal | undefined,
    start: (resolve: () => void, reject: (error: Error) => void) => (error: Error) => void
  ): Promise<void> {
    return new Promise((resolve, reject) => {
      if (this.#ended) throw this.#ended
      const aborted = () => new AbortedError(`bulk: ${doing} transfer ${id} was aborted by the caller`, { cause: signal?.reason })
      if (signal?.aborted) throw aborted()
      if (!signal) {
        start(resolve, reject)
        return
      }
      let settled = false
      const settle = (action: () => void) => {
        settled = true
        signal.removeEventListener('abort', onAbort)
        action()
      }
      const onAbort = () => abandon(aborted())
      const abandon = start(
        () => settle(resolve),
        error => settle(() => reject(error))
      )
      if (!settled) signal.addEventListener('abort', onAbort, { once: true })
    })
  }

  #onMessage(body: Uint8Array): void {
    this.#messagesReceived++
    if (this.#messageCallbacks.size > 0) {
      this.#deliver(body)
      return
    }
    this.#early.push(body)
    this.#earlyBytes += body.length
    if (!this.#paused && (this.#early.length >= MAX_QUEUED_MESSAGES || this.#earlyBytes >= MAX_QUEUED_MESSAGE_BYTES)) {
      this.#paused = true
      this.#wire.pause()
    }
  }

  #deliver(body: Uint8Array): void {
    for (const callback of [...this.#messageCallbacks]) shield(() => callback(body))
  }
}
