/** Carries a stream's bytes on native threads: over shared memory or RDMA if its channel has that, and otherwise over data connections. */
import { hkdfSync } from 'node:crypto'
import { once } from 'node:events'
import { connect, type Socket } from 'node:net'
import { promisify } from 'node:util'
import { orAborted, systemClock, UnreachableError } from '../../../common/index.ts'
import { type BulkEndpoint, type DataConnection, type ExtraLink, STALL_TIMEOUT_MS } from '../../../mesh/bulk/index.ts'
import { scaledByLoad } from '../../../mesh/index.ts'
import { bridgesAvailable, CIPHER_KEY_BYTES, createBridge, type SealedConnection } from '../../../native/index.ts'
import { TrafficWatch } from '../../collectives/native/traffic-watch.ts'
import { AGREEMENT, type Carrier, closedByPython, type PythonEnd, type StreamControl } from './carrier.ts'

/** Behind a firewall that drops packets, a trainer joins this much later. */
const OPEN_TIMEOUT_MS = 5000
const [NONE, RINGS, TCP] = [0, 1, 2]

/** The other end of a stream. */
export interface PeerEnd {
  endpoint: Pick<BulkEndpoint, 'lanes' | 'extraLinks'>
  peer: string
  /** Whether this side has dialed the channel. It then also dials the data connections, because the peer is known to be reachable. */
  dials: boolean
}

/** What one bridge reaches its peer by. */
export type Path = ExtraLink | SealedConnection

/**
 * Opens `count` paths. Whatever fails, the two sides exchange three messages: the offers, what the dialing side has, and the decision.
 *
 * @param hear - returns the peer's next message
 * @returns nothing if the bytes must take the channel, because it is relayed or long, a port is closed, or one side lacks the addon
 */
export async function agreeOnPaths(other: PeerEnd, count: number, stream: StreamControl, hear: () => Promise<Uint8Array>): Promise<Path[]> {
  const { endpoint, peer, dials } = other
  const [over, unused] = [new AbortController(), new AbortController()]
  const signal = AbortSignal.any([stream.signal, AbortSignal.timeout(scaledByLoad(OPEN_TIMEOUT_MS))])
  const closing = AbortSignal.any([stream.signal, unused.signal])
  const keep = (path: Path): Path => {
    const close = (): void => void ('link' in path ? path.link.close() : path.socket.destroy())
    closing.aborted ? close() : closing.addEventListener('abort', close)
    return path
  }
  const seal = ({ socket, key }: DataConnection): Path => {
    const keyOf = (ofDialer: boolean) => new Uint8Array(hkdfSync('sha256', key, '', ofDialer ? 'dialer' : 'listener', CIPHER_KEY_BYTES))
    return keep({ socket, sendingKey: keyOf(dials), receivingKey: keyOf(!dials) })
  }
  const paths: Path[] = []
  const kind = (): number => (paths.length < count ? NONE : 'link' in paths[0]! ? RINGS : TCP)
  // A path that cannot be opened only costs speed, and the channel reports the same cause for its own transports.
  const attempt = (open: () => Promise<unknown>): Promise<unknown> => open().catch(() => {})

  await attempt(async () => {
    for (let id = 0; bridgesAvailable && id < count && paths.length === id; id++) {
      const link = await endpoint.extraLinks(peer)?.open(id, signal, over.signal)
      if (link !== undefined) paths.push(keep(link))
    }
  })
  const lanes = bridgesAvailable && paths.length === 0 ? endpoint.lanes(peer) : undefined
  let decision = NONE
  if (dials) {
    const offers = await hear()
    await attempt(async () => {
      for (let at = 0; lanes !== undefined && at < offers.length; at += offers.length / count) {
        const connection = await lanes.connect(offers.subarray(at, at + offers.length / count), signal)
        // A long link needs several connections, which only the channel has.
        if (connection.stripes! > 1) return connection.socket.destroy()
        paths.push(seal(connection))
      }
    })
    stream.message(AGREEMENT, Uint8Array.of(kind()))
    decision = (await hear())[0] === kind() ? kind() : NONE
  } else {
    const taken = Array.from({ length: count }, () => Promise.withResolvers<Path>())
    const offers = await Promise.all(taken.map(({ resolve }) => lanes?.offer(connection => resolve(seal(connection)))))
    stream.message(AGREEMENT, Buffer.concat(offers.every(offer => offer !== undefined) ? offers : []))
    const [theirs] = await hear()
    if (theirs === TCP)
      await attempt(async () => paths.push(...(await orAborted(Promise.all(taken.map(({ promise }) => promise)), 'accepting', signal))))
    decision = theirs === kind() ? kind() : NONE
    stream.message(AGREEMENT, Uint8Array.of(decision))
  }
  over.abort()
  if (decision === NONE) unused.abort()
  return decision === NONE ? [] : paths
}

/** Connects to Python once for each path. */
export async function startBridges(paths: Path[], python: PythonEnd, stream: StreamControl): Promise<Carrier> {
  const { signal, end } = stream
  const sockets = paths.map(() =>
    connect({ path: `\0${python.socket}`, signal })
      .pause()
      .on('error', end)
  )
  await Promise.all(sockets.map(socket => once(socket, 'connect')))
  if (python.first !== undefined) await write(sockets[0]!, python.first)
  signal.throwIfAborted()
  const bridges = paths.map((path, index) => {
    const onEnd = (problem: string): void => end(problem === '' ? closedByPython() : new UnreachableError(problem))
    if ('link' in path) path.link.start({ moved() {}, failed: end })
    const bridge = createBridge(sockets[index]!, 'link' in path ? { rings: path.link.lend() } : path, onEnd)
    signal.addEventListener('abort', () => bridge.close())
    return bridge
  })
  const traffic = () => bridges.map((bridge, peer) => ({ peer, ...bridge.traffic() }))
  const watch = new TrafficWatch({ traffic }, systemClock, () =>
    end(new UnreachableError(`it has taken no data for ${STALL_TIMEOUT_MS / 1000} s`))
  )
  signal.addEventListener('abort', () => watch.stop())
  return bridges[0]!
}

const write = (socket: Socket, bytes: Uint8Array): Promise<unknown> => promisify(socket.write.bind(socket) as Socket['write'])(bytes)
