import type { Rng } from '../../../common/index.ts'
import { encodeFrame, FrameParser, type FrameSink, FrameType, writeHeader } from '../../../mesh/bulk/channel/frames.ts'
import { Wire, type WireOptions } from '../../../mesh/bulk/channel/wire.ts'
import { WireChannel } from '../../../mesh/bulk/channel/wire-channel.ts'
import { CHUNK_BYTES, HEADER_BYTES } from '../../../mesh/bulk/limits.ts'
import { copyBytes, joined } from '../../../mesh/bulk/memory.ts'
import type { Pipe, PipeEvents } from '../../../mesh/bulk/transports/tcp/stream-pipe.ts'

/** The bytes in flight in one direction. */
const CAPACITY = 1_000_000

/** One end of an in-process connection. Written data reaches the other end in later turns of the event loop. */
export class MemoryPipe implements Pipe {
  readonly chunkBytes = CHUNK_BYTES
  /** The other end. */
  other!: MemoryPipe
  /** The transport accepts no writes while this is set. `drain` clears it. */
  full = false
  paused = false
  ended: Error | true | undefined
  /** Everything written here, as frames. */
  written: { type: number; bytes: number }[] = []
  readonly #rng: Rng | undefined
  readonly #inbox: Uint8Array[] = []
  #events: PipeEvents | undefined
  #inboxBytes = 0
  #scheduled = false
  /** The other end has closed, so this end finishes once everything has been read. */
  #lastComes = false
  #onEnded = () => {}
  readonly #watch = new FrameParser({
    frame: (type, _handle, _value, body) => this.written.push({ type, bytes: body.length }),
    chunkStart: (_handle, _offset, length) => this.written.push({ type: FrameType.chunk, bytes: length }),
    chunkBytes() {},
    chunkEnd() {}
  })

  /** @param rng - splits the incoming data into random pieces */
  constructor(rng?: Rng) {
    this.#rng = rng
  }

  get writable(): boolean {
    return !this.full && !this.ended && this.buffered < CAPACITY
  }

  get buffered(): number {
    return this.other.#inboxBytes
  }

  start(events: PipeEvents): void {
    this.#events = events
    this.#schedule()
  }

  write(frame: Uint8Array, body?: Uint8Array): void {
    const bytes = body ? joined(frame, body) : frame
    this.#watch.push(bytes)
    this.deliver(bytes)
  }

  /** Writes raw bytes, which need not be valid frames. */
  deliver(bytes: Uint8Array): void {
    if (this.ended) return
    this.other.#inbox.push(bytes)
    this.other.#inboxBytes += bytes.length
    this.other.#schedule()
  }

  drain(): void {
    this.full = false
    this.#events?.writable()
  }

  pause(): void {
    this.paused = true
  }

  resume(): void {
    this.paused = false
    this.#schedule()
  }

  /** Resolves when the other end has read everything, as for a socket. */
  async close(): Promise<void> {
    this.ended ??= true
    if (this.other.ended) return
    const { promise, resolve } = Promise.withResolvers<void>()
    this.other.#onEnded = resolve
    this.other.#lastComes = true
    this.other.#schedule()
    await promise
  }

  abort(error: Error): void {
    this.ended ??= error
    this.#onEnded()
    setImmediate(() => this.other.end(new Error('reset')))
  }

  end(error?: Error): void {
    if (this.ended) return
    this.ended = error ?? true
    this.#onEnded()
    this.#events?.end(error)
  }

  /** With an `rng`, incoming data is written directly to its destination, as a data connection does. */
  #put(piece: Uint8Array): Uint8Array {
    const place = this.#rng && this.#events?.place?.()
    if (!place || place.length < piece.length) return piece
    copyBytes(piece, place, 0)
    return place.subarray(0, piece.length)
  }

  #schedule(): void {
    if (this.#scheduled || !this.#events) return
    this.#scheduled = true
    setImmediate(() => {
      this.#scheduled = false
      for (let budget = 8; budget > 0 && this.#inbox.length > 0 && !this.paused && !this.ended; budget--) {
        let piece = this.#inbox.shift()!
        if (this.#rng) {
          const cut = 1 + this.#rng.int(piece.length)
          if (cut < piece.length) this.#inbox.unshift(piece.subarray(cut))
          piece = piece.subarray(0, cut)
        }
        this.#inboxBytes -= piece.length
        this.#events?.data(this.#put(piece))
      }
      if (this.other.writable) this.other.#events?.writable()
      if (this.#inbox.length === 0 && this.#lastComes) this.end()
      else if (this.#inbox.length > 0 && !this.paused && !this.ended) this.#schedule()
    })
  }
}

export function pipePair(rng?: Rng): [MemoryPipe, MemoryPipe] {
  const a = new MemoryPipe(rng)
  const b = new MemoryPipe(rng)
  a.other = b
  b.other = a
  return [a, b]
}

/** One step of switching to data connections. `wait` is a turn of the event loop. */
export type Step = 'left sends' | 'right receives' | 'right sends' | 'left receives' | 'wait'
export const allSteps: Step[] = ['left sends', 'right receives', 'right sends', 'left receives']

const nobody = { frame() {}, chunkStart() {}, chunkBytes() {}, chunkEnd() {}, end() {} }

/** Creates two channels over an in-process connection. */
export function channelPair(rng?: Rng, options?: WireOptions) {
  const [leftPipe, rightPipe] = pipePair(rng)
  const leftWire = new Wire('right', leftPipe, nobody, options)
  const rightWire = new Wire('left', rightPipe, nobody, options)
  const left = new WireChannel('right', leftWire)
  const right = new WireChannel('left', rightWire)
  /** Gives both ends a data connection for each direction, in the order of `steps`. */
  const move = async (steps: Step[]) => {
    const [leftOut, rightIn] = pipePair(rng)
    const [rightOut, leftIn] = pipePair(rng)
    for (const step of steps) {
      if (step === 'left sends') leftWire.sendOver(leftOut)
      else if (step === 'right receives') rightWire.receiveOver(rightIn)
      else if (step === 'right sends') rightWire.sendOver(rightOut)
      else if (step === 'left receives') leftWire.receiveOver(leftIn)
      else await new Promise(resolve => setImmediate(resolve))
    }
    return { leftOut, rightIn, rightOut, leftIn }
  }
  return { left, right, leftWire, rightWire, leftPipe, rightPipe, move }
}

/** A channel whose peer is the test itself, which may send anything. */
export function hostilePair(options?: WireOptions) {
  const [pipe, hostile] = pipePair()
  const wire = new Wire('mallory', pipe, nobody, options)
  const channel = new WireChannel('mallory', wire)
  const seen: { type: number; handle: number; value: number; body: string }[] = []
  const sink: FrameSink = {
    frame: (type, handle, value, body) => seen.push({ type, handle, value, body: Buffer.from(body).toString() }),
    chunkStart: (handle, value, length) => seen.push({ type: FrameType.chunk, handle, value, body: `${length} bytes` }),
    chunkBytes() {},
    chunkEnd() {}
  }
  const parser = new FrameParser(sink)
  hostile.start({ data: piece => parser.push(piece), writable() {}, end() {} })
  return {
    channel,
    pipe,
    wire,
    /** Frames that the channel sent. */
    seen,
    say: (type: number, handle = 0, value = 0, body?: Uint8Array) => hostile.deliver(encodeFrame(type, handle, value, body)),
    /** Builds a header whose length field does not match the payload. */
    sayHeader(type: number, handle: number, value: number, length: number) {
      const header = new Uint8Array(HEADER_BYTES)
      writeHeader(header, type, handle, value, length)
      hostile.deliver(header)
    },
    raw: (bytes: Uint8Array) => hostile.deliver(bytes),
    vanish: () => pipe.end(new Error('connection reset'))
  }
}
