/** The client of the HTTP API and the control socket. This entry point does not load the server. */
export { stateFromJson, stateToJson } from '../actor-state-json.ts'
export {
  CBOR,
  CLIENT_VARIABLES,
  DEFAULT_HTTP_PORT,
  EMBEDDED,
  MAX_RESPONSE_BYTES,
  MAX_STATE_LINE_LENGTH,
  OWNER_VARIABLE,
  SOCKET,
  socketPath
} from '../protocol.ts'
export { HttpCalls } from './actor-calls.ts'
export { foldersWithSocket, isDead } from './local-nodes.ts'
export { parseFingerprint } from './tls.ts'
export { type Call, type Endpoint, Transport } from './transport.ts'
