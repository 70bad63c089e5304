import type { Connection, MultiaddrConnection } from '@libp2p/interface'
import { PING_PROTOCOL } from '@libp2p/ping'
import { orAborted, UnreachableError } from '../common/index.ts'

/** The size of a probe, which is larger than a jumbo frame. */
export const PROBE_BYTES = 10 * 1024

/**
 * Sends `bytes` bytes over a connection in one write and waits until the peer has sent them back. It uses libp2p's ping protocol, which
 * nodes and trainers of every release answer.
 *
 * If the network drops the packets, TCP retransmits them forever and nothing else gets through either, so abort the connection then.
 *
 * @throws if the stream or the connection ends first, or if the signal is aborted
 */
export async function echo(connection: Connection, bytes: number, signal: AbortSignal): Promise<void> {
  const stream = await connection.newStream(PING_PROTOCOL, { signal })
  const { promise, resolve, reject } = Promise.withResolvers<void>()
  let received = 0
  stream.addEventListener('message', ({ data }) => {
    received += data.byteLength
    if (received >= bytes) resolve()
  })
  stream.addEventListener('close', ({ error }) => reject(error ?? new UnreachableError('the peer closed the stream before it answered')))
  // If sending throws, the abort below rejects the promise although nothing awaits it.
  promise.catch(() => {})
  try {
    stream.send(new Uint8Array(bytes))
    await orAborted(promise, 'waiting for an echo', signal)
    await stream.close({ signal })
  } catch (error) {
    stream.abort(error as Error)
    throw error
  }
}

/** The bytes that each relayed connection has received since they were first asked for. */
const circuitBytes = new WeakMap<Connection, { read: number }>()

/** Returns how many bytes the socket or circuit below a connection has read. It grows even while a large message is incomplete. */
export function socketBytesRead(connection: Connection): number {
  // libp2p has no public way to a connection's socket.
  const { maConn } = connection as { maConn?: MultiaddrConnection & { socket?: { bytesRead: number } } }
  if (connection.direct !== false) return maConn?.socket?.bytesRead ?? 0
  const known = circuitBytes.get(connection)
  if (known !== undefined) return known.read
  const count = { read: 0 }
  circuitBytes.set(connection, count)
  maConn?.addEventListener('message', ({ data }) => {
    count.read += data.byteLength
  })
  return 0
}
