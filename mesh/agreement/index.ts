/**
 * @packageDocumentation
 *
 * Consensus on one value per key, using single-decree Paxos (Lamport 2001, "Paxos Made Simple"). Each key is an independent write-once
 * register. There is no leader and no global set of acceptors: the caller names the acceptors of a key, which are called its voters, and
 * usually reads them from the previous decision. Registers decide the trainers of a job's next generation and the owner of a fenced actor.
 *
 * ## Deciding a value (proposer-core.ts, acceptor-core.ts)
 *
 * ```
 * proposer                                 voter
 *   |---------- prepare(ballot) ------------>|   gets a report from its application, persists the promise
 *   |<-- promise(report, earlier vote) ------|
 *   |  waits for a quorum, picks a value     |
 *   |---------- accept(ballot, value) ------>|   persists the vote
 *   |<--------- accepted --------------------|
 *   |  waits for a quorum                    |
 *   |---------- decided(value) ------------->|   also sent to the learners
 * ```
 *
 * If any promise contains an earlier vote, that value may already be decided, so the proposer must use the vote with the highest ballot.
 * Otherwise it passes the reports to the caller's `choose`. Reports are an addition to Paxos: a voter's application stops the work that the
 * decision will replace and reports its state, so that the value can depend on that state. After a quorum has promised, the proposer waits
 * up to `grace` ms for the reports of the other live voters.
 *
 * A voter refuses a ballot that is lower than one it has promised. The proposer then retries with a higher ballot after a random,
 * exponential backoff. Unanswered messages are resent, so messages may be lost, duplicated or reordered. A voter that knows the decision
 * answers every request with it, and any node can query the voters with `learn` (learner-core.ts).
 *
 * ## Series (series-core.ts)
 *
 * Keys such as `job/7/1`, `job/7/2` … can be registered as a series, in which a key is only proposed after the previous one is decided.
 * Old registers of a series can be deleted. A voter answers a request for a deleted key with the latest decision of the series.
 *
 * ## Invariants
 *
 * - At most one value is decided per key, because any two majorities of its voters overlap.
 * - A voter persists a promise or a vote before it replies, and never votes for a ballot below its promise, even after a crash.
 * - Each attempt has a unique ballot, and proposes at most one value.
 * - A voter that has voted refuses proposals for a different group of voters, whose quorums might not overlap with the original ones.
 * - A voter never votes on a key that it has deleted from a series.
 *
 * A decision requires a majority of the voters to be reachable and able to write to disk. For recovery, a caller can force a smaller
 * quorum. That gives up the first invariant: both sides of a partition may decide. Such a decision is marked `forced`, and a node that sees
 * two decisions keeps the first and logs an error.
 *
 * @example
 * import { createRng, systemClock } from '../../common/index.ts'
 * import { createAgreement } from './index.ts'
 * const nodes = new Map()
 * const voters = ['a', 'b', 'c']
 * for (const self of voters) {
 *   const send = (to, bytes) => setImmediate(() => nodes.get(to)?.receive(self, bytes))
 *   const store = { load: () => [], persist: async () => {} }
 *   const ports = { clock: systemClock, random: createRng(self), send, store }
 *   nodes.set(self, await createAgreement({ self, ports, onReport: () => Buffer.from(`step 7 of ${self}`) }))
 * }
 * const { value, reports } = await nodes.get('a').propose('job-1/2', {
 *   voters,
 *   choose: reports => Buffer.from(reports.map(r => r.peer).join())
 * })
 * console.log(Buffer.from(value).toString(), reports.length) // a,b,c 3
 */
export { type Agreement, createAgreement } from './agreement.ts'
export { MAX_AGREEMENT_MESSAGE, MAX_KEY_BYTES, MAX_REPORT_BYTES, MAX_VALUE_BYTES, MAX_VOTERS } from './limits.ts'
export type {
  AgreementOptions,
  AgreementPorts,
  LearnOptions,
  ProposeOptions,
  ProposeResult,
  RegisterStore,
  Reporter
} from './options.ts'
export { type Decision, majority, type Report } from './state.ts'

/** The protocol id of consensus messages. Each message is one length-prefixed frame of at most MAX_AGREEMENT_MESSAGE bytes. */
export const AGREEMENT_PROTOCOL = '/gradmesh/agreement/1.0.0'
