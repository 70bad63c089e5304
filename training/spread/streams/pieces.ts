/**
 * Carries a stream's bytes through its channel, where native bridges cannot be had.
 *
 * The bytes travel in pieces: a small one inside a message, and a large one as a transfer that a message announces. A piece ends where a
 * message of Python does (see python/gradmesh_engine/spread/copies/wire.py), or when it is full. The receiver gives credit for the pieces
 * that Python has taken, which bounds the memory on both sides. The sums of batch normalization travel in messages, which pass the transfers.
 */
import { connect, type Socket } from 'node:net'
import type { BulkChannel } from '../../../mesh/bulk/index.ts'
import { ANNOUNCEMENT, type Carrier, CREDIT, closedByPython, INLINE, type PythonEnd, type StreamControl, SUMS } from './carrier.ts'

const PIECE_BYTES = 2 ** 20
const MAX_INLINE_BYTES = 32 * 1024
const WINDOW_PIECES = 64
const CREDIT_PIECES = 8
const LENGTH_BYTES = 8
const MAX_UNREAD_SUMS_BYTES = 2 ** 26

/** Finds the ends of Python's messages in a stream of bytes. */
class MessageBounds {
  readonly #length = Buffer.alloc(LENGTH_BYTES)
  #lengthBytes = 0
  #remaining = 0

  /** Takes the next bytes, and returns whether a message ends among them. */
  take(bytes: Uint8Array): boolean {
    let hasEnd = false
    for (let at = 0; at < bytes.length;) {
      if (this.#remaining > 0) {
        const count = Math.min(this.#remaining, bytes.length - at)
        this.#remaining -= count
        at += count
      } else {
        this.#length[this.#lengthBytes++] = bytes[at++]!
        if (this.#lengthBytes < LENGTH_BYTES) continue
        this.#lengthBytes = 0
        this.#remaining = Number(this.#length.readBigUInt64LE())
      }
      hasEnd ||= this.#remaining === 0
    }
    return hasEnd
  }
}

export class Pieces implements Carrier {
  readonly #channel: BulkChannel
  readonly #stream: StreamControl
  readonly #socket: Socket
  readonly #sums: Socket | undefined
  readonly #bounds = new MessageBounds()
  readonly #spare: Buffer[] = []
  #piece = this.#takeBuffer()
  #filled = 0
  #sent = 0
  #credit = WINDOW_PIECES
  #received = 0
  #written = 0
  #writing: Promise<unknown> = Promise.resolve()
  #hasRead = true

  constructor(channel: BulkChannel, python: PythonEnd, stream: StreamControl) {
    this.#channel = channel
    this.#stream = stream
    const target = { path: `\0${python.socket}`, signal: stream.signal }
    const onread = { buffer: () => this.#piece.subarray(this.#filled), callback: (count: number) => this.#onRead(count) }
    this.#socket = connect({ ...target, onread: onread as never })
    if (python.first !== undefined) this.#socket.write(python.first)
    this.#socket.on('error', stream.end).on('close', () => stream.end(closedByPython()))
    if (!python.hasSums) return
    const buffer = Buffer.allocUnsafeSlow(MAX_INLINE_BYTES)
    const callback = (count: number): boolean => {
      stream.message(SUMS, buffer.subarray(0, count))
      return true
    }
    this.#sums = connect({ ...target, onread: { buffer, callback } }).on('error', stream.end)
  }

  wasActive(): boolean {
    const wasActive = this.#hasRead || this.#credit <= 0
    this.#hasRead = false
    return wasActive
  }

  /** Takes a message of the peer, and returns whether it is valid. */
  take(type: number, body: Buffer): boolean {
    if (type === SUMS && this.#sums !== undefined && this.#sums.writableLength < MAX_UNREAD_SUMS_BYTES) {
      this.#sums.write(body)
      return true
    }
    if (type === CREDIT) {
      this.#credit += CREDIT_PIECES
      this.#socket.resume()
      return true
    }
    const length = type === ANNOUNCEMENT && body.length === 4 ? body.readUInt32LE() : undefined
    const id = String(this.#received++)
    if (this.#received - this.#written > WINDOW_PIECES || (type !== INLINE && !(length !== undefined && length <= PIECE_BYTES)))
      return false
    const buffer = length === undefined ? undefined : this.#takeBuffer()
    const piece = buffer?.subarray(0, length) ?? body
    const arrival = buffer && this.#channel.receive(id, piece)
    this.#writing = Promise.all([this.#writing, arrival]).then(() => {
      this.#socket.write(piece, () => {
        if (buffer !== undefined) this.#spare.push(buffer)
        if (++this.#written % CREDIT_PIECES === 0) this.#stream.message(CREDIT)
      })
    })
    this.#writing.catch(this.#stream.end)
    return true
  }

  #takeBuffer(): Buffer {
    return this.#spare.pop() ?? Buffer.allocUnsafeSlow(PIECE_BYTES)
  }

  /** Returns whether to go on reading. */
  #onRead(count: number): boolean {
    this.#hasRead = true
    const hasEnd = this.#bounds.take(this.#piece.subarray(this.#filled, this.#filled + count))
    this.#filled += count
    if (!hasEnd && this.#filled < PIECE_BYTES) return true
    const [buffer, piece, id] = [this.#piece, this.#piece.subarray(0, this.#filled), String(this.#sent++)]
    this.#filled = 0
    if (piece.length <= MAX_INLINE_BYTES) this.#stream.message(INLINE, piece)
    else {
      this.#piece = this.#takeBuffer()
      this.#stream.message(ANNOUNCEMENT, new Uint8Array(Uint32Array.of(piece.length).buffer))
      this.#channel.send(id, piece).then(() => this.#spare.push(buffer), this.#stream.end)
    }
    return --this.#credit > 0
  }
}
