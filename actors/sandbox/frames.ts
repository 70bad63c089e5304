import type { Duplex } from 'node:stream'
import { decode, type EncodeOptions, encode, objectToTokens, Token, Type } from 'cborg'
import { OverloadedError, TooLargeError, toWireError } from '../../common/index.ts'
import type { Message, Port } from '../../system/ipc/index.ts'
import { allocateSegments, LargePayload } from '../payload.ts'
import { encodeString, ValueTokenizer } from '../value-strings.ts'

/** The limit leaves room for a state of the maximum size and its envelope. */
const MAX_MESSAGE_BYTES = 40 * 1024 * 1024
const PAGE_BYTES = 4096
/** Stands for a large payload. The content is its body and the sizes of its segments. A message has at most one. */
const PAYLOAD_TAG = 26_478

/** Asks for the next bytes of the pipe: a buffer to fill, or a number of bytes to skip. */
type Reader = Generator<Uint8Array | number, void, void>

/**
 * Sends messages over a pipe as a four-byte big-endian length followed by CBOR, and then the segments of a large payload. Node's own IPC
 * channel is unsuitable because it trusts both ends.
 *
 * @param broken - called once if a malformed message arrives, after which nothing more is read
 * @param reserve - called before the segments of a message are allocated. If it throws, the call that they belong to fails.
 */
export function framedPort(socket: Duplex, broken: (reason: string) => void, reserve?: (bytes: number) => void): Port {
  let callback: (message: Message) => void = () => {}

  function send(message: Message): void {
    if (!socket.writable) return
    // The receiver enforces the size limit.
    const parts = encodeMessage(message)
    socket.cork()
    for (const part of parts) socket.write(part)
    socket.uncork()
  }

  function* readMessage(): Reader {
    const prefix = Buffer.allocUnsafe(4)
    yield prefix
    const length = prefix.readUInt32BE()
    if (length > MAX_MESSAGE_BYTES) throw new Error(`a message of ${length} bytes is too long`)
    const frame = Buffer.allocUnsafe(length)
    yield frame
    const { message, sizes, segments } = decodeMessage(frame)
    if (message.type === 'call') message.size = length
    if (sizes !== undefined) {
      const bytes = sizes.reduce((sum, size) => sum + size, 0)
      try {
        reserve?.(bytes)
      } catch (error) {
        yield bytes
        return refuse(message, error as Error)
      }
      segments.push(...allocateSegments(sizes))
      // Memory is resident only once it has been written, and a result that is copied meanwhile must not count it as free.
      if (reserve !== undefined) for (const segment of segments) for (let at = 0; at < segment.length; at += PAGE_BYTES) segment[at] = 0
      yield* segments
    }
    callback(message)
  }

  function refuse(message: Message, error: Error): void {
    if (message.type === 'call') send({ type: 'failed', id: message.id, error: toWireError(error) })
    // An OverloadedError would say that the call was not executed.
    const final = error instanceof OverloadedError ? new TooLargeError(error.message) : error
    if (message.type === 'reply') callback({ type: 'failed', id: message.id, error: toWireError(final) })
  }

  const { feed } = feeder(readMessage)
  // If the pipe fails or ends early, the other process has exited, and that is reported instead.
  socket.on('data', (chunk: Uint8Array) => {
    try {
      if (!socket.destroyed) feed(chunk)
    } catch (error) {
      broken((error as Error).message)
      socket.destroy()
    }
  })
  return {
    send,
    listen(listener) {
      callback = listener
    }
  }
}

interface Feeder {
  /** Passes a chunk to one reader after the other, and keeps no reference to it. */
  feed(chunk: Uint8Array): void
  /** Returns the memory that the next bytes belong in, if it has at least this size. A chunk that is read into it is not copied. */
  place(leastBytes: number): Uint8Array | undefined
}

export function feeder(createReader: () => Reader): Feeder {
  let reader = createReader()
  let wanted: Uint8Array | number = 0
  let filled = 0
  const place = (leastBytes: number) =>
    typeof wanted !== 'number' && wanted.length - filled >= leastBytes ? wanted.subarray(filled) : undefined
  const feed = (chunk: Uint8Array): void => {
    for (let offset = 0; ;) {
      const missing = (typeof wanted === 'number' ? wanted : wanted.length) - filled
      const count = Math.min(missing, chunk.length - offset)
      if (typeof wanted !== 'number' && !isPlaced(chunk, wanted, filled)) wanted.set(chunk.subarray(offset, offset + count), filled)
      offset += count
      filled += count
      if (count < missing) return
      const next = reader.next()
      if (next.done) reader = createReader()
      wanted = next.value ?? 0
      filled = 0
    }
  }
  return { feed, place }
}

function isPlaced(chunk: Uint8Array, target: Uint8Array, at: number): boolean {
  return chunk.byteOffset === target.byteOffset + at && chunk.buffer === target.buffer
}

function encodeMessage(message: Message): Uint8Array[] {
  let segments: readonly Uint8Array[] = []
  const typeEncoders: EncodeOptions['typeEncoders'] = {
    string: encodeString,
    Object(value) {
      if (!(value instanceof LargePayload)) return null
      segments = value.segments
      return [new Token(Type.tag, PAYLOAD_TAG), objectToTokens([value.body, segments.map(segment => segment.length)])] as Token[]
    }
  }
  const frame = encode(message, { typeEncoders, mapSorter: undefined })
  const prefix = Buffer.allocUnsafe(4)
  prefix.writeUInt32BE(frame.length)
  return [prefix, frame, ...segments]
}

/** If the message has a large payload, the caller must fill `segments` according to `sizes`. */
function decodeMessage(frame: Uint8Array): { message: Message; sizes: number[] | undefined; segments: Uint8Array[] } {
  const segments: Uint8Array[] = []
  let sizes: number[] | undefined
  const payload = (content: () => unknown): LargePayload => {
    const [body, announced] = content() as unknown[]
    if (sizes !== undefined || !(body instanceof Uint8Array) || !Array.isArray(announced)) throw new Error('a large payload is invalid')
    sizes = announced
    return new LargePayload(body, segments)
  }
  const message: Message = decode(frame, { tokenizer: new ValueTokenizer(frame), tags: { [PAYLOAD_TAG]: payload } })
  return { message, sizes, segments }
}
