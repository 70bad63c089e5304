/*
 * A TCP connection has at most one socket buffer of data in flight, which is about 3 MB with Linux's default limits. On a link with a round
 * trip of 50 ms, that is 0.5 Gbit/s, however fast the link is. Data on such a link is therefore striped over several connections.
 *
 * Their number follows from the round trip at the opening. Stripes need no further port, but one more copy at the receiver. If one of them
 * breaks, the channel ends.
 */

import { once } from 'node:events'
import { connect, type Socket } from 'node:net'
import { performance } from 'node:perf_hooks'
import { Duplex } from 'node:stream'
import { finished } from 'node:stream/promises'

/** The most connections that carry one direction of traffic to a peer. */
export const MAX_STRIPES = 8
/** One connection carries about 2 Gbit/s at this round-trip time. */
const ROUND_TRIP_PER_STRIPE_MS = 12
/** Block k of the byte stream travels on connection k modulo their number, so the blocks need no headers. */
const BLOCK_BYTES = 64 * 1024
const MEASUREMENTS = 3

export interface Address {
  host: string
  port: number
}

/** Returns how many connections a link with this round-trip time needs. */
export function stripesFor(roundTripMs: number): number {
  return Math.min(MAX_STRIPES, Math.max(1, Math.ceil(roundTripMs / ROUND_TRIP_PER_STRIPE_MS)))
}

const isLoopback = (host: string): boolean => host.startsWith('127.') || host === '::1'

/**
 * Waits for a socket to connect, which takes one round trip. Only the time in which the event loop is idle counts, so that a busy process
 * does not take a fast local network for a long link.
 *
 * @returns a lower bound of the round-trip time in milliseconds
 */
export async function timeConnect(socket: Socket, host: string, signal: AbortSignal): Promise<number> {
  const before = performance.eventLoopUtilization()
  await once(socket, 'connect', { signal }).catch(error => Promise.reject(signal.aborted ? signal.reason : error))
  return isLoopback(host) ? 0 : performance.eventLoopUtilization(before).idle
}

/** Measures the round trip to a listener and returns how many connections it needs. It measures again if the event loop was busy. */
export async function measureStripes(address: Address, signal: AbortSignal): Promise<number> {
  let stripes = 1
  for (let i = 0; i < MEASUREMENTS && !isLoopback(address.host); i++) {
    const begun = performance.now()
    const socket = connect(address)
    try {
      stripes = Math.max(stripes, stripesFor(await timeConnect(socket, address.host, signal)))
    } finally {
      socket.destroy()
    }
    if (stripesFor(performance.now() - begun) <= stripes) break
  }
  return stripes
}

/** One byte stream over several sockets, which it owns. Data flows in one direction, and the other direction only signals the end. */
abstract class StripedSocket extends Duplex {
  protected readonly sockets: readonly Socket[]
  #position = 0

  constructor(sockets: readonly Socket[]) {
    super({ allowHalfOpen: false })
    this.sockets = sockets
    for (const socket of sockets) socket.on('error', error => this.destroy(error))
  }

  /** The socket that carries the next byte. */
  protected get current(): Socket {
    return this.sockets[Math.floor(this.#position / BLOCK_BYTES) % this.sockets.length]!
  }

  /** Moves on by up to `bytes`, but not beyond the end of the current block. @returns the number of bytes moved */
  protected advance(bytes: number): number {
    const moved = Math.min(bytes, BLOCK_BYTES - (this.#position % BLOCK_BYTES))
    this.#position += moved
    return moved
  }

  override _final(done: () => void): void {
    // A socket's error destroys this stream, which reports it.
    void Promise.allSettled(this.sockets.map(socket => finished(socket.end(), { readable: false }))).then(() => done())
  }

  override _destroy(error: Error | null, done: (error: Error | null) => void): void {
    for (const socket of this.sockets) socket.destroy()
    done(error)
  }
}

/** The sending end of a striped stream. */
export class StripedSender extends StripedSocket {
  constructor(sockets: readonly Socket[]) {
    super(sockets)
    for (const socket of sockets) {
      socket.on('end', () => this.push(null))
      socket.on('data', () => this.destroy(new Error('received data on the sending end of a data connection')))
      socket.resume()
    }
  }

  override _read(): void {}

  override _write(chunk: Buffer, _encoding: string, done: (error?: Error | null) => void): void {
    const writes: Promise<void>[] = []
    for (const socket of this.sockets) socket.cork()
    for (let at = 0; at < chunk.length;) {
      const socket = this.current
      const block = chunk.subarray(at, at + this.advance(chunk.length - at))
      writes.push(new Promise((resolve, reject) => socket.write(block, error => (error ? reject(error) : resolve()))))
      at += block.length
    }
    for (const socket of this.sockets) socket.uncork()
    Promise.all(writes).then(() => done(), done)
  }
}

/** The receiving end of a striped stream. Its sockets must allow half-open connections. It emits at most one block at a time. */
export class StripedReceiver extends StripedSocket {
  #wanted = false

  constructor(sockets: readonly Socket[]) {
    super(sockets)
    for (const socket of sockets) socket.on('readable', () => this.#pull()).on('end', () => this.#pull())
  }

  get bytesRead(): number {
    return this.sockets.reduce((sum, socket) => sum + socket.bytesRead, 0)
  }

  override _read(): void {
    this.#wanted = true
    this.#pull()
  }

  /** Passes on one piece. The stream calls `_read` again when it has room for another. */
  #pull(): void {
    if (!this.#wanted) return
    const socket = this.current
    // Reading zero bytes asks an empty socket for more data.
    const piece: Buffer | null = socket.read(this.advance(socket.readableLength))
    if (piece === null && !socket.readableEnded) return
    this.#wanted = false
    this.push(piece)
  }
}
