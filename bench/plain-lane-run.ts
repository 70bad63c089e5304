/**
 * Lanes without encryption, for bench/allreduce.ts: the system takes a chunk from the sender's array and puts it into the receiver's, where a lane
 * encrypts out of the one and decrypts into the other. Not for trainers: it would go on doing so after a transfer was abandoned.
 */
import { once } from 'node:events'
import { connect, type Socket } from 'node:net'
import type { LaneEnds } from '../mesh/bulk/lane.ts'
import { CHUNK_BYTES, MAX_CHUNK_BYTES } from '../mesh/bulk/limits.ts'
import type { Pipe, PipeEvents } from '../mesh/bulk/pipe.ts'

class PlainLane implements Pipe {
  readonly chunkBytes = MAX_CHUNK_BYTES
  events: PipeEvents | undefined
  readonly #socket: Socket

  constructor(socket: Socket) {
    this.#socket = socket
  }

  get writable(): boolean {
    return this.buffered < CHUNK_BYTES
  }

  get buffered(): number {
    return this.#socket.writableLength
  }

  start(events: PipeEvents): void {
    this.events = events
    this.#socket.on('drain', events.writable).on('error', events.end)
  }

  write(frame: Uint8Array, body?: Uint8Array): void {
    this.#socket.cork()
    this.#socket.write(Buffer.from(frame))
    if (body) this.#socket.write(body)
    this.#socket.uncork()
  }

  pause(): void {
    this.#socket.pause()
  }

  resume(): void {
    this.#socket.resume()
  }

  async close(): Promise<void> {
    this.#socket.end()
  }

  abort(): void {
    this.#socket.destroy()
  }
}

export const plainEnds: LaneEnds = {
  outgoing: socket => new PlainLane(socket),
  async incoming(address, greeting, _cipher, signal) {
    const headers = new Uint8Array(4096)
    let lane: PlainLane | undefined
    const onread = {
      buffer: () => lane?.events?.place?.() ?? headers,
      callback(length: number, memory: Uint8Array) {
        lane!.events!.data(memory.subarray(0, length))
        return true
      }
    }
    const socket = connect({ ...address, noDelay: true, onread })
    lane = new PlainLane(socket)
    lane.pause()
    await once(socket, 'connect', { signal })
    socket.write(greeting)
    return lane
  }
}
