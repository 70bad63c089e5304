import { createHandle } from '../../actors/client.ts'
import type { ActorService } from '../../actors/index.ts'
import { InvalidParametersError } from '../../common/index.ts'
import { HttpCalls } from './actor-calls.ts'
import { parseFingerprint } from './tls.ts'
import { Transport } from './transport.ts'

const TIMEOUT_MS = 10_000

export interface ConnectOptions {
  /** The server's token, or one from `mesh token`. @default GRADMESH_HTTP_TOKEN */
  token?: string
  /** For a server with its own certificate: the fingerprint that it prints at its start. */
  fingerprint?: string
  signal?: AbortSignal
}

/** A connection to the HTTP server of one node. */
export interface Connection {
  /** Returns a typed handle to an actor anywhere in the mesh. */
  at: ActorService['at']
  /** Aborts the open calls and subscriptions. */
  close(): void
}

/**
 * Connects to a node that was started with `--http`. The program can then call actors, but it is not a member of the mesh and hosts nothing.
 *
 * Its handles do not reconnect, and cannot send an `input` stream. Calls that overlap may be executed in any order.
 *
 * @example
 * const mesh = await connect('http://127.0.0.1:8470', { token })
 * await mesh.at(Counter, 'a').call('add', 2)
 *
 * @throws UnreachableError if no node answers, AdmissionError if the token is wrong, InvalidParametersError
 */
export async function connect(url: string | URL, options: ConnectOptions = {}): Promise<Connection> {
  const { signal } = options
  // A limited token that is missing by mistake must not be replaced by the server's own, which permits everything.
  const token = ('token' in options ? options.token : process.env['GRADMESH_HTTP_TOKEN']) ?? ''
  const parsed = URL.parse(String(url))
  if (parsed === null || !/^https?:$/.test(parsed.protocol)) {
    throw new InvalidParametersError(`'${String(url).slice(0, 200)}' is not an HTTP URL; give one such as http://127.0.0.1:8470`)
  }
  if (!/^[\x21-\x7e]+$/.test(token))
    throw new InvalidParametersError('connect() needs a token without spaces, or GRADMESH_HTTP_TOKEN if `token` is left out')
  const fingerprint = options.fingerprint === undefined ? undefined : parseFingerprint('the fingerprint', options.fingerprint)
  const node = new Transport({ url: parsed, token, fingerprint })
  await node.json({ method: 'GET', path: '/server', signal, timeout: TIMEOUT_MS })
  const closed = new AbortController()
  const calls = new HttpCalls(node, closed.signal)
  return { at: (type, key) => createHandle(calls, type, key), close: () => closed.abort() }
}
