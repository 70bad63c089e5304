// The messages between a node and Python. A frame is a four-byte big-endian length, a header in JSON, and then the parts of its values,
// whose lengths the header lists as `sizes`. python/gradmesh/_remote/frames.py is the other side.
import { Socket, type SocketConstructorOpts } from 'node:net'
import type { Duplex } from 'node:stream'
import { feeder } from '../sandbox/frames.ts'
import { allocateSegment } from '../spare-segments.ts'

/** A pickle, followed by the buffers that were left out of it. */
export type Parts = Uint8Array[]

export interface Header {
  sizes?: number[][]
  [field: string]: unknown
}

const MAX_HEADER_BYTES = 16 * 2 ** 20
const MAX_FRAME_BYTES = 2 ** 31
/** The parts of a smaller frame share one buffer. */
const SHARED_BYTES = 64 * 1024

/** Small frames are read into this. Each read is used up before the next begins. */
const scratch = Buffer.allocUnsafeSlow(SHARED_BYTES)

export function sizeOfParts(parts: readonly Uint8Array[]): number {
  return parts.reduce((sum, part) => sum + part.length, 0)
}

function sumOf(sizesOfValues: number[][]): number {
  let total = 0
  for (const sizes of sizesOfValues) for (const size of sizes) total += size
  return total
}

/** A connection to a Python process. If a frame is malformed or `onFrame` throws, `socket` is destroyed with that error. */
export class Frames {
  /** It replaces the given socket, and each closes with the other. */
  readonly socket: Socket
  onFrame: (header: any, values: Parts[]) => void = () => {}
  readonly #prefix = Buffer.allocUnsafe(4)

  /** @param given - a socket that has received no frame yet */
  constructor(given: Duplex) {
    const { feed, place } = feeder(() => this.#readFrame())
    const callback = (count: number, buffer: Uint8Array): boolean => {
      try {
        feed(buffer.subarray(0, count))
      } catch (error) {
        this.socket.destroy(error as Error)
      }
      return true
    }
    // Only a new socket can read straight into an array, and Node.js has no public way to make one from an accepted socket or a child's
    // pipe. Copying the chunks of `data` events takes several times the CPU, and 1.5 times even if each is freed at once.
    const owner = given as Duplex & { _handle: SocketConstructorOpts['handle'] | null }
    const options = { handle: owner._handle!, onread: { buffer: () => place(SHARED_BYTES) ?? scratch, callback } }
    owner._handle = null
    this.socket = new Socket(options).once('close', () => given.destroy())
    given.once('close', () => this.socket.destroy())
  }

  /**
   * @param header - gets the field `sizes`
   * @param written - is called once large values are no longer needed
   */
  send(header: Header, values: readonly Parts[] = [], written?: () => void): void {
    const { socket } = this
    if (!socket.writable) return
    header.sizes = values.map(parts => parts.map(part => part.length))
    const text = JSON.stringify(header)
    const length = Buffer.byteLength(text)
    const total = sumOf(header.sizes)
    const isSmall = total < SHARED_BYTES
    const head = Buffer.allocUnsafe(4 + length + (isSmall ? total : 0))
    let offset = head.writeUInt32BE(length) + head.write(text, 4)
    if (isSmall) {
      for (const parts of values) {
        for (const part of parts) {
          head.set(part, offset)
          offset += part.length
        }
      }
      return void socket.write(head)
    }
    const chunks = [head, ...values.flat()]
    socket.cork()
    for (const chunk of chunks) socket.write(chunk, chunk === chunks.at(-1) ? written : undefined)
    socket.uncork()
  }

  *#readFrame(): Generator<Uint8Array, void, void> {
    yield this.#prefix
    if (this.#prefix.readUInt32BE() > MAX_HEADER_BYTES) throw new Error('the header of a frame is too long')
    const text = Buffer.allocUnsafe(this.#prefix.readUInt32BE())
    yield text
    const header: { sizes: number[][] } = JSON.parse(text.toString())
    const total = sumOf(header.sizes)
    if (!(total <= MAX_FRAME_BYTES)) throw new Error(`a frame of ${total} bytes is too long`)
    const shared = total < SHARED_BYTES ? Buffer.allocUnsafe(total) : undefined
    let offset = 0
    const allocate = (size: number): Uint8Array => {
      offset += size
      return shared?.subarray(offset - size, offset) ?? allocateSegment(size)
    }
    const values = header.sizes.map(sizes => sizes.map(allocate))
    if (shared === undefined) yield* values.flat()
    else yield shared
    this.onFrame(header, values)
  }
}
