import type { MapTicket } from '../map/ticket.ts'
import type { TimerTurn } from '../state/index.ts'
import type { Execution } from './execution.ts'
import type { TraceHeaders } from './trace.ts'

/** The sequence number of a call. One caller's numbers increase, and a request keeps its id when it is resent. */
export interface Numbered {
  caller: string
  sequence: number
  /** The request id. It is undefined for a caller in the same process, which never resends, so its reply is not cached. */
  request: string | undefined
  /** Whether this is a resend, in which case the first attempt may have arrived. */
  again: boolean
  /** The activation that the first attempt may have reached. No other activation can know whether it was executed. */
  activation: string
}

/** A call as an activation receives it. */
export interface IncomingCall {
  method: string
  argument: unknown
  /** Peer id of the calling node. */
  from: string
  /** `name/key` of the calling actor. */
  caller?: string
  /** The turns in progress that led to this call, outermost first. */
  chain?: readonly string[]
  /** Returns a signal that is aborted when the caller cancels. It is a function so that the signal can be created lazily. */
  signal?: () => AbortSignal
  /** Milliseconds until the call times out. */
  deadline: number
  numbered?: Numbered
  trace?: TraceHeaders
  input?: AsyncIterable<unknown>
  /** How the result is returned: encoded for another process, copied for a caller in this process, or by reference. */
  reply: 'bytes' | 'copy' | 'as-is'
  /** Whether the caller expects a stream. */
  streams?: boolean
  /** Set if a timer made the call. */
  timer?: TimerTurn
  /** Set if the call is the input of a map. */
  map?: MapTicket
  execution?: Execution | undefined
  /** Called when the handler of a call with `execution` begins. */
  onBegin?(): void
}
