import { FencedError, InvalidParametersError, MalformedError, OverloadedError } from '../../../common/index.ts'
import { HEADER_BYTES, MAX_ID_BYTES, MAX_REGIONS } from '../limits.ts'
import { encodeFrame, encodeId, FrameType, writeHeader } from './frames.ts'

/** A transfer that this side wants to send. */
interface Transfer {
  readonly id: string
  readonly from: Uint8Array
  readonly length: number
  /** The peer's number for the region, once the peer has registered it. */
  handle: number | undefined
  sent: number
  resolve(): void
  reject(error: Error): void
}

/** Identifies a chunk by its transfer and position. */
export interface Chunk {
  readonly handle: number
  readonly offset: number
}

/** Consumes one chunk, and must not use `header` or `body` after it returns. @returns whether there was room for the chunk */
type TakeChunk = (header: Uint8Array, body: Uint8Array) => boolean

/** Supplies a chunk whenever the transport has room for one. */
export interface ChunkSource {
  readonly ready: boolean
  /** Passes the next chunk, of at most `maxBytes`, to `take`. @returns undefined if there was no chunk or no room */
  nextChunk(maxBytes: number, take: TakeChunk): Chunk | undefined
  /** Reports that a chunk was lost, so that its transfer is resent from `offset`. */
  rewind(handle: number, offset: number): void
}

/** A region that the peer has registered and for which this side has not called `send` yet. */
interface Grant {
  readonly id: string
  readonly handle: number
  readonly length: number
}

/**
 * The sending half of a channel. It buffers no data: each chunk is copied or encrypted out of the caller's buffer when the transport has
 * room, so a receiver that is slow or registers no region costs no memory here. Because of that copy, the caller can reuse its buffer as
 * soon as the promise settles, even if the transfer was abandoned while the transport still holds chunks.
 */
export class OutboundTransfers {
  readonly #peer: string
  readonly #write: (frame: Uint8Array) => void
  readonly #wake: () => void
  readonly #byId = new Map<string, Transfer>()
  readonly #byHandle = new Map<number, Transfer>()
  readonly #grants = new Map<string, Grant>()
  readonly #grantsByHandle = new Map<number, Grant>()
  /** Granted transfers with bytes left, in the order in which they became ready. */
  readonly #ready = new Set<Transfer>()

  readonly #header = new Uint8Array(HEADER_BYTES)

  transfersSent = 0

  /**
   * @param write - queues a control frame for the peer
   * @param wake - called when `nextChunk` has a chunk to give
   */
  constructor(peer: string, write: (frame: Uint8Array) => void, wake: () => void) {
    this.#peer = peer
    this.#write = write
    this.#wake = wake
  }

  /** Starts a transfer. @returns a function that withdraws it with an error, if it is still in flight */
  offer(id: string, from: Uint8Array, resolve: () => void, reject: (error: Error) => void): (error: Error) => void {
    if (!encodeId(id))
      throw new InvalidParametersError(`bulk: a transfer id must have 1 to ${MAX_ID_BYTES} bytes, not '${id.slice(0, MAX_ID_BYTES)}'`)
    if (this.#byId.has(id)) throw new InvalidParametersError(`bulk: transfer ${id} to ${this.#peer} is already in flight`)
    if (this.#byId.size >= MAX_REGIONS) {
      throw new OverloadedError(
        `bulk: ${MAX_REGIONS} transfers to ${this.#peer} are in flight; wait for some to finish before sending ${id}`
      )
    }
    const transfer: Transfer = { id, from, length: from.length, handle: undefined, sent: 0, resolve, reject }
    this.#byId.set(id, transfer)
    const grant = this.#grants.get(id)
    if (grant) {
      this.#forgetGrant(grant)
      this.#start(transfer, grant.handle, grant.length)
    }
    return error => this.#withdraw(transfer, error)
  }

  cancel(match: (id: string) => boolean): void {
    for (const transfer of [...this.#byId.values()]) {
      if (match(transfer.id)) {
        this.#withdraw(transfer, new FencedError(`bulk: transfer ${transfer.id} to ${this.#peer} was cancelled`))
      }
    }
  }

  end(error: Error): void {
    const transfers = [...this.#byId.values()]
    this.#byId.clear()
    this.#byHandle.clear()
    this.#grants.clear()
    this.#grantsByHandle.clear()
    this.#ready.clear()
    for (const transfer of transfers) transfer.reject(error)
  }

  get ready(): boolean {
    return this.#ready.size > 0
  }

  nextChunk(maxBytes: number, take: TakeChunk): Chunk | undefined {
    for (const transfer of this.#ready) {
      if (transfer.from.length !== transfer.length) {
        this.#withdraw(transfer, new InvalidParametersError(`bulk: the buffer of transfer ${transfer.id} was detached or resized`))
        continue
      }
      const { from, sent } = transfer
      const handle = transfer.handle!
      const end = Math.min(sent + maxBytes, transfer.length)
      writeHeader(this.#header, FrameType.chunk, handle, sent, end - sent)
      if (!take(this.#header, from.subarray(sent, end))) return undefined
      transfer.sent = end
      if (end === transfer.length) this.#ready.delete(transfer)
      return { handle, offset: sent }
    }
    return undefined
  }

  /** Resends a transfer from a lost chunk on, unless the transfer has been abandoned. */
  rewind(handle: number, offset: number): void {
    const transfer = this.#byHandle.get(handle)
    if (!transfer || offset > transfer.sent) return
    transfer.sent = offset
    this.#ready.add(transfer)
  }

  onGrant(handle: number, length: number, id: string): void {
    if (this.#grants.has(id) || this.#byId.get(id)?.handle !== undefined) {
      throw new MalformedError(`bulk: ${this.#peer} registered two regions for transfer ${id}`)
    }
    if (this.#byHandle.has(handle) || this.#grantsByHandle.has(handle)) {
      throw new MalformedError(`bulk: ${this.#peer} registered two regions with handle ${handle}`)
    }
    if (this.#byHandle.size + this.#grantsByHandle.size >= MAX_REGIONS) {
      throw new MalformedError(`bulk: ${this.#peer} registered more than ${MAX_REGIONS} regions`)
    }
    const transfer = this.#byId.get(id)
    if (transfer) {
      this.#start(transfer, handle, length)
      return
    }
    const grant = { id, handle, length }
    this.#grants.set(id, grant)
    this.#grantsByHandle.set(handle, grant)
  }

  /** The peer has received the whole transfer. An unknown handle was withdrawn here while the acknowledgement was in flight. */
  onAck(handle: number): void {
    const transfer = this.#byHandle.get(handle)
    if (!transfer) return
    if (transfer.sent !== transfer.length || this.#ready.has(transfer)) {
      throw new MalformedError(
        `bulk: ${this.#peer} acknowledged transfer ${transfer.id} after ${transfer.sent} of ${transfer.length} bytes`
      )
    }
    this.#remove(transfer)
    this.transfersSent++
    transfer.resolve()
  }

  /** The peer has abandoned a region. An unknown handle was withdrawn here at the same time, and that withdrawal is the answer. */
  onRevoke(handle: number): void {
    const grant = this.#grantsByHandle.get(handle)
    if (grant) {
      this.#forgetGrant(grant)
      this.#write(encodeFrame(FrameType.done, handle))
      return
    }
    const transfer = this.#byHandle.get(handle)
    if (!transfer) return
    this.#remove(transfer)
    this.#write(encodeFrame(FrameType.done, handle))
    transfer.reject(
      new FencedError(`bulk: ${this.#peer} abandoned transfer ${transfer.id} after ${transfer.sent} of ${transfer.length} bytes were sent`)
    )
  }

  #start(transfer: Transfer, handle: number, length: number): void {
    if (length !== transfer.length) {
      this.#byId.delete(transfer.id)
      this.#write(encodeFrame(FrameType.mismatch, handle, transfer.length))
      transfer.reject(
        new MalformedError(`bulk: ${this.#peer} registered ${length} bytes for transfer ${transfer.id}, which has ${transfer.length}`)
      )
      return
    }
    transfer.handle = handle
    this.#byHandle.set(handle, transfer)
    this.#ready.add(transfer)
    this.#wake()
  }

  #withdraw(transfer: Transfer, error: Error): void {
    if (this.#byId.get(transfer.id) !== transfer) return
    const { handle } = transfer
    this.#remove(transfer)
    if (handle !== undefined) this.#write(encodeFrame(FrameType.withdraw, handle))
    transfer.reject(error)
  }

  #remove(transfer: Transfer): void {
    this.#byId.delete(transfer.id)
    if (transfer.handle !== undefined) this.#byHandle.delete(transfer.handle)
    this.#ready.delete(transfer)
  }

  #forgetGrant(grant: Grant): void {
    this.#grants.delete(grant.id)
    this.#grantsByHandle.delete(grant.handle)
  }
}
