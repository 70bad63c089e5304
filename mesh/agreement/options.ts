import type { Clock, Logger, Rng } from '../../common/index.ts'
import type { Decision, Report } from './state.ts'

/** Durable storage for registers. Once `persist` has resolved, the value must survive a crash of the machine. */
export interface RegisterStore {
  load(): Iterable<[string, Uint8Array]> | Promise<Iterable<[string, Uint8Array]>>
  persist(key: string, value: Uint8Array): Promise<void>
  remove?(key: string): Promise<void>
}

export interface AgreementPorts {
  clock: Clock
  random: Rng
  /** Sends one message on a best-effort basis. It must not block or throw. Unanswered messages are resent. */
  send(peer: string, bytes: Uint8Array): void
  store: RegisterStore
}

/** Returns this voter's report for `key`. Once it resolves, the application must not continue the work that the decision will replace. */
export type Reporter = (key: string) => Uint8Array | Promise<Uint8Array>

export interface AgreementOptions {
  self: string
  ports: AgreementPorts
  /** The reporter for keys that match no registered prefix. By default their reports are empty. */
  onReport?: Reporter
  /** How long to wait for a reporter, in ms. After that, this node does not answer the prepare message. @default 10000 */
  reportTimeout?: number
  /** How long to wait before resending an unanswered message, in ms. @default 500 */
  resend?: number
  logger?: Logger
}

export interface ProposeOptions {
  /** The nodes that decide, usually taken from the previous decision. A majority of them must answer. */
  voters: string[]
  /**
   * Names the set of voters, in at most 32 bytes. A node that has voted refuses proposals for another group. Pass a fixed name if
   * proposers list different voters but their quorums are known to overlap. @default a hash of `voters`
   */
  group?: string
  /** Other nodes that are sent the decision. */
  learners?: string[]
  /** Returns the nodes that are believed to be alive. The grace period ends early once those have promised. @default all voters */
  alive?(): string[]
  /** Returns the value to propose, given the voters' reports. It is only called if no promise contains a vote, at most once per attempt. */
  choose(reports: Report[]): Uint8Array | Promise<Uint8Array>
  /** Overrides the quorum. Below a majority, both sides of a partition can decide differently, and the result is marked `forced`. */
  quorum?: number
  /** Allows this node to propose although it is not a voter. @default false */
  outsider?: boolean
  /** How long to wait for more promises after a quorum of them, ms. @default 300 */
  grace?: number
  /** When to give up, ms from now. @default never */
  deadline?: number
  signal?: AbortSignal
}

export interface ProposeResult extends Decision {
  /** The reports that this call passed to `choose`. It is empty if `choose` was not called. */
  reports: Report[]
  /** Whether the decided value is the one that this call's `choose` returned. */
  mine: boolean
}

export interface LearnOptions {
  /** Whether to keep asking until the key is decided, even if a majority of the voters knows of no decision. @default false */
  wait?: boolean
  /** When to give up, ms from now. @default never with `wait`, else 5000 */
  deadline?: number
  signal?: AbortSignal
}
