import { join } from 'node:path'
import { InvalidParametersError } from '../common/index.ts'

/** Name of the socket in a node's state folder. */
export const SOCKET = 'control.sock'

/** Returns the path of the token that the control socket requires. Only processes that can read the state folder may use the socket. */
export function tokenPath(folder: string): string {
  return join(folder, 'control.token')
}

/** Matches the socket folder of an embedded node, which lives as long as its `mesh train`. The name identifies the host and process. */
export const EMBEDDED = /^embedded-[0-9a-f]{4}-\d+$/

/** The API version, which is the first segment of every path. */
export const API = '/v1'

/** The default limit on a request body. */
export const MAX_REQUEST_BYTES = 256 * 1024
/** The limit on a request that uploads a bundle. */
export const MAX_BUNDLE_BYTES = 128 * 1024 * 1024
/** The limit on a request that carries the argument of an actor call. */
export const MAX_CALL_BYTES = 8 * 1024 * 1024
/** The limit on a request that carries inputs of a map. */
export const MAX_MAP_BATCH_BYTES = 24 * 1024 * 1024
/** The limit on a response that is not streamed. */
export const MAX_RESPONSE_BYTES = 64 * 1024 * 1024
/** The limit on one line of an event stream, in characters. */
export const MAX_EVENT_LENGTH = 1024 * 1024
/** The limit on a line of an export or a backup, and on a request that sends such lines back. The largest state fits in most forms. */
export const MAX_STATE_LINE_LENGTH = 256 * 1024 * 1024

/** The limit on concurrent connections to one node. Each command that follows a job holds one. */
export const MAX_CONNECTIONS = 4096

/** `sun_path` holds 108 bytes on Linux and 104 on macOS, including the terminating zero. */
const MAX_SOCKET_PATH = process.platform === 'darwin' ? 103 : 107

/**
 * Path of the control socket of the node whose state is in `folder`.
 *
 * @throws InvalidParametersError if the path is too long for a Unix socket
 */
export function socketPath(folder: string): string {
  const path = join(folder, SOCKET)
  const length = Buffer.byteLength(path)
  if (length > MAX_SOCKET_PATH) {
    throw new InvalidParametersError(
      `the state folder's path is too long for its control socket (${path}: ${length} bytes of ${MAX_SOCKET_PATH}); give a shorter --state-dir or XDG_STATE_HOME`
    )
  }
  return path
}

/** The TCP port of `mesh ui`. */
export const DEFAULT_HTTP_PORT = 8470

/** On the control socket, this header names the person for whom a server or a command acts, as a `Caller` in percent-encoded JSON. */
export const CALLER_HEADER = 'gradmesh-caller'
/** Names the owner of the jobs that a command submits through a control socket. */
export const OWNER_VARIABLE = 'GRADMESH_OWNER'
/** A command that runs for an HTTP client has this variable, and each variable of that client under its name with this prefix. */
export const CLIENT_VARIABLES = 'GRADMESH_CLIENT_'

/** With the value `true`, a client asks for {@link END_RECORD}, and a server promises it. */
export const END_RECORD_HEADER = 'gradmesh-end-record'
/** The last line of a stream of JSON lines. */
export const END_RECORD = { type: 'end-of-stream' } as const

export const CBOR = 'application/cbor'
export const EVENT_STREAM = 'text/event-stream'
export const JSON_LINES = 'application/x-ndjson'

/** What a token from `mesh token` permits. */
export interface ActorGrant {
  /** Identifies the token. */
  id: string
  /** Names and addresses. */
  actors: string[]
  /** The methods and the events that it permits. They are absent if it permits all. */
  methods?: string[]
  events?: string[]
  /** Milliseconds since 1970. */
  expires: number
  /** Requests per second. */
  rate: number
  /** The largest request body in bytes. */
  maxBody: number
}
