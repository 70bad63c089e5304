import { FencedError, InvalidParametersError, MalformedError, OverloadedError } from '../../../common/index.ts'
import { MAX_ID_BYTES, MAX_REGIONS } from '../limits.ts'
import { copyBytes } from '../memory.ts'
import { encodeFrame, encodeId, FrameType } from './frames.ts'

/** A buffer that is registered for one of the peer's transfers. */
interface Region {
  readonly id: string
  readonly handle: number
  readonly into: Uint8Array
  readonly length: number
  received: number
  /** Whether data may still be written. It never becomes true again. */
  open: boolean
  resolve(): void
  reject(error: Error): void
}

/**
 * The receiving half of a channel. It holds the registered regions, which are the only memory that the peer's data can reach.
 *
 * A region is open from `register` until it is complete, withdrawn or abandoned. An abandoned region is remembered as revoked until the
 * sender confirms that no more chunks follow (`done` or `withdraw`). This distinguishes chunks that were in flight from unsolicited ones.
 */
export class ReceiveBuffers {
  readonly #peer: string
  readonly #write: (frame: Uint8Array) => void
  readonly #byId = new Map<string, Region>()
  readonly #byHandle = new Map<number, Region>()
  readonly #revoked = new Set<number>()
  #nextHandle = 1
  /** The region of the current chunk, or undefined if the chunk is dropped. */
  #current: Region | undefined

  transfersReceived = 0
  payloadBytesReceived = 0
  bytesDropped = 0

  /** @param write - queues a control frame for the peer */
  constructor(peer: string, write: (frame: Uint8Array) => void) {
    this.#peer = peer
    this.#write = write
  }

  /** Registers a region and grants it to the peer. @returns a function that abandons it with an error, if it is still open */
  register(id: string, into: Uint8Array, resolve: () => void, reject: (error: Error) => void): (error: Error) => void {
    const idBytes = encodeId(id)
    if (!idBytes)
      throw new InvalidParametersError(`bulk: a transfer id must have 1 to ${MAX_ID_BYTES} bytes, not '${id.slice(0, MAX_ID_BYTES)}'`)
    if (this.#byId.has(id)) {
      throw new InvalidParametersError(`bulk: a region for transfer ${id} of ${this.#peer} is already registered; wait for it or cancel it`)
    }
    // The peer reads a revocation before the next grant, so revoked regions do not count toward its limit.
    if (this.#byHandle.size >= MAX_REGIONS || this.#byHandle.size + this.#revoked.size >= 2 * MAX_REGIONS) {
      throw new OverloadedError(
        `bulk: too many regions are registered for ${this.#peer} (${MAX_REGIONS}); wait for some to finish before receiving ${id}`
      )
    }
    const handle = this.#freeHandle()
    const region: Region = { id, handle, into, length: into.length, received: 0, open: true, resolve, reject }
    this.#byId.set(id, region)
    this.#byHandle.set(handle, region)
    this.#write(encodeFrame(FrameType.grant, handle, region.length, idBytes))
    return error => this.#abandon(region, error)
  }

  /** Abandons every open region whose id satisfies `match`. */
  cancel(match: (id: string) => boolean): void {
    for (const region of [...this.#byId.values()]) {
      if (match(region.id)) this.#abandon(region, new FencedError(`bulk: transfer ${region.id} from ${this.#peer} was cancelled`))
    }
  }

  /** Rejects all regions because the channel has ended. Nothing is written afterwards. */
  end(error: Error): void {
    const regions = [...this.#byHandle.values()]
    this.#byId.clear()
    this.#byHandle.clear()
    this.#revoked.clear()
    this.#current = undefined
    for (const region of regions) {
      region.open = false
      region.reject(error)
    }
  }

  chunkStart(handle: number, offset: number, length: number): void {
    this.#current = undefined
    const region = this.#byHandle.get(handle)
    if (!region) {
      if (this.#revoked.has(handle)) return
      throw new MalformedError(`bulk: ${this.#peer} sent a chunk for handle ${handle}, which has no region`)
    }
    if (offset !== region.received) {
      throw new MalformedError(`bulk: ${this.#peer} sent byte ${offset} of transfer ${region.id}, expected byte ${region.received}`)
    }
    if (offset + length > region.length) {
      throw new MalformedError(
        `bulk: ${this.#peer} sent ${offset + length} bytes of transfer ${region.id}, whose region has ${region.length}`
      )
    }
    if (length === 0 && region.length > 0) {
      throw new MalformedError(`bulk: ${this.#peer} sent an empty chunk of transfer ${region.id}`)
    }
    this.#current = region
  }

  chunkPlace(bytes: number): Uint8Array | undefined {
    const region = this.#current
    if (!region?.open || region.into.length !== region.length) return undefined
    return region.into.subarray(region.received, region.received + bytes)
  }

  chunkBytes(piece: Uint8Array): void {
    const region = this.#current
    if (!region?.open) {
      this.bytesDropped += piece.length
      return
    }
    if (region.into.length !== region.length) {
      this.#abandon(region, new InvalidParametersError(`bulk: the receive buffer of transfer ${region.id} was detached or resized`))
      this.bytesDropped += piece.length
      return
    }
    const { into, received } = region
    const there = piece.buffer === into.buffer && piece.byteOffset === into.byteOffset + received
    if (!there) copyBytes(piece, into, received)
    region.received += piece.length
    this.payloadBytesReceived += piece.length
  }

  chunkEnd(): void {
    const region = this.#current
    this.#current = undefined
    if (!region?.open || region.received !== region.length) return
    this.#remove(region)
    this.transfersReceived++
    this.#write(encodeFrame(FrameType.ack, region.handle))
    region.resolve()
  }

  /** The sender confirms that no more chunks follow for a revoked handle. */
  onDone(handle: number): void {
    if (!this.#revoked.delete(handle))
      throw new MalformedError(`bulk: ${this.#peer} confirmed the revocation of handle ${handle}, which was not revoked`)
  }

  /** The sender has abandoned a transfer. An unknown handle was settled here while the withdrawal was in flight. */
  onWithdraw(handle: number): void {
    if (this.#revoked.delete(handle)) return
    const region = this.#byHandle.get(handle)
    if (!region) return
    this.#remove(region)
    const at = `after ${region.received} of ${region.length} bytes`
    region.reject(new FencedError(`bulk: ${this.#peer} abandoned transfer ${region.id} ${at}`))
  }

  /** The sender's data has a different length than the region. */
  onMismatch(handle: number, length: number): void {
    if (this.#revoked.delete(handle)) return
    const region = this.#byHandle.get(handle)
    if (!region || region.received > 0) {
      throw new MalformedError(`bulk: ${this.#peer} changed the length of the transfer with handle ${handle} after it began`)
    }
    this.#remove(region)
    region.reject(
      new MalformedError(`bulk: ${this.#peer} has ${length} bytes for transfer ${region.id}, but its region has ${region.length}`)
    )
  }

  #abandon(region: Region, error: Error): void {
    if (!region.open) return
    this.#remove(region)
    this.#revoked.add(region.handle)
    this.#write(encodeFrame(FrameType.revoke, region.handle))
    region.reject(error)
  }

  #remove(region: Region): void {
    region.open = false
    this.#byId.delete(region.id)
    this.#byHandle.delete(region.handle)
  }

  #freeHandle(): number {
    while (this.#byHandle.has(this.#nextHandle) || this.#revoked.has(this.#nextHandle)) this.#nextHandle = (this.#nextHandle + 1) >>> 0
    const handle = this.#nextHandle
    this.#nextHandle = (handle + 1) >>> 0
    return handle
  }
}
