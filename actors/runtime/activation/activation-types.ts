import {
  AbortedError,
  abortable,
  DeadlockError,
  type Logger,
  NotDeliveredError,
  OutcomeUnknownError,
  OverloadedError
} from '../../../common/index.ts'
import type { Address } from '../address.ts'
import { Moved } from '../calls/index.ts'
import type { Needs } from '../definition.ts'
import type { KeptState, Patch } from '../state/index.ts'
import { type InstanceServices, noInput, type TurnInput } from './instance.ts'
import { createMailbox, type MailboxState, type RefusalReason } from './mailbox-core.ts'
import type { Turn } from './turn.ts'

/** Where the code of an activation runs: in this process, or in one of its own. */
export interface Behaviour {
  /** @returns the paths of stored fields that the schema does not know */
  open(kept: KeptState | undefined): Promise<string[]>
  /** @returns the answer in the form that is wanted, or a promise of it */
  turn(input: TurnInput): unknown
  /** What has been changed since it was asked last. */
  patch(): Patch | undefined
  run(): Promise<void> | undefined
  /** Ends its loop, and counts what was changed outside of turns among the changes. */
  stop(): Promise<void>
  /** @param killed - do not wait for handlers that are still running */
  close(killed?: boolean): Promise<void>
}

/** Keeps the state of a fenced activation. */
export interface Durable {
  readonly epoch: number
  /** Becomes the one that may write. @throws NoQuorumError, FencedError */
  open(): Promise<KeptState | undefined>
  /** Settles once the change, and all before, is safe, and the epoch was current after this call. @throws FencedError, NoQuorumError */
  commit(patch: Patch | undefined): Promise<void>
  /** Calls back when it may not write any more. */
  onLost(callback: (error: Error) => void): void
  /** @param erased - there is no state any more, nor need the mesh know of the actor */
  close(erased: boolean, failed?: boolean): void
}

/** What of a definition the mailbox's side needs; the handlers may be in another process. */
export interface Traits {
  mailbox?: number
  reentrant?: boolean
  needs?: Needs
  /** ms */
  idle: number
  runs: boolean
  hasDown: boolean
  /** Names of what can be subscribed to. */
  events: readonly string[]
}

export interface ActivationInit {
  address: Address
  traits: Traits
  logger: Logger
  /** Unique among all activations of all nodes. */
  id: string
  behaviour(services: Pick<InstanceServices, 'address' | 'epoch' | 'effect'>): Behaviour
  /** Made once the activation before this one has ended here. */
  durable?(): Durable
  /** Settles then, if there is one. */
  after?: Promise<unknown> | undefined
  /** State that this node set aside when it passivated the actor. */
  stashed?: KeptState | Promise<KeptState | undefined>
  /** Own peer id. */
  self: string
  onMonitor?(target: Address, linked: boolean, on: boolean): void
  /** It ended by itself: `crash` is undefined when it was its own wish. */
  onEnd?(crash: Error | undefined): void
}

/** Turns of a reentrant actor that may be under way at once. */
const REENTRANT_TURNS = 256
/** Messages that a loop may take before it handles the first. */
const MAX_TAKEN = 1024

/**
 * What a call gets that comes back, in its own chain, to an actor that waits for it.
 *
 * @param busy - links of the turns under way that let no other in between
 * @param ending - it waits for the end of the activation before it
 */
export function deadlock(name: string, chain: readonly string[], busy: readonly string[], ending: boolean): DeadlockError | undefined {
  if (busy.some(link => chain.includes(link))) {
    const path = chain.map(link => link.split('\n')[0]).join(' > ')
    return new DeadlockError(`${name} is in the middle of a turn of this very chain (${path}): define it as reentrant`)
  }
  if (!ending || !chain.some(link => link.startsWith(`${name}\n`))) return undefined
  return new DeadlockError(`${name} is ending, and waits for a turn of this very chain: call it after that`)
}

export function mailboxOf({ id, traits: { mailbox, reentrant, runs } }: Pick<ActivationInit, 'id' | 'traits'>): MailboxState {
  return runs ? createMailbox(id, mailbox, MAX_TAKEN, 0) : createMailbox(id, mailbox, reentrant === true ? REENTRANT_TURNS : 1)
}

/** @param chain - what led here, this turn included */
export function inputOf(turn: Turn, chain: readonly string[], give: TurnInput['give']): TurnInput {
  const { method, argument, from, caller, trace, input, reply, streams } = turn.call
  return {
    method,
    argument,
    from,
    caller,
    signal: () => turn.signal(),
    deadline: turn.deadlineAt,
    chain,
    trace,
    input: input === undefined ? noInput : whole(input, turn.signal()),
    reply,
    give: streams === true ? give : undefined
  }
}

/** Items until `signal` is aborted, which is an error: a method must not take a part for all. */
async function* whole(input: AsyncIterable<unknown>, signal: AbortSignal): AsyncGenerator<unknown> {
  yield* abortable(input, signal)
  if (signal.aborted) throw new AbortedError('the caller has given up, and its input ends before all was read')
}

/** What a caller is told whose turn ended but was not made safe. Also when it changed nothing that is kept: it may have called others or sent a mail. */
export function unsafe(what: string, error: Error): OutcomeUnknownError {
  return new OutcomeUnknownError(`${what} was executed, and it is not known whether what it did was kept: ${error.message}`)
}

export function refusal(name: string, reason: RefusalReason): Error {
  switch (reason) {
    case 'overloaded':
      return new OverloadedError(`the mailbox of ${name} is full: slow down and try again`)
    case 'closed':
      return new Moved()
    case 'overtaken':
      return new NotDeliveredError(`a later call of the same caller reached ${name} before: call again`)
    case 'forgotten':
      return new OutcomeUnknownError(`${name} may have executed the call before its connection was lost; what it answered is not known`)
  }
}
