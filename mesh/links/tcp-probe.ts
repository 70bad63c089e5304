/**
 * Tests a network path with plain TCP connections to a temporary listener. They carry only a secret and filler bytes.
 *
 * The two nodes share the 32-byte secret over their encrypted connection. The client sends its first half, a mode and a 32-bit argument.
 * The server answers with the second half, which tells the client that it has reached the right machine.
 */
import { randomBytes, timingSafeEqual } from 'node:crypto'
import { once } from 'node:events'
import { connect, createServer, type Server, type Socket } from 'node:net'
import type { PortState } from './types.ts'

export const SECRET_BYTES = 32
const HALF = SECRET_BYTES / 2
const HEADER_BYTES = HALF + 5
/** The server acknowledges every `argument` bytes with one byte. */
const ACKNOWLEDGE = 0
/** The server reads for `argument` ms, and answers with the rate in Mbit/s as a double. */
const SINK = 1
/** A connection attempt or a packet counts as lost after this time, in which TCP has sent it at least twice. */
const TIMEOUT_MS = 3000
const MAX_CONNECTIONS = 64
const ROUND_TRIPS = 5
const MAX_RATE_OVER_MEAN = 1.25
/** The MTUs of common links and tunnels. */
const COMMON_MTUS = [576, 1000, 1200, 1280, 1350, 1380, 1400, 1420, 1440, 1450, 1460, 1480, 1492, 1500, 4000, 8000, 8500, 8900, 9000]

export interface Target {
  host: string
  port: number
  secret: Buffer
  signal: AbortSignal
}

/** Listens for probes until `signal` is aborted. @throws the system's error if the port is not available */
export async function listenForProbes({ host, port, secret, signal }: Omit<Target, 'host'> & { host?: string }): Promise<Server> {
  const server = createServer({ noDelay: true }, socket => {
    const destroy = () => socket.destroy()
    signal.addEventListener('abort', destroy)
    socket.on('close', () => signal.removeEventListener('abort', destroy))
    // The client ends a probe by resetting its connection, and it reports any other failure itself.
    serve(socket.on('error', destroy), secret, signal).catch(destroy)
  })
  server.maxConnections = MAX_CONNECTIONS
  await once(server.listen({ host, port, signal }), 'listening', { signal })
  // A failed accept affects only one probe, whose client reports it.
  return server.on('error', () => {})
}

async function serve(socket: Socket, secret: Buffer, signal: AbortSignal): Promise<void> {
  const header = await read(socket, HEADER_BYTES, TIMEOUT_MS, signal)
  if (!timingSafeEqual(header.subarray(0, HALF), secret.subarray(0, HALF))) throw new Error('the secret is wrong')
  const argument = header.readUInt32BE(HALF + 1)
  socket.write(secret.subarray(HALF))
  if (header[HALF] === SINK) return sink(socket, argument)
  let received = 0
  socket.on('data', (chunk: Buffer) => {
    received += chunk.length
    if (received < argument) return
    received = 0
    if (!socket.write(Buffer.alloc(1))) socket.destroy()
  })
}

/**
 * Only the second half of the time counts, because TCP's slow start and a traffic shaper's burst distort the first. After a lost packet or
 * a pause of this process, older bytes arrive in that half too, so the mean of the whole test limits the result.
 */
function sink(socket: Socket, durationMs: number): void {
  const start = performance.now()
  let total = 0
  let since: number | undefined
  let bytes = 0
  socket.on('data', function count(chunk: Buffer) {
    const now = performance.now()
    total += chunk.length
    if (since !== undefined) bytes += chunk.length
    else if (now - start >= durationMs / 2) since = now
    if (since === undefined || now - since < durationMs / 2) return
    const reply = Buffer.alloc(8)
    reply.writeDoubleBE((Math.min(bytes / (now - since), (MAX_RATE_OVER_MEAN * total) / (now - start)) * 8) / 1000)
    socket.off('data', count).write(reply)
  })
}

/** Reads exactly `length` bytes. @throws if the connection ends or the time passes first */
function read(socket: Socket, length: number, timeoutMs: number, signal: AbortSignal): Promise<Buffer> {
  const { promise, resolve, reject } = Promise.withResolvers<Buffer>()
  const attempt = () => {
    const bytes: Buffer | null = socket.read(length)
    if (bytes?.length === length) resolve(bytes)
  }
  const fail = () => reject(socket.errored ?? new Error('the probe got no answer'))
  // If this process was paused, the answer may be waiting. The immediate lets it be read first.
  const timer = setTimeout(() => setImmediate(fail), timeoutMs)
  socket.on('readable', attempt).on('close', fail)
  signal.addEventListener('abort', fail)
  if (socket.destroyed || signal.aborted) fail()
  else attempt()
  return promise.finally(() => {
    clearTimeout(timer)
    socket.off('readable', attempt).off('close', fail)
    signal.removeEventListener('abort', fail)
  })
}

/** Opens a probe connection, calls `use` with it and closes it. */
async function withProbe<T>(target: Target, mode: number, argument: number, use: (socket: Socket) => Promise<T>): Promise<T> {
  const { host, port, secret, signal } = target
  // The next read reports the error.
  const socket = connect({ host, port, noDelay: true }).on('error', () => {})
  try {
    const header = Buffer.concat([secret.subarray(0, HALF), Buffer.of(mode), Buffer.alloc(4)])
    header.writeUInt32BE(argument, HALF + 1)
    socket.write(header)
    if (!(await read(socket, HALF, TIMEOUT_MS, signal)).equals(secret.subarray(HALF))) throw new Error('another machine answered')
    return await use(socket)
  } finally {
    // A reset discards what is still queued, which would otherwise occupy a slow link for seconds.
    if (socket.connecting || socket.destroyed) socket.destroy()
    else socket.resetAndDestroy()
  }
}

export function stateOf(error: unknown): PortState {
  return (error as NodeJS.ErrnoException).code === 'ECONNREFUSED' ? 'refused' : 'blocked'
}

/** Connects to a port that does not answer probes, and disconnects. @throws if no connection is made */
export async function dial({ host, port, signal }: Omit<Target, 'secret'>): Promise<void> {
  const socket = connect({ host, port })
  try {
    await once(socket, 'connect', { signal: AbortSignal.any([signal, AbortSignal.timeout(TIMEOUT_MS)]) })
  } finally {
    socket.destroy()
  }
}

/** Returns the addresses of both ends of a probe connection, as this end sees them. @throws if the listener cannot be reached */
export function reach(target: Target): Promise<{ local: string; remote: string }> {
  return withProbe(target, ACKNOWLEDGE, 1, async socket => ({ local: socket.localAddress ?? '', remote: socket.remoteAddress ?? '' }))
}

/** Returns the shortest of several round trips in ms. */
export function roundTrip(target: Target): Promise<number> {
  return withProbe(target, ACKNOWLEDGE, 1, async socket => {
    let shortest = Number.POSITIVE_INFINITY
    for (let i = 0; i < ROUND_TRIPS; i++) {
      const start = performance.now()
      socket.write(Buffer.alloc(1))
      await read(socket, 1, TIMEOUT_MS, target.signal)
      shortest = Math.min(shortest, performance.now() - start)
    }
    return shortest
  })
}

/** Sends as fast as possible for about `durationMs`, and returns the rate that the receiver saw in Mbit/s. */
export function bandwidth(target: Target, durationMs: number): Promise<number> {
  // Random bytes keep a tunnel from compressing them.
  const chunk = randomBytes(256 * 1024)
  return withProbe(target, SINK, durationMs, async socket => {
    // Waiting for the next turn of the event loop keeps the node responsive on a link that is faster than this thread.
    const send = () => socket.destroyed || socket.write(chunk, () => setImmediate(send))
    send()
    return (await read(socket, 8, durationMs + 3 * TIMEOUT_MS, target.signal)).readDoubleBE()
  })
}

/**
 * Looks for an MTU black hole. Each size is tried on a connection of its own, because a dropped packet blocks everything behind it.
 *
 * @param mtu - the size of the largest packet that this machine sends
 * @returns undefined if such packets arrive, and otherwise the largest common MTU that works
 */
export async function blackHoleMtu(target: Target, mtu: number, ipv6: boolean): Promise<number | undefined> {
  // These are the sizes of the IP header and of a TCP header with timestamps.
  const headers = (ipv6 ? 40 : 20) + 32
  const passes = (size: number) =>
    withProbe(target, ACKNOWLEDGE, size - headers, socket => {
      socket.write(Buffer.alloc(size - headers))
      return read(socket, 1, TIMEOUT_MS, target.signal).then(
        () => true,
        () => false
      )
    })
  if (await passes(mtu)) return undefined
  const sizes = [...COMMON_MTUS.filter(size => size < mtu), mtu]
  const passed = await Promise.all(sizes.map(passes))
  if (!passed.includes(true)) throw new Error('connections open, but no packet of 576 bytes or more arrives')
  return passed.at(-1) ? undefined : sizes[passed.lastIndexOf(true)]
}
