import type { CancelTimer, Persist, Send, SetTimer, TimerEvent } from '../../common/index.ts'
import { hash32 } from '../../common/index.ts'
import type { Ballot } from './ballot.ts'

/** Why a voter refuses: it has promised a higher ballot, it has voted in another group of voters, or its register store is full. */
export type RefuseReason = 'ballot' | 'voters' | 'full'

export type AgreementMessage = { key: string } & (
  | { kind: 'prepare'; ballot: Ballot; group: string }
  | { kind: 'promise'; ballot: Ballot; vote?: Vote; report: Uint8Array }
  | { kind: 'refuse'; ballot: Ballot; reason: RefuseReason; promised?: Ballot }
  | { kind: 'accept'; ballot: Ballot; group: string; value: Uint8Array }
  | { kind: 'accepted'; ballot: Ballot }
  | { kind: 'decided'; value: Uint8Array; forced: boolean }
  | { kind: 'query' }
  | { kind: 'undecided' }
)

/** An accepted value and the ballot under which it was accepted. */
export interface Vote {
  ballot: Ballot
  value: Uint8Array
}

export interface Decision {
  value: Uint8Array
  /** Whether the caller forced a quorum smaller than a majority. */
  forced: boolean
}

/** A voter's state for one key. It is persisted before the voter replies. */
export interface Register {
  /** Identifies the set of voters. Once there is a vote, proposals for another group are refused. */
  group: string
  promised?: Ballot
  vote?: Vote
  decision?: Decision
}

export interface Report {
  peer: string
  report: Uint8Array
}

export type AgreementEvent =
  | TimerEvent
  | { type: 'message'; from: string; message: AgreementMessage }
  | ({ type: 'propose'; id: string } & ProposalInit)
  | { type: 'learn'; id: string; key: string; voters: string[]; wait: boolean; deadline: number }
  /** The caller has cancelled this proposal or query. A value that was already sent may still be decided. */
  | { type: 'abort'; id: string }
  /** The answer to `view`: the nodes that the caller believes to be alive. */
  | { type: 'view'; id: string; alive: string[] }
  /** Answer to `choose`. */
  | { type: 'chosen'; id: string; ballot: Ballot; value: Uint8Array }
  /** The answer to `report`. It is undefined if the application failed to report, in which case nothing is promised. */
  | { type: 'reported'; id: string; report: Uint8Array | undefined }
  | { type: 'persisted'; id: string }
  /** A write has failed, so the reply that was waiting for it is dropped. */
  | { type: 'unpersisted'; id: string }
  | { type: 'forget'; key: string }
  /** Stops or resumes promising and voting. A node whose disk has gone back in time must do neither. */
  | { type: 'abstain'; abstains: boolean }
  /** Takes over the promise, the vote or the decision of another node's register, as far as they are newer. */
  | { type: 'merge'; key: string; register: Register }
  /** Keys that have this prefix and end in a number are decided in order. */
  | { type: 'series'; prefix: string }
  /** Delete the registers of a series that are more than `keep` before `key`, whose decision is on disk. */
  | { type: 'forgetPast'; key: string; keep: number }

export interface ProposalInit {
  key: string
  voters: string[]
  /** Identifies the set of voters. The default is a hash of `voters`. */
  group?: string | undefined
  learners: string[]
  /** The number of voters that must answer. It is a majority unless the caller forces fewer. */
  quorum: number
  /** How long to wait for further promises after a quorum of them, ms. */
  grace: number
  /** When to give up, ms from now; Infinity for never. */
  deadline: number
}

export type AgreementEffect =
  | Send<AgreementMessage>
  | SetTimer
  | CancelTimer
  | Persist<Register>
  /** The register may be erased from disk. */
  | { type: 'erase'; key: string }
  /** Requests the application's report for this key. The application must stop the work that the decision will replace. */
  | { type: 'report'; id: string; key: string }
  /** Requests the nodes that the caller believes to be alive. */
  | { type: 'view'; id: string }
  /** Requests a value from the caller, because no promise contains a vote. */
  | { type: 'choose'; id: string; ballot: Ballot; reports: Report[] }
  /** This node has just learned the decision for a key. */
  | { type: 'decided'; key: string; decision: Decision }
  /** A proposal or query has finished. `decision` is undefined if a query found none. */
  | { type: 'done'; id: string; decision: Decision | undefined; reports: Report[]; mine: boolean }
  | { type: 'failed'; id: string; reason: FailReason; missing: string[]; answered: string[] }
  /** A key has two different decisions, which only a forced quorum can cause. The first one seen is kept. */
  | { type: 'conflict'; key: string; ours: Uint8Array; theirs: Uint8Array }

/** `voters` and `full` mean that so many voters refused the key that no quorum is left. `missing` then lists those voters. */
export type FailReason = 'no-quorum' | 'deadline' | 'voters' | 'full'

export interface Attempt {
  ballot: Ballot
  phase: 'prepare' | 'grace' | 'choose' | 'accept'
  promises: Map<string, { report: Uint8Array; vote?: Vote }>
  accepted: Set<string>
  value?: Uint8Array
}

export interface Proposal extends ProposalInit {
  id: string
  group: string
  attempt?: Attempt
  attempts: number
  /** The highest round that this proposal has used or seen in a refusal. */
  round: number
  chosen?: Uint8Array
  reports: Report[]
  /** The voters that refuse this key at any ballot. */
  refused: Map<string, RefuseReason>
}

export interface Query {
  id: string
  key: string
  voters: string[]
  wait: boolean
  undecided: Set<string>
}

/** A prepare that waits for the application's report. */
export interface Reporting {
  id: string
  key: string
  from: string
  ballot: Ballot
  group: string
}

export interface AgreementState {
  self: string
  abstains: boolean
  registers: Map<string, Register>
  proposals: Map<string, Proposal>
  questions: Map<string, Query>
  /** The pending report of each key. There is at most one, and it is for the highest ballot. */
  reporting: Map<string, Reporting>
  /** The replies that wait for a write, by the id of that write. */
  waiting: Map<string, { to: string; message: AgreementMessage }>
  nextId: number
  /** Prefixes of the keys that form series. */
  inSeries: string[]
  /** The number of the latest known decision of each series. */
  heads: Map<string, number>
  /** The total size of the values in `registers`, in bytes. */
  held: number
  maxRegisters: number
  maxHeld: number
  /** How long to wait before resending an unanswered message, in ms. */
  resend: number
  /** The mean backoff after the first refusal, in ms. It doubles with each attempt, up to a factor of 16. */
  backoff: number
}

/** Returns a hash of the voters that does not depend on their order. */
export function groupOf(voters: string[]): string {
  const text = [...voters].sort().join('\n')
  return `${voters.length}-${hash32(text, 1).toString(16)}${hash32(text, 2).toString(16)}`
}

/** Removes a proposal or query and cancels its timers. */
export function finish(s: AgreementState, id: string, out: AgreementEffect[]): void {
  const proposal = s.proposals.delete(id)
  const query = s.questions.delete(id)
  if (proposal) for (const timer of ['grace', 'backoff']) out.push({ type: 'cancelTimer', id: `${timer}:${id}` })
  if (proposal || query) for (const timer of ['resend', 'deadline']) out.push({ type: 'cancelTimer', id: `${timer}:${id}` })
}

/** More than half. */
export function majority(voters: number): number {
  return Math.floor(voters / 2) + 1
}

/** Returns the size of the values in a register, in bytes. */
export function heldBy(register: Register | undefined): number {
  return (register?.vote?.value.length ?? 0) + (register?.decision?.value.length ?? 0)
}
