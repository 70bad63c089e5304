/**
 * Carries the bytes between a Python process's Unix socket and a bulk channel, in both directions.
 *
 * The bytes travel in pieces: a small one inside a message, and a large one as a transfer that a message announces. A piece ends where a
 * message of Python does (see python/gradmesh_engine/spread/copies/wire.py), or when it is full. The receiver gives credit for the pieces
 * that Python has taken, which bounds the memory on both sides. A note is JSON for the Node.js process at the other end.
 *
 * A script and its trainer have a second socket for the sums of batch normalization. Those travel in messages, which pass the transfers.
 */
import { connect, type Socket } from 'node:net'
import { MalformedError, UnreachableError } from '../../common/index.ts'
import type { BulkChannel } from '../../mesh/bulk/index.ts'

const PIECE_BYTES = 2 ** 20
const MAX_INLINE_BYTES = 32 * 1024
const WINDOW_PIECES = 64
const CREDIT_PIECES = 8
const LENGTH_BYTES = 8
const [INLINE, ANNOUNCEMENT, CREDIT, NOTE, SUMS] = [0, 1, 2, 3, 4]
const MAX_UNREAD_SUMS_BYTES = 2 ** 26

/** Finds the ends of Python's messages in a stream of bytes. */
export class MessageBounds {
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

/** What a Node.js process tells Python about a new connection. python/gradmesh_engine/spread/messages.py declares the same. */
type Greeting = { type: 'Introduction'; trainer: string; name: string; host: string; release: string } | { type: 'Neighbour'; edge: number }

export function pythonMessage(body: Greeting): Buffer {
  const text = Buffer.from(JSON.stringify({ type: 'Frame', body }))
  const lengths = Buffer.alloc(LENGTH_BYTES + 4)
  lengths.writeBigUInt64LE(BigInt(4 + text.length))
  lengths.writeUInt32LE(text.length, LENGTH_BYTES)
  return Buffer.concat([lengths, text])
}

/** Joins one channel to one connection. When either ends, it closes the other. */
export class Stream {
  /** Resolves with the reason. */
  readonly ended: Promise<Error>
  onNote: (note: unknown) => void = () => {}
  readonly #end: (reason: Error) => void
  readonly #channel: BulkChannel
  readonly #socket: Socket
  #sums: Socket | undefined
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

  /** @param first - what Python gets before the peer's bytes */
  constructor(channel: BulkChannel, socketName: string, first?: Uint8Array) {
    const { promise, resolve } = Promise.withResolvers<Error>()
    this.ended = promise
    this.#end = resolve
    this.#channel = channel
    const onread = { buffer: () => this.#piece.subarray(this.#filled), callback: (count: number) => this.#onRead(count) }
    this.#socket = connect({ path: `\0${socketName}`, onread: onread as never })
    if (first !== undefined) this.#socket.write(first)
    this.#socket.on('error', resolve).on('close', () => resolve(new UnreachableError('its Python process has closed the connection')))
    channel.onClose(error => resolve(error ?? new UnreachableError('its connection was closed')))
    channel.onMessage(body => this.#onMessage(body))
    void promise.then(() => {
      this.#socket.destroy()
      this.#sums?.destroy()
      return channel.close()
    })
  }

  /** Makes the second connection, which Python expects directly after the first. */
  withSums(socketName: string): this {
    const buffer = Buffer.allocUnsafeSlow(MAX_INLINE_BYTES)
    const callback = (count: number): boolean => {
      this.#message(SUMS, buffer.subarray(0, count))
      return true
    }
    this.#sums = connect({ path: `\0${socketName}`, onread: { buffer, callback } }).on('error', this.#end)
    return this
  }

  close(reason: Error): void {
    this.#end(reason)
  }

  sendNote(note: object): void {
    this.#message(NOTE, Buffer.from(JSON.stringify(note)))
  }

  /** Returns whether Python has sent anything since the last call, or could not for lack of credit. */
  wasActive(): boolean {
    const wasActive = this.#hasRead || this.#credit <= 0
    this.#hasRead = false
    return wasActive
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
    if (piece.length <= MAX_INLINE_BYTES) this.#message(INLINE, piece)
    else {
      this.#piece = this.#takeBuffer()
      this.#message(ANNOUNCEMENT, new Uint8Array(Uint32Array.of(piece.length).buffer))
      this.#channel.send(id, piece).then(() => this.#spare.push(buffer), this.#end)
    }
    return --this.#credit > 0
  }

  #message(type: number, body: Uint8Array = new Uint8Array()): void {
    try {
      this.#channel.message(Buffer.concat([Uint8Array.of(type), body]))
    } catch (error) {
      this.#end(error as Error)
    }
  }

  #onMessage(message: Uint8Array): void {
    const body = Buffer.from(message.subarray(1))
    if (message[0] === NOTE) {
      try {
        this.onNote(JSON.parse(body.toString()))
      } catch (error) {
        this.#end(new MalformedError(`it has sent a malformed note: ${(error as Error).message}`))
      }
      return
    }
    if (message[0] === SUMS && this.#sums !== undefined && this.#sums.writableLength < MAX_UNREAD_SUMS_BYTES) {
      this.#sums.write(body)
      return
    }
    if (message[0] === CREDIT) {
      this.#credit += CREDIT_PIECES
      this.#socket.resume()
      return
    }
    const length = message[0] === ANNOUNCEMENT && body.length === 4 ? body.readUInt32LE() : undefined
    const id = String(this.#received++)
    if (this.#received - this.#written > WINDOW_PIECES || (message[0] !== INLINE && !(length !== undefined && length <= PIECE_BYTES))) {
      this.#end(new MalformedError('it has sent a malformed piece, or too many'))
      return
    }
    const buffer = length === undefined ? undefined : this.#takeBuffer()
    const piece = buffer?.subarray(0, length) ?? body
    const arrival = buffer && this.#channel.receive(id, piece)
    this.#writing = Promise.all([this.#writing, arrival]).then(() => {
      this.#socket.write(piece, () => {
        if (buffer !== undefined) this.#spare.push(buffer)
        if (++this.#written % CREDIT_PIECES === 0) this.#message(CREDIT)
      })
    })
    this.#writing.catch(this.#end)
  }
}
