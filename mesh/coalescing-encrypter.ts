import type { ConnectionEncrypter, MessageStream } from '@libp2p/interface'
import { Uint8ArrayList } from 'uint8arraylist'

/** Buffered data is flushed immediately once it reaches this size. */
const FLUSH_BYTES = 64 * 1024

/**
 * Wraps an encrypter so that everything sent in one turn of the event loop is encrypted as one message and written in one call. Each
 * message costs an encryption and a system call, which libp2p would otherwise pay separately for a length prefix, a body and a window update.
 */
export function coalescingEncrypter<Components>(encrypter: (components: Components) => ConnectionEncrypter) {
  return (components: Components): ConnectionEncrypter => {
    const inner = encrypter(components)
    const { secureInbound, secureOutbound } = inner
    const wrapped =
      (secure: ConnectionEncrypter['secureInbound']): ConnectionEncrypter['secureInbound'] =>
      async (connection, options) => {
        concatenateWrites(connection)
        const secured = await secure.call(inner, connection, options)
        coalesceWrites(secured.connection, connection)
        avoidDecoderExceptions(secured.connection)
        skipIdleEvents(connection)
        skipIdleEvents(secured.connection)
        return secured
      }
    return Object.assign(inner, { secureInbound: wrapped(secureInbound), secureOutbound: wrapped(secureOutbound) })
  }
}

/** The maximum length of a Noise message. */
const MAX_NOISE_MESSAGE_BYTES = 0xffff

/**
 * Noise's decoder detects the end of the received data by catching an exception, whose stack trace costs more than all other work on a
 * short message. This decoder reports the maximum length instead, which also makes Noise wait for more data.
 */
function avoidDecoderExceptions(connection: MessageStream): void {
  const { decoder } = connection as MessageStream & { decoder?: { lengthDecoder: (data: Uint8ArrayList) => number } }
  if (decoder !== undefined)
    decoder.lengthDecoder = data => (data.byteLength < 2 ? MAX_NOISE_MESSAGE_BYTES : data.get(0) * 256 + data.get(1))
}

/** libp2p creates the event `idle` after every write, although only a stream that is closing waits for it. */
export function skipIdleEvents(stream: MessageStream): void {
  const dispatch = stream.safeDispatchEvent.bind(stream)
  stream.safeDispatchEvent = (type, detail) => (type === 'idle' && stream.listenerCount(type) === 0) || dispatch(type, detail)
}

/** The transport writes each buffer of a list separately, so short lists are concatenated first. */
function concatenateWrites(connection: MessageStream): void {
  const send = connection.send.bind(connection)
  connection.send = data => send(data.byteLength > 2 * FLUSH_BYTES ? data : data.subarray())
}

/** @param underlying - the connection that `connection` writes to, which is the one that libp2p closes */
function coalesceWrites(connection: MessageStream, underlying: MessageStream): void {
  const send = connection.send.bind(connection)
  let waiting = new Uint8ArrayList()
  const flush = () => {
    const data = waiting
    if (data.byteLength === 0) return true
    waiting = new Uint8ArrayList()
    try {
      return send(data)
    } catch (error) {
      // No caller is waiting for this write. Aborting the connection reports the error to all of its streams.
      connection.abort(error as Error)
      return false
    }
  }
  connection.send = data => {
    // yamux opens a stream in a microtask, where nothing could catch the error from a connection that has closed in the meantime. The data
    // is dropped, as it would be on the wire, and the streams are notified of the close separately.
    if (connection.status !== 'open') return true
    if (waiting.byteLength === 0) {
      // This runs after the promises of this turn, and after senders that defer their own writes by one tick.
      queueMicrotask(() => process.nextTick(() => process.nextTick(flush)))
    }
    waiting.append(data)
    return waiting.byteLength < FLUSH_BYTES ? !connection.writableNeedsDrain : flush()
  }
  for (const end of [connection, underlying]) {
    const close = end.close.bind(end)
    end.close = options => {
      flush()
      return close(options)
    }
  }
}
