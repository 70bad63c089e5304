/**
 * @packageDocumentation
 *
 * Tracks which nodes are in the mesh and detects failures. The protocol is SWIM (Das, Gupta and Motivala 2002) with the extensions of
 * Lifeguard (Dadgar, Phillips and Currey 2018). Every node runs the same code and has its own view. Views are eventually consistent, so
 * anything that needs a single answer uses consensus (mesh/agreement) instead.
 *
 * ## Records
 *
 * A view has one record per member, with a state (alive, suspect, dead or left), an epoch and an incarnation. The epoch increases when
 * the member restarts. The incarnation increases when the member refutes a suspicion or changes its addresses. Of two records, the one
 * with the greater (epoch, incarnation) wins. If those are equal, left beats dead, dead beats suspect, and suspect beats alive.
 *
 * ## Failure detection (probing-core.ts, suspicion.ts)
 *
 * ```
 * prober               relay               target
 *   |-------------------- ping -------------->|   every period, to a few members
 *   |                                         |   no ack within directTimeout:
 *   |------- ask ------->|------- ping ------>|
 *   |<--- ack or nack ---|<------ ack --------|   no ack within probeTimeout:
 *   |---------------- "suspect" ------------->|   also gossiped to other members
 *   |<------ "alive", incarnation + 1 --------|   otherwise dead when the suspicion times out
 * ```
 *
 * Each node probes the members in a shuffled round-robin order. A closed connection triggers a probe, but is no evidence by itself. The
 * suspicion timeout shrinks as more members confirm the suspicion. Two rules keep a slow node from blaming healthy ones. Its probe timeouts
 * grow when it has to refute a suspicion or its relays do not answer, which is Lifeguard's local health score. And after its own event
 * loop has stalled, it postpones its verdicts until it has had time to read the messages that arrived in the meantime.
 *
 * ## Dissemination (merge-core.ts, broadcasts.ts, sync-core.ts)
 *
 * Changes are piggybacked on probe messages, O(log n) times by each node. A node also sends its own suspicions, verdicts, refutations and
 * leave notice to a few members immediately. For anti-entropy, it periodically sends a hash of its live members to a random member, and
 * the two exchange full views if their hashes differ. Joining is the same exchange. Dead members are pinged occasionally, so a partition
 * heals by itself. A dead record in a full view only causes a suspicion, because each side of a healed partition has declared the other
 * dead. Members that are dead or have left are forgotten after `forgetAfter`.
 *
 * ## Invariants
 *
 * - Only a member itself increases its epoch and incarnation, so only that member can refute a suspicion or a death.
 * - The (epoch, incarnation) of a member in a view does not decrease until the member is forgotten.
 * - Death is not final. A member that was declared dead by mistake refutes that and is alive again.
 * - Leaving is final for that epoch. A leave notice is signed, so no other node can forge one.
 * - A node sends probes at a rate that does not depend on the size of the mesh.
 *
 * With the default settings, every node of a small mesh declares a killed or frozen node dead after 1.2 to 1.7 s. A node that stalls for
 * one second stays a member. settings.ts has the formulas.
 *
 * @example
 * import { createRng, systemClock } from '../../common/index.ts'
 * import { createMembership } from './index.ts'
 * const nodes = new Map()
 * for (const self of ['a', 'b', 'c']) {
 *   const send = (to, bytes) => setImmediate(() => nodes.get(to)?.receive(self, bytes))
 *   nodes.set(self, createMembership({ self, ports: { clock: systemClock, random: createRng(self), send } }))
 * }
 * for (const node of nodes.values()) node.start()
 * nodes.get('b').join(['a'])
 * nodes.get('c').join(['a'])
 * nodes.get('a').onChange(({ change, member }) => console.log(change, member.peer)) // joined b, joined c
 */
import { Membership, type MembershipOptions } from './membership.ts'

export { leaveBytes, type Member, type MemberChange, type Membership, type MembershipOptions, type MembershipPorts } from './membership.ts'
export { MAX_MEMBERSHIP_MESSAGE, type MemberState } from './record.ts'
export { defaultSettings as defaultMembershipSettings, type MembershipSettings } from './settings.ts'
export type { Change } from './state.ts'

/** The protocol id of membership messages. Each message is one length-prefixed frame of at most MAX_MEMBERSHIP_MESSAGE bytes. */
export const MEMBERSHIP_PROTOCOL = '/gradmesh/membership/1.0.0'

/** Creates a membership, which does nothing until `start()` is called. */
export function createMembership(options: MembershipOptions): Membership {
  return new Membership(options)
}
