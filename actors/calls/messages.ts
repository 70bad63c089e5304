import { bool, bytes, type Decoded, field, message, optional, repeated, string, uint32, uint64 } from '../../common/protobuf/index.ts'
import { MAX_CHAIN } from './scope.ts'

const MapTicket = message({ id: field(1, string), version: field(2, string), isIsolated: field(3, bool), waitMs: field(4, uint32) })

const Execution = message({ ms: field(1, uint32), attempt: field(2, string) })

export const ActorCall = message({
  actor: field(1, string),
  key: field(2, string),
  method: field(3, string),
  /** The argument, in CBOR. */
  argument: field(4, bytes),
  /** The caller's session and this call's sequence number in it. The caller is empty for a call that has no number. */
  caller: field(5, string),
  sequence: field(6, uint64),
  /** Set on a resend. Only the activation named here can know whether the first attempt was executed. */
  again: field(7, bool),
  activation: field(8, string),
  /** The calling actor, and its epoch if it is fenced. */
  sender: field(9, string),
  epoch: field(10, uint64),
  /** The turns in progress that led to this call, outermost first. */
  chain: repeated(11, string, MAX_CHAIN),
  traceparent: field(12, string),
  tracestate: field(13, string),
  /** How many nodes earlier in the placement order have refused the actor. */
  choice: field(14, uint32),
  /** Set if the caller addresses this node regardless of placement. */
  pinned: field(15, bool),
  /** If set, the request subscribes to this event instead of calling a method. */
  event: field(16, string),
  /** Id of the input stream that the caller offers, or empty for none. */
  input: field(17, string),
  /** Id of the argument's arrays that were sent ahead, or empty for none. */
  arrays: field(18, string),
  /** Set if the call is the input of a map. */
  map: optional(19, MapTicket),
  /** Set if the handler has a time limit of its own. */
  execution: optional(20, Execution)
})
export type ActorCall = Decoded<typeof ActorCall>

const ActorFailure = message({
  name: field(1, string),
  message: field(2, string),
  retryable: field(3, bool),
  /** `ErrorDetails` as JSON. */
  details: optional(4, string)
})

export const ActorReply = message({
  /** The result, in CBOR. */
  value: field(1, bytes),
  /** Id of the activation that replied. */
  activation: field(2, string),
  /** The call was not executed because the actor is on another node. This is that node's peer id, or empty if it is unknown. */
  elsewhere: optional(3, string),
  /** The call was not executed because this node cannot host the actor. This is the reason. */
  refused: optional(4, string),
  failure: optional(5, ActorFailure),
  /** Id of the result's arrays that were sent ahead, or empty for none. */
  arrays: field(6, string)
})
export type ActorReply = Decoded<typeof ActorReply>
