import {
  AbortedError,
  abortable,
  type Clock,
  DeadlockError,
  type Logger,
  NotDeliveredError,
  OutcomeUnknownError,
  OverloadedError
} from '../../common/index.ts'
import type { Address } from '../address.ts'
import { Moved } from '../calls/index.ts'
import type { Patch, PersistentState } from '../state/index.ts'
import { type InstanceServices, noInput } from './instance.ts'
import { createMailbox, type MailboxState, type RefusalReason } from './mailbox-core.ts'
import type { OutgoingCalls } from './outgoing-calls.ts'
import type { Turn, TurnInput } from './turn.ts'

/** Runs the code of an activation, either in this process or in a sandbox process. */
export interface Behaviour {
  /**
   * @param timers - the names of the stored timers
   * @returns the paths of stored fields that the schema does not know
   */
  open(kept: PersistentState | undefined, timers?: string[]): Promise<string[]>
  /** @returns the result in the form that `input.reply` requests, or a promise of it */
  turn(input: TurnInput): unknown
  /** Returns the changes that were committed since the last call. */
  patch(): Patch | undefined
  run(): Promise<void> | undefined
  /** Ends the `run` loop, and commits the changes that were made outside of turns. */
  stop(): Promise<void>
  /** @param killed - do not wait for handlers that are still running */
  close(killed?: boolean): Promise<void>
}

/** Replicates the state of a fenced activation. */
export interface Durable {
  readonly epoch: number
  /** Acquires ownership and returns the stored state. @throws NoQuorumError, FencedError */
  open(): Promise<PersistentState | undefined>
  /** Resolves once this and all earlier patches are durable and ownership has been confirmed again. @throws FencedError, NoQuorumError */
  commit(patch: Patch | undefined): Promise<void>
  /** Calls back when the activation loses the right to write. */
  onLost(callback: (error: Error) => void): void
  /** @param erased - the state was erased, so the mesh may also forget the actor */
  close(erased: boolean, failed?: boolean): void
}

/** The parts of a definition that the node needs in order to run the mailbox. The handlers may be in another process. */
export interface Traits {
  mailbox?: number
  reentrant?: boolean
  /** Milliseconds without a call after which the actor is passivated. */
  idle: number
  runs: boolean
  hasDown: boolean
  /** Names of the events that callers can subscribe to. */
  events: readonly string[]
}

export interface ActivationInit {
  address: Address
  traits: Traits
  logger: Logger
  /** Unique among all activations of all nodes. */
  id: string
  behaviour(services: Pick<InstanceServices, 'address' | 'epoch' | 'effect'>): Behaviour
  /** Called once the previous activation on this node has ended. */
  durable?(): Durable
  /** Settles when the previous activation has ended and its state is available. */
  after?: Promise<unknown> | undefined
  /** The state that a soft actor had when it was passivated or moved. */
  previousState?: PersistentState | Promise<PersistentState | undefined>
  /** Peer id of this node. */
  self: string
  outgoing?: OutgoingCalls
  timerClock?: Clock | undefined
  onMonitor?(target: Address, linked: boolean, on: boolean): void
  /** Called when the activation ends by itself. `crash` is undefined if the actor asked to be passivated. */
  onEnd?(crash: Error | undefined): void
}

/** The most turns that a reentrant actor may have in progress. */
const REENTRANT_TURNS = 256
/** The most messages that a `run` loop may have taken without finishing them. */
const MAX_TAKEN = 1024

/**
 * Returns an error if a call chain has returned to an actor that is waiting for that same chain.
 *
 * @param busy - the chain links of the actor's non-reentrant turns in progress
 * @param ending - whether the activation is waiting for its predecessor to end
 */
export function deadlock(name: string, chain: readonly string[], busy: readonly string[], ending: boolean): DeadlockError | undefined {
  if (busy.some(link => chain.includes(link))) {
    const path = chain.map(link => link.split('\n')[0]).join(' > ')
    return new DeadlockError(
      `${name} is called by a chain that it is waiting for (${path}): avoid that call, or in TypeScript define it as reentrant`
    )
  }
  if (!ending || !chain.some(link => link.startsWith(`${name}\n`))) return undefined
  return new DeadlockError(`${name} is ending and is waiting for this call chain: call it after it has ended`)
}

export function mailboxOf({ id, traits: { mailbox, reentrant, runs } }: Pick<ActivationInit, 'id' | 'traits'>): MailboxState {
  return runs ? createMailbox(id, mailbox, MAX_TAKEN, 0) : createMailbox(id, mailbox, reentrant === true ? REENTRANT_TURNS : 1)
}

/** @param chain - the call chain, including this turn */
export function inputOf(turn: Turn, chain: readonly string[], give: TurnInput['give']): TurnInput {
  const { method, argument, from, caller, trace, input, reply, streams, execution } = turn.call
  return {
    method,
    argument,
    from,
    caller,
    signal: () => turn.signal(),
    deadline: turn.deadlineAt,
    execution: execution && { ms: execution.ms, begin: () => turn.begin() },
    chain,
    trace,
    input: input === undefined ? noInput : failOnAbort(input, turn.signal()),
    reply,
    give: streams === true ? give : undefined
  }
}

/** Throws if `signal` is aborted, so that a method cannot mistake a truncated input for a complete one. */
async function* failOnAbort(input: AsyncIterable<unknown>, signal: AbortSignal): AsyncGenerator<unknown> {
  yield* abortable(input, signal)
  if (signal.aborted) throw new AbortedError('the caller cancelled the call before its input was fully read')
}

export function refusal(name: string, reason: RefusalReason): Error {
  switch (reason) {
    case 'overloaded':
      return new OverloadedError(`the mailbox of ${name} is full: slow down and try again`)
    case 'closed':
      return new Moved()
    case 'overtaken':
      return new NotDeliveredError(`a later call from the same caller reached ${name} first: call again`)
    case 'forgotten':
      return new OutcomeUnknownError(`${name} may have executed the call before the connection was lost; its reply is not known`)
  }
}
