import { MalformedError } from '../../../common/index.ts'
import { HEADER_BYTES, MAX_CHUNK_BYTES, MAX_DETAILS_BYTES, MAX_ID_BYTES, MAX_MESSAGE_BYTES } from '../limits.ts'

/**
 * The frame types. A frame is a 20-byte little-endian header followed by a body:
 *
 * | offset | bytes | field |
 * | --- | --- | --- |
 * | 0 | 4 | length of the body |
 * | 4 | 1 | type |
 * | 5 | 3 | zero |
 * | 8 | 4 | handle: the receiver's number for a region |
 * | 12 | 8 | value: an offset, a length or a count, at most 2⁵³ − 1 |
 */
export const FrameType = {
  /** The dialer's first frame. `value` is the number of its dial attempt. */
  hello: 1,
  /** The acceptor makes this stream the channel. `value` is its own latest dial attempt; that one and all earlier ones are now stale. */
  accept: 2,
  /** The acceptor rejects this stream. `handle` is a {@link RefuseReason}. */
  refuse: 3,
  /** Shows that the sender is alive. */
  heartbeat: 4,
  /** From the receiver: `handle` is a region of `value` bytes for the transfer whose id is the body. */
  grant: 5,
  /** From the sender: data for `handle`, starting at offset `value`. */
  chunk: 6,
  /** From the receiver: `handle` is complete. */
  ack: 7,
  /** From the receiver: `handle` is abandoned. The sender answers with `done`, unless it has already sent `withdraw`. */
  revoke: 8,
  /** From the sender: no more chunks follow for the revoked `handle`. */
  done: 9,
  /** From the sender: the transfer into `handle` is abandoned. */
  withdraw: 10,
  /** From the sender: the transfer into `handle` has `value` bytes, which differs from the grant. */
  mismatch: 11,
  /** The body is a message. */
  message: 12,
  /** Offers a data connection on which this side will send its frames. The body says how to connect. */
  offer: 13,
  /** The last frame on this connection. Further frames come over the offered data connection. */
  moved: 14,
  /** Each side sends this once. The body lists the faster transports that it supports. */
  proposal: 15,
  /** The body is what the peer needs to set up its end of upgrade attempt `handle`. */
  details: 16,
  /** This side can receive on the transport of attempt `handle`. */
  ready: 17,
  /** Further frames come over the transport of attempt `handle`. */
  switched: 18,
  /** Attempt `handle` is over, and this side received `value` frames on it. The peer resends the rest over the stream. */
  left: 19,
  /** Like `left`, but asks to recreate the link. If both sides send it, the next attempt uses the same transport. */
  renewed: 20,
  /** The body is what the peer needs to set up its end of the extra link `value`. Only a peer that has proposed such links gets it. */
  extraLink: 21,
  /** Attempt `handle`, or the next if that has begun, tries the failed transports again. The peer must have proposed retries. */
  retry: 22,
  /** A dormant channel is needed for data. Only a peer that has proposed to be dormant gets it. */
  wake: 23
} as const

export const RefuseReason = {
  /** Another stream between the two peers is the channel. */
  duplicate: 1,
  /** The acceptor does not allow this peer. */
  notAllowed: 2,
  /** The acceptor has too many pending streams. */
  overloaded: 3,
  /** The acceptor is closing. */
  closed: 4
} as const

const TWO_32 = 4_294_967_296
const encoder = new TextEncoder()
const decoder = new TextDecoder('utf-8', { fatal: true })

/** Encodes a transfer id as UTF-8. @returns undefined if the id is empty or too long */
export function encodeId(id: string): Uint8Array | undefined {
  if (id.length === 0 || id.length > MAX_ID_BYTES) return undefined
  const bytes = encoder.encode(id)
  return bytes.length > MAX_ID_BYTES ? undefined : bytes
}

/** @throws MalformedError when the bytes are not UTF-8 */
export function decodeId(bytes: Uint8Array): string {
  try {
    return decoder.decode(bytes)
  } catch {
    throw new MalformedError('bulk: a transfer id is not UTF-8')
  }
}

/** Writes a header at the start of `into`. */
export function writeHeader(into: Uint8Array, type: number, handle: number, value: number, bodyBytes: number): void {
  writeUint32(into, 0, bodyBytes)
  into[4] = type
  into[5] = 0
  into[6] = 0
  into[7] = 0
  writeUint32(into, 8, handle)
  writeUint32(into, 12, value >>> 0)
  writeUint32(into, 16, Math.floor(value / TWO_32))
}

/** Encodes a whole frame. The body is copied. */
export function encodeFrame(type: number, handle = 0, value = 0, body?: Uint8Array): Uint8Array<ArrayBuffer> {
  const frame = new Uint8Array(HEADER_BYTES + (body?.length ?? 0))
  writeHeader(frame, type, handle, value, body?.length ?? 0)
  if (body) frame.set(body, HEADER_BYTES)
  return frame
}

/** Receives a parser's output. A chunk's bytes are passed on as they arrive, so that a whole chunk is never buffered. */
export interface FrameSink {
  /** Receives any frame except a chunk. The callee may keep `body`. */
  frame(type: number, handle: number, value: number, body: Uint8Array): void
  /** A chunk begins; its `length` bytes follow through `chunkBytes`, then `chunkEnd`. */
  chunkStart(handle: number, offset: number, length: number): void
  /** Returns the destination of the chunk's next `bytes`, if they are wanted. The caller may write there and pass that to `chunkBytes`. */
  chunkPlace?(bytes: number): Uint8Array | undefined
  /** `piece` is only valid during the call. */
  chunkBytes(piece: Uint8Array): void
  chunkEnd(): void
}

const EMPTY = new Uint8Array(0)

/** Splits a byte stream into frames, however the stream is fragmented. It ignores all input after an error or `stop()`. */
export class FrameParser {
  readonly #sink: FrameSink
  readonly #header = new Uint8Array(HEADER_BYTES)
  #headerBytes = 0
  /** The bytes of the current body that have yet to arrive. It is valid only when the header is complete. */
  #remaining = 0
  #isChunk = false
  #body: Uint8Array = EMPTY
  #stopped = false

  constructor(sink: FrameSink) {
    this.#sink = sink
  }

  /** Whether the parser is between two frames. */
  get idle(): boolean {
    return this.#headerBytes === 0
  }

  /**
   * The final destination of the next bytes, so that the caller can write them there directly. It is defined only inside a chunk's body.
   */
  get place(): Uint8Array | undefined {
    const within = this.#isChunk && this.#headerBytes === HEADER_BYTES && !this.#stopped
    return within ? this.#sink.chunkPlace?.(this.#remaining) : undefined
  }

  /** Ignores all further input. The sink may call this. */
  stop(): void {
    this.#stopped = true
    this.#body = EMPTY
  }

  /** @throws MalformedError if the bytes are not valid frames, and anything that the sink throws */
  push(piece: Uint8Array): void {
    try {
      this.#parse(piece)
    } catch (error) {
      this.stop()
      throw error
    }
  }

  #parse(piece: Uint8Array): void {
    let at = 0
    while (at < piece.length && !this.#stopped) {
      if (this.#headerBytes < HEADER_BYTES) {
        const taken = Math.min(HEADER_BYTES - this.#headerBytes, piece.length - at)
        this.#header.set(piece.subarray(at, at + taken), this.#headerBytes)
        this.#headerBytes += taken
        at += taken
        if (this.#headerBytes === HEADER_BYTES) this.#begin()
      } else {
        const taken = Math.min(this.#remaining, piece.length - at)
        const part = piece.subarray(at, at + taken)
        at += taken
        if (this.#isChunk) this.#sink.chunkBytes(part)
        else this.#body.set(part, this.#body.length - this.#remaining)
        this.#remaining -= taken
        if (this.#remaining === 0 && !this.#stopped) this.#end()
      }
    }
  }

  #begin(): void {
    const header = this.#header
    const length = readUint32(header, 0)
    const type = header[4]
    if ((header[5] | header[6] | header[7]) !== 0) throw new MalformedError('bulk: reserved bytes of a frame header are not zero')
    const value = readUint32(header, 12) + readUint32(header, 16) * TWO_32
    if (value > Number.MAX_SAFE_INTEGER) throw new MalformedError('bulk: the value of a frame header is above 2^53 - 1')
    const largest = largestBody(type)
    if (largest === undefined) throw new MalformedError(`bulk: unknown frame type ${type}`)
    if (length > largest) throw new MalformedError(`bulk: a frame of type ${type} has ${length} bytes, but at most ${largest} are allowed`)
    this.#remaining = length
    this.#isChunk = type === FrameType.chunk
    if (this.#isChunk) this.#sink.chunkStart(readUint32(header, 8), value, length)
    else this.#body = length === 0 ? EMPTY : new Uint8Array(length)
    if (length === 0 && !this.#stopped) this.#end()
  }

  #end(): void {
    this.#headerBytes = 0
    if (this.#isChunk) {
      this.#sink.chunkEnd()
      return
    }
    const body = this.#body
    const header = this.#header
    this.#body = EMPTY
    this.#sink.frame(header[4], readUint32(header, 8), readUint32(header, 12) + readUint32(header, 16) * TWO_32, body)
  }
}

function largestBody(type: number): number | undefined {
  if (type === FrameType.chunk) return MAX_CHUNK_BYTES
  if (type === FrameType.message) return MAX_MESSAGE_BYTES
  if (type === FrameType.grant || type === FrameType.offer) return MAX_ID_BYTES
  if (type === FrameType.proposal || type === FrameType.details || type === FrameType.extraLink) return MAX_DETAILS_BYTES
  return type >= FrameType.hello && type <= FrameType.wake ? 0 : undefined
}

function readUint32(bytes: Uint8Array, at: number): number {
  return (bytes[at] | (bytes[at + 1] << 8) | (bytes[at + 2] << 16) | (bytes[at + 3] << 24)) >>> 0
}

function writeUint32(bytes: Uint8Array, at: number, value: number): void {
  bytes[at] = value
  bytes[at + 1] = value >>> 8
  bytes[at + 2] = value >>> 16
  bytes[at + 3] = value >>> 24
}
