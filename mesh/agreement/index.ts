/**
 * @packageDocumentation
 *
 * Consensus on one value per key, using single-decree Paxos (Lamport 2001, "Paxos Made Simple"). Each key is an independent write-once
 * register. There is no leader and no global set of acceptors: the caller names the acceptors of a key, which are called its voters, and
 * usually reads them from the previous decision. Registers decide the trainers of a job's next generation and the owner of a fenced actor.
 *
 * docs/internals/consensus.md says what the protocol adds to Paxos.
 *
 * Each role has a file `*-core.ts`. Keys that are decided in order form a series, whose old registers can be deleted. These rules ensure
 * that at most one value is decided per key:
 *
 * - A voter writes a promise or a vote to disk before it replies, and never votes for a ballot below its promise.
 * - Each attempt has a unique ballot, and proposes at most one value.
 * - A voter that has voted refuses proposals for a different group of voters, whose majorities might not overlap with the original ones.
 * - A voter never votes on a key that it has deleted from a series.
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
export type { AgreementOptions, ProposeOptions, RegisterStore, Reporter } from './options.ts'
export { type Decision, majority, type Report } from './state.ts'

/** The protocol id of consensus messages. Each message is one length-prefixed frame of at most MAX_AGREEMENT_MESSAGE bytes. */
export const AGREEMENT_PROTOCOL = '/gradmesh/agreement/1.0.0'
