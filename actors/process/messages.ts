import type { Limits, Peer } from '../../system/ipc/index.ts'
import type { IncomingCall } from '../activation/index.ts'
import { type CallOptions, type CallTarget, DEFAULT_DEADLINE } from '../calls/index.ts'

/** The context that a turn passes on to the calls that it makes. */
export type Origin = Pick<IncomingCall, 'caller' | 'chain' | 'trace'>

/** A call of an actor's method. An empty actor name means the receiving process's own actor. */
export interface ActorCall {
  to: CallTarget
  method: string
  argument: unknown
  from: string
  deadline: number
  idempotent?: boolean | undefined
  origin?: Origin | undefined
}

/** What a node tells a process that it has started. */
export interface ProcessInit {
  actor: string
  key: string
  self: string
  builtIn?: boolean | undefined
  argument: unknown
}

type ActorCalls = { call(call: ActorCall): unknown }

/** What an actor's process offers to its node. */
export interface ActorProcess {
  calls: ActorCalls
  notices: { init(init: ProcessInit): void }
}

/** What a node offers to an actor's process. */
export interface Supervisor {
  calls: ActorCalls
  notices: { ready(): void }
}

/** Limits the calls from one process that are in progress. Each occupies the receiver's memory until it is answered. */
export const CALL_LIMITS: Limits = { calls: 8192, bytes: 64 * 1024 * 1024 }

/** Calls an actor through the other side of `peer`. Both sides apply the deadline. */
export function callActor(
  peer: Pick<Peer<{ calls: ActorCalls }>, 'call'>,
  call: Omit<ActorCall, 'deadline'>,
  { deadline = DEFAULT_DEADLINE, idempotent, signal }: CallOptions = {}
): Promise<any> {
  const subject = `${call.to.actor}/${call.to.key}.${call.method}`
  return peer.call('call', { ...call, deadline, idempotent }, { signal, timeoutMs: deadline, subject })
}
