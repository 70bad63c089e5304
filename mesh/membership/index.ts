/**
 * @packageDocumentation
 *
 * Tracks which nodes are in the mesh and detects failures. The protocol is SWIM (Das, Gupta and Motivala 2002) with the extensions of
 * Lifeguard (Dadgar, Phillips and Currey 2018). Every node runs the same code and has its own view. Views are eventually consistent, so
 * anything that needs a single answer uses consensus (mesh/agreement) instead.
 *
 * docs/internals/membership.md explains how failures are detected.
 *
 * A suspicion times out sooner if other members confirm it. Changes travel with the probes, and nodes periodically compare their whole
 * views. These invariants hold:
 *
 * - Only a member itself increases its incarnation, which refutes a suspicion, or the epoch that counts its restarts. Neither decreases in
 *   any view.
 * - A member that was declared dead by mistake refutes that and is alive again.
 * - Leaving is final for that epoch. A leave notice is signed, so no other node can forge one.
 * - A node sends probes at a rate that does not depend on the size of the mesh.
 *
 * @example
 * import { createRng, systemClock } from '../../common/index.ts'
 * import { Membership } from './index.ts'
 * const nodes = new Map()
 * for (const self of ['a', 'b', 'c']) {
 *   const send = (to, bytes) => setImmediate(() => nodes.get(to)?.receive(self, bytes))
 *   nodes.set(self, new Membership({ self, ports: { clock: systemClock, random: createRng(self), send } }))
 * }
 * for (const node of nodes.values()) node.start()
 * nodes.get('b').join(['a'])
 * nodes.get('c').join(['a'])
 * nodes.get('a').onChange(({ change, member }) => console.log(change, member.peer)) // joined b, joined c
 */
export { leaveBytes, type Member, type MemberChange, Membership, type MembershipPorts } from './membership.ts'
export { MAX_MEMBERSHIP_MESSAGE } from './record.ts'
export { defaultSettings as defaultMembershipSettings, type MembershipSettings } from './settings.ts'

/** The protocol id of membership messages. Each message is one length-prefixed frame of at most MAX_MEMBERSHIP_MESSAGE bytes. */
export const MEMBERSHIP_PROTOCOL = '/gradmesh/membership/1.0.0'
