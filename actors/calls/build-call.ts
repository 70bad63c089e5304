import { TooLargeError } from '../../common/index.ts'
import { isolate } from '../values.ts'
import type { CallOptions, CallTarget } from './handle.ts'
import type { IncomingCall } from './incoming-call.ts'
import type { ActorCall } from './messages.ts'
import { MAX_CHAIN, type TurnScope } from './scope.ts'
import { outgoingTrace } from './trace.ts'

/** A call as its caller has made it. */
export interface OutgoingCall {
  to: CallTarget
  method: string
  options: CallOptions
  /** The turn that makes the call. */
  scope: TurnScope | undefined
  /** Milliseconds until the call times out. */
  deadline: number
}

/** Limits the timeout of a call to the time that the calling turn has left. */
export function remaining(deadline: number, scope: TurnScope | undefined): number {
  const left = scope === undefined ? deadline : Math.min(deadline, scope.deadline - performance.now())
  // Node.js timers take whole milliseconds.
  return Number.isFinite(left) ? Math.ceil(left) : left
}

/** Names the session between one caller (an actor, or the node itself) and one actor. Calls are ordered within a session. */
export function sessionName(target: string, scope: TurnScope | undefined): string {
  return scope === undefined ? target : `${target}\n${scope.actor}`
}

/** The name under which the receiver tracks the sequence numbers of a session. */
export function callerName(bootId: string, generation: number, scope: TurnScope | undefined): string {
  return scope === undefined ? `${bootId}.${generation}` : `${bootId}.${generation}.${scope.epoch}`
}

/** Returns the turns that led to a call. @throws TooLargeError if the chain has reached its maximum length */
function chainOf({ actor, chain }: TurnScope): readonly string[] {
  if (chain.length < MAX_CHAIN) return chain
  throw new TooLargeError(`${actor} cannot make another call: a chain of calls has at most ${MAX_CHAIN} turns`)
}

/** Builds a call to an actor on this node. */
export function localCall(from: string, call: OutgoingCall, argument: unknown, reply: IncomingCall['reply']): IncomingCall {
  const { method, deadline, options, scope } = call
  const { signal, input } = options
  return {
    method,
    argument,
    from,
    deadline,
    reply,
    map: call.to.map,
    execution: call.to.execution,
    caller: scope?.actor,
    chain: scope && chainOf(scope),
    signal: signal && (() => signal),
    input: input && isolated(input),
    trace: options.trace ?? outgoingTrace(scope?.trace)
  }
}

/** Builds a call to an actor on another node. @param input - id of the input stream that this node offers, or '' for none */
export function remoteCall({ to, method, options, scope }: OutgoingCall, argument: Uint8Array, input: string): Partial<ActorCall> {
  const { traceparent, tracestate } = options.trace ?? outgoingTrace(scope?.trace) ?? {}
  const sender = scope && { sender: scope.actor, epoch: scope.epoch, chain: [...chainOf(scope)] }
  const { actor, key, map, execution } = to
  return { actor, key, map, execution, method, argument, input, traceparent, tracestate, ...sender }
}

async function* isolated(items: AsyncIterable<unknown>): AsyncGenerator<unknown> {
  for await (const item of items) yield isolate(item, 'item of an input')
}
