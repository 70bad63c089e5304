// The messages between a node and Python. A frame is a four-byte big-endian length, a header in JSON, and then the parts of its values,
// whose lengths the header lists as `sizes`. python/gradmesh/_remote/frames.py is the other side.
import type { Duplex } from 'node:stream'
import { feeder } from '../sandbox/frames.ts'
import { allocateSegment } from '../spare-segments.ts'

/** A pickle, followed by the buffers that were left out of it. */
export type Parts = Uint8Array[]

const MAX_HEADER_BYTES = 16 * 2 ** 20
const MAX_FRAME_BYTES = 2 ** 31
/** The parts of a smaller frame share one buffer. */
const SHARED_BYTES = 64 * 1024

export function sizeOfParts(parts: readonly Uint8Array[]): number {
  return parts.reduce((sum, part) => sum + part.length, 0)
}

/** @param written - is called once the values are no longer needed */
export function sendFrame(socket: Duplex, header: object, values: readonly Parts[] = [], written?: () => void): void {
  if (!socket.writable) return
  const text = JSON.stringify({ ...header, sizes: values.map(parts => parts.map(part => part.length)) })
  const head = Buffer.from(`    ${text}`)
  head.writeUInt32BE(head.length - 4)
  const parts = [head, ...values.flat()]
  const chunks = sizeOfParts(parts) < SHARED_BYTES ? [Buffer.concat(parts)] : parts
  socket.cork()
  for (const chunk of chunks) socket.write(chunk, chunk === chunks.at(-1) ? written : undefined)
  socket.uncork()
}

/** Calls back for each frame. If one is malformed or the callback throws, the socket is destroyed with that error. */
export function readFrames<Header>(socket: Duplex, onFrame: (header: Header, values: Parts[]) => void): void {
  const feed = feeder(function* () {
    const prefix = Buffer.allocUnsafe(4)
    yield prefix
    if (prefix.readUInt32BE() > MAX_HEADER_BYTES) throw new Error('the header of a frame is too long')
    const text = Buffer.allocUnsafe(prefix.readUInt32BE())
    yield text
    const header: Header & { sizes: number[][] } = JSON.parse(text.toString())
    const total = header.sizes.flat().reduce((sum, size) => sum + size, 0)
    if (!(total <= MAX_FRAME_BYTES)) throw new Error(`a frame of ${total} bytes is too long`)
    const shared = total < SHARED_BYTES ? Buffer.allocUnsafe(total) : undefined
    let offset = 0
    const allocate = (size: number): Uint8Array => {
      offset += size
      return shared?.subarray(offset - size, offset) ?? allocateSegment(size)
    }
    const values = header.sizes.map(sizes => sizes.map(allocate))
    yield* shared === undefined ? values.flat() : [shared]
    onFrame(header, values)
  })
  socket.on('data', (chunk: Uint8Array) => {
    try {
      if (!socket.destroyed) feed(chunk)
    } catch (error) {
      socket.destroy(error as Error)
    }
  })
}
