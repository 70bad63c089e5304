/** What the caller of an actor needs: addresses, handles and the encoding of values. This entry point does not load libp2p. */

export { type Address, address, formatAddress, parseAddress } from './address.ts'
export { type Callable, type CallTarget, createHandle } from './calls/handle.ts'
export { checkTrace } from './calls/trace.ts'
export { encodeEntry } from './inventory/entry.ts'
export { EXPORT_END, EXPORT_HEADER, exportText } from './inventory/export-format.ts'
export { checkFitsMessage, viewAsPayload } from './payload.ts'
export { stateFromJson, stateToJson, toPlainJson } from './state-json.ts'
export { decodeValue, encodeValue } from './values.ts'
