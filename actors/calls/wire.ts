import {
  decodeDetails,
  encodeDetails,
  fromWireError,
  type GradmeshError,
  InvalidParametersError,
  MalformedError,
  toWireError
} from '../../common/index.ts'
import { type Address, address } from '../address.ts'
import { decodePayload } from '../payload.ts'
import type { ArrayTransfers } from './array-transfers.ts'
import type { IncomingCall } from './incoming-call.ts'
import { ActorCall, ActorReply } from './messages.ts'
import { checkTrace } from './trace.ts'

export const ACTOR_PROTOCOL = '/gradmesh/actor/2.0.0'
/** Carries streamed results and events. */
export const STREAM_PROTOCOL = '/gradmesh/actor-stream/2.0.0'
/** Carries a caller's input stream. The node that runs the method opens it. */
export const INPUT_PROTOCOL = '/gradmesh/actor-input/1.0.0'

const MAX_STRING_LENGTH = 600
const MAX_ERROR_LENGTH = 2000

/** A decoded and validated call from a peer. */
export interface ReceivedCall {
  to: Address
  call: IncomingCall
  epoch: number
  choice: number
  pinned: boolean
  event: string
  input: string
  /** The size of the argument, if its arrays were sent ahead. */
  arrayBytes: number
}

/** @throws MalformedError, InvalidParametersError */
export function decodeCall(
  bytes: Uint8Array,
  from: string,
  signal: () => AbortSignal,
  deadline: number,
  transfers?: Pick<ArrayTransfers, 'take'>
): ReceivedCall {
  let wire: ActorCall
  try {
    wire = ActorCall.decode(bytes)
  } catch (error) {
    throw new MalformedError(`malformed actor call: ${error instanceof Error ? error.message.slice(0, 200) : error}`)
  }
  const { actor, key, method, caller, sequence, again, activation, sender, epoch, chain, choice, pinned, event, input, map } = wire
  const texts = [method, caller, activation, sender, event, input, map?.id, map?.version, wire.execution?.attempt, ...chain]
  if (texts.some(text => text !== undefined && text.length > MAX_STRING_LENGTH)) {
    throw new MalformedError(`malformed actor call: a string is longer than ${MAX_STRING_LENGTH} characters`)
  }
  // Names that begin with $ are reserved for the runtime.
  if (method.startsWith('$') && !RUNTIME_METHODS.has(method)) {
    throw new InvalidParametersError(`${actor} has no method ${JSON.stringify(method)}`)
  }
  const argument = transfers?.take(from, { body: wire.argument, arrays: wire.arrays }) ?? wire.argument
  const session = `${from}/${caller}`
  return {
    to: address(actor, key),
    call: {
      method,
      argument: wire.argument.byteLength === 0 ? null : decodePayload(argument, `argument of ${actor}.${method}`),
      from,
      caller: sender === '' ? undefined : sender,
      chain: chain.length === 0 ? undefined : chain,
      signal,
      deadline,
      numbered: caller === '' ? undefined : { caller: session, sequence, request: `${session}#${sequence}`, again, activation },
      trace: checkTrace(wire.traceparent, wire.tracestate),
      map,
      execution: wire.execution,
      reply: 'bytes'
    },
    epoch,
    choice,
    pinned,
    event,
    input,
    arrayBytes: wire.arrays === '' ? 0 : argument.byteLength
  }
}

/**
 * The runtime's own methods that a peer may call. The first four activate an actor, monitor it, notify a watcher that its target has
 * ended, and re-establish monitors after a move. The last four are an operator's commands, which take no turn.
 */
export const WAKE = '$wake'
export const WATCH = '$watch'
export const DOWN = '$down'
export const REWATCH = '$ties'
export const ERASE = '$erase'
export const KILL = '$kill'
export const GET_STATE = '$get-state'
export const SET_STATE = '$set-state'
/** These are methods of a task's actor. No handle can call them, so a token for that actor cannot start calls of other actors. */
export const START_TASK = '$start-task'
export const RETRY_TASK = '$retry-task'
export const BEGIN_ATTEMPT = '$begin-attempt'
export const END_ATTEMPT = '$end-attempt'
/** Carries pickles to an actor whose code is Python. No handle can call it, so a token for that actor cannot send one. */
export const PYTHON_CALL = '$python'
const RUNTIME_METHODS = new Set([
  PYTHON_CALL,
  WAKE,
  WATCH,
  DOWN,
  REWATCH,
  ERASE,
  KILL,
  GET_STATE,
  SET_STATE,
  START_TASK,
  RETRY_TASK,
  BEGIN_ATTEMPT,
  END_ATTEMPT
])

/** This node cannot host the actor. The caller tries the next node in the placement order. */
export class Refused extends Error {}

/** The actor is not, or no longer, on this node. The call was not executed, and the caller must locate the actor again. */
export class Moved extends Error {}

/** Like {@link Moved}, but it names the node that hosts the actor, if that is known. */
export class Elsewhere extends Moved {
  readonly node: string | undefined

  constructor(node: string | undefined) {
    super()
    this.node = node
  }
}

/** Encodes the reply to a call that was redirected, refused or failed. */
export function failureReply(error: unknown, activation = ''): Uint8Array {
  if (error instanceof Moved) return ActorReply.encode({ activation, elsewhere: error instanceof Elsewhere ? (error.node ?? '') : '' })
  if (error instanceof Refused) return ActorReply.encode({ activation, refused: error.message.slice(0, MAX_ERROR_LENGTH) })
  const { name, message, retryable, details } = toWireError(error)
  return ActorReply.encode({
    activation,
    failure: { name, message: message.slice(0, MAX_ERROR_LENGTH), retryable, details: encodeDetails(details) }
  })
}

/** Returns the actor's answer, which is a value or an error. @throws Elsewhere or Refused if the call was not executed, MalformedError */
export function decodeReply(bytes: Uint8Array): {
  value: Uint8Array
  arrays: string
  error: GradmeshError | undefined
  activation: string
} {
  let wire: ActorReply
  try {
    wire = ActorReply.decode(bytes)
  } catch (error) {
    throw new MalformedError(`malformed actor reply: ${(error as Error).message.slice(0, 200)}`)
  }
  const { value, arrays, activation, elsewhere, refused, failure } = wire
  if (elsewhere !== undefined) throw new Elsewhere(elsewhere === '' ? undefined : elsewhere)
  if (refused !== undefined) throw new Refused(refused)
  return { value, arrays, error: failure && fromWireError({ ...failure, details: decodeDetails(failure.details) }), activation }
}
