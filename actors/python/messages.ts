// What a caller's node and a worker's node tell each other. Only members can send a request: its method is reserved for the runtime, and
// a task, which any actor may start, carries a member's signature instead.
import { OutcomeUnknownError, type WireError } from '../../common/index.ts'
import { AFTER_LOSS, type Retries, retryDelay } from '../calls/retries.ts'
import type { Parts } from './frames.ts'

/** The method of a task's call. Its argument is an encoded {@link Request} with a signature. */
export const TASK_METHOD = 'run'

/** Names pickled code. */
export interface CodeName {
  /** Equal for the same code within one program. */
  id: string
  /** The name of the function or the class, for messages. */
  title: string
  /** See `Definition`. */
  fingerprint: string
  /** What the caller's node offers it under. */
  offer: string
}

export interface Request {
  /** The program whose processes run it. */
  program: string
  code: CodeName
  /** The code itself, in a task. */
  pickle?: Uint8Array
  method: string
  /** Each is the pickled arguments of one call. */
  inputs: Parts[]
  /** The milliseconds that each input of a map may take. */
  deadline?: number
  /** Names the listener to what the code prints, on the caller's node. */
  listener?: string
}

/** A request as it travels in a call. Decoding the names of its fields would take longer than decoding their values. */
export type PackedRequest = ReturnType<typeof packRequest>

export function packRequest({ program, code, method, inputs, deadline, listener }: Request) {
  return [program, code.id, code.title, code.fingerprint, code.offer, method, inputs, deadline ?? null, listener] as const
}

export function unpackRequest([program, id, title, fingerprint, offer, method, inputs, deadline, listener]: PackedRequest): Request {
  return { program, code: { id, title, fingerprint, offer }, method, inputs, deadline: deadline ?? undefined, listener }
}

/** The pickled result, or why there is none. An exception of the code has its pickle too. */
export type Outcome = Parts | Failure
export interface Failure {
  error: WireError
  raised?: { type: string; traceback: string; pickle: Parts }
}

export type Printed = [stream: 'stdout' | 'stderr', text: string]

export interface Reply {
  /** For the first inputs. The others were not executed. */
  outcomes: Outcome[]
  /** How long they took together, in milliseconds. */
  ms: number
  printed: Printed[]
}

export function isFailure(outcome: Outcome): outcome is Failure {
  return !Array.isArray(outcome)
}

/** Counts the failed executions of one input. */
export interface Attempts {
  failures: number
  losses: number
}

/** Returns the milliseconds until an input is repeated, or undefined if its failure is final. The rules are those of `MapInput`. */
export function delayAfter({ error, raised }: Failure, { policy, idempotent }: Retries, attempts: Attempts): number | undefined {
  const hasCrashed = error.name === OutcomeUnknownError.name
  if (hasCrashed || ['OutcomeUnknownError', 'UnreachableError'].includes(raised?.type ?? '')) {
    if (!idempotent) return undefined
    const delay = retryDelay(AFTER_LOSS, attempts.losses++)
    if (delay !== undefined) return hasCrashed ? 0 : delay
  } else if (raised === undefined && error.name !== 'DeadlineError') return undefined
  return retryDelay(policy, attempts.failures++)
}
