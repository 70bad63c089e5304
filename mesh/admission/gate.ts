import type { Connection, ConnectionGater, Libp2p, MultiaddrConnection, StreamMiddleware } from '@libp2p/interface'
import { AdmissionError, type Logger, orAborted, UnreachableError } from '../../common/index.ts'
import { scaledByLoad } from '../overload.ts'
import type { Authority } from './authority.ts'
import type { CertificateChain } from './certificate.ts'
import { ADMISSION_PROTOCOL, type Admitted, answerAdmission, type Handshake, requestAdmission } from './exchange.ts'

/** How many bytes a connection may send before it is admitted, including the overhead of Noise and the multiplexer. */
const MAX_UNADMITTED_BYTES = 96 * 1024
/** How long a connection may take to be admitted. */
const ADMISSION_TIMEOUT_MS = 5000
/** How many inbound connections may wait for admission at once. */
const MAX_UNADMITTED = 64

/** The limits on connections that are not yet admitted. */
export interface GateLimits {
  bytes: number
  time: number
  connections: number
}

/** Called when either side refuses the other. `address` is the remote multiaddr of the connection. */
export type RefusalListener = (peer: string, error: Error, direction: 'inbound' | 'outbound', address: string) => void

/** Lets a node tell the runs of another node apart, which a certificate does not. */
export interface RunCheck {
  /** Returns what this node says about its run to `peer`. */
  introduce(peer: string): Uint8Array
  /** Checks what a node with a valid certificate has said. @throws AdmissionError to refuse it */
  check(connection: Connection, introduction: Uint8Array): Promise<void>
}

interface Pending {
  inbound: boolean
  connection: MultiaddrConnection
  timer: ReturnType<typeof setTimeout>
}

interface AdmissionState {
  /** Set once this side has accepted the peer. The peer's streams are served from then on. */
  chain?: CertificateChain
  /** Settles when both sides have accepted each other. */
  admitted: PromiseWithResolvers<CertificateChain>
  complete: boolean
}

/**
 * Blocks every protocol except admission, including identify, until both sides of a connection have verified each other's certificate.
 * It also limits the bytes, the duration and the number of connections that are not yet admitted.
 */
export class AdmissionGate {
  readonly #authority: Authority
  readonly #log: Logger
  readonly #limits: GateLimits
  readonly #hold: Promise<unknown> | undefined
  readonly #runs: RunCheck | undefined
  readonly #checkChain: Handshake['checkChain']
  readonly #pending = new Map<object, Pending>()
  #inbound = 0
  readonly #state = new WeakMap<Connection, AdmissionState>()
  readonly #onAdmitted: (connection: Connection, admitted: Admitted) => void
  readonly #onRefused: RefusalListener

  constructor(init: {
    authority: Authority
    log: Logger
    limits?: Partial<GateLimits>
    hold?: Promise<unknown>
    runs?: RunCheck
    checkChain?: Handshake['checkChain']
    onAdmitted: (connection: Connection, admitted: Admitted) => void
    onRefused?: RefusalListener
  }) {
    this.#authority = init.authority
    this.#log = init.log
    this.#limits = { bytes: MAX_UNADMITTED_BYTES, time: ADMISSION_TIMEOUT_MS, connections: MAX_UNADMITTED, ...init.limits }
    this.#hold = init.hold
    this.#runs = init.runs
    this.#checkChain = init.checkChain ?? (async () => {})
    this.#onAdmitted = init.onAdmitted
    this.#onRefused = init.onRefused ?? (() => {})
  }

  /** For libp2p's `connectionGater`. */
  readonly gater: ConnectionGater = {
    denyInboundConnection: connection => {
      if (this.#inbound >= this.#limits.connections) this.#evictOldest()
      this.#watch(connection, true)
      return false
    },
    denyOutboundEncryptedConnection: (_peer, connection) => {
      this.#watch(connection, false)
      return false
    },
    // The gate checks identities and not addresses. Loopback and private addresses are normal in a mesh.
    denyDialMultiaddr: () => false
  }

  /** Runs before the handler of every inbound stream and before every outbound stream is used. */
  readonly middleware: StreamMiddleware = (stream, connection, next) => {
    if (stream.protocol !== ADMISSION_PROTOCOL) {
      const state = this.#state.get(connection)
      const open = stream.direction === 'inbound' ? state?.chain !== undefined : state?.complete === true
      if (!open) throw new AdmissionError(`${connection.remotePeer} is not admitted`)
    }
    next(stream, connection)
  }

  /** Starts running the admission handshake on the connections of `libp2p`. */
  async attach(libp2p: Libp2p): Promise<void> {
    libp2p.addEventListener('connection:open', event => this.#opened(event.detail))
    const handler = async (stream: Parameters<typeof answerAdmission>[0], connection: Connection) => {
      const state = this.#state.get(connection)
      if (state === undefined || state.chain !== undefined || connection.direction !== 'inbound') {
        stream.abort(new AdmissionError('only the dialer may request admission, and only once per connection'))
        return
      }
      const peer = connection.remotePeer.toString()
      await this.#run(connection, state, async signal => {
        if (this.#hold !== undefined) await orAborted(this.#hold, 'waiting for this node to start', signal)
        return await answerAdmission(stream, peer, this.#authority, this.#handshake(connection, state), signal)
      })
    }
    await libp2p.handle(ADMISSION_PROTOCOL, handler, { maxInboundStreams: 1, maxOutboundStreams: 1 })
  }

  /** Returns the verified chain of the peer on `connection`, once it has been accepted. */
  chain(connection: Connection): CertificateChain | undefined {
    return this.#state.get(connection)?.chain
  }

  /** Resolves when `connection` is admitted. @throws AdmissionError when it is refused */
  async admission(connection: Connection): Promise<CertificateChain> {
    const state = this.#state.get(connection)
    if (state === undefined) throw new AdmissionError(`the connection to ${connection.remotePeer} is closed`)
    return await state.admitted.promise
  }

  stop(): void {
    for (const { timer } of this.#pending.values()) clearTimeout(timer)
    this.#pending.clear()
  }

  /** Closes the oldest pending inbound connection. Real peers are admitted quickly, so idle connections cannot lock them out. */
  #evictOldest(): void {
    const oldest = Array.from(this.#pending).find(([, { inbound }]) => inbound)
    if (oldest === undefined) return
    const [key, { connection }] = oldest
    this.#log.debug('closed a connection because too many are waiting for admission', { limit: this.#limits.connections })
    this.#release(key)
    connection.abort(new AdmissionError('too many connections are waiting for admission'))
  }

  #watch(connection: MultiaddrConnection, inbound: boolean): void {
    const key = connection.timeline
    const timeoutMs = scaledByLoad(this.#limits.time)
    const timer = setTimeout(() => connection.abort(new AdmissionError(`not admitted within ${timeoutMs} ms`)), timeoutMs)
    timer.unref()
    this.#pending.set(key, { inbound, connection, timer })
    if (inbound) this.#inbound++
    let bytes = 0
    const counted = connection as MultiaddrConnection & { onData(data: { byteLength: number }): void }
    const deliver = counted.onData
    // The transport passes received data to `onData`. Wrapping it counts the bytes before anything parses them.
    counted.onData = data => {
      bytes += data.byteLength
      if (this.#pending.has(key) && bytes > this.#limits.bytes) {
        connection.abort(new AdmissionError(`more than ${this.#limits.bytes} bytes before admission`))
        return
      }
      deliver.call(counted, data)
    }
    connection.addEventListener('close', () => this.#release(key), { once: true })
  }

  #release(key: object): void {
    const pending = this.#pending.get(key)
    if (pending === undefined) return
    clearTimeout(pending.timer)
    this.#pending.delete(key)
    if (pending.inbound) this.#inbound--
    // This restores the prototype's `onData`.
    Reflect.deleteProperty(pending.connection, 'onData')
  }

  #opened(connection: Connection): void {
    const state: AdmissionState = { admitted: Promise.withResolvers(), complete: false }
    // Nothing may be waiting for this promise. Refusals are reported through `onRefused`.
    state.admitted.promise.catch(() => {})
    this.#state.set(connection, state)
    if (connection.direction !== 'outbound') {
      // For an outbound connection the handshake rejects the promise itself, with a more precise reason.
      connection.addEventListener('close', () => {
        state.admitted.reject(new AdmissionError(`${connection.remotePeer} closed the connection before it was admitted`))
      })
      return
    }
    const peer = connection.remotePeer.toString()
    void this.#run(connection, state, async signal => {
      const stream = await connection.newStream(ADMISSION_PROTOCOL, { signal })
      return await requestAdmission(stream, peer, this.#authority, this.#handshake(connection, state), signal)
    })
  }

  #handshake(connection: Connection, state: AdmissionState): Handshake {
    return {
      run: this.#runs?.introduce(connection.remotePeer.toString()),
      checkRun: async run => await this.#runs?.check(connection, run),
      checkChain: this.#checkChain,
      accept: chain => accept(connection, state, chain)
    }
  }

  async #run(connection: Connection, state: AdmissionState, exchange: (signal: AbortSignal) => Promise<Admitted>): Promise<void> {
    const peer = connection.remotePeer.toString()
    try {
      const admitted = await exchange(AbortSignal.timeout(scaledByLoad(this.#limits.time)))
      state.complete = true
      this.#release(connection.timeline)
      this.#onAdmitted(connection, admitted)
      state.admitted.resolve(admitted.chain)
    } catch (error) {
      state.chain = undefined
      state.complete = false
      // Any other error is a timeout or a lost connection. That is not a refusal, so it is worth retrying.
      const refusal =
        error instanceof AdmissionError || error instanceof UnreachableError
          ? error
          : new UnreachableError(`${peer} did not finish admission: ${(error as Error).message}`, { cause: error })
      state.admitted.reject(refusal)
      this.#onRefused(peer, refusal, connection.direction, connection.remoteAddr.toString())
      // A graceful close flushes the refusal, which may not have been sent yet.
      await connection.close().catch(() => connection.abort(refusal))
    }
  }
}

function accept(connection: Connection, state: AdmissionState, chain: CertificateChain): void {
  state.chain = chain
  if (connection.direction === 'inbound') state.complete = true
}
