/**
 * Decides who votes on the first epoch of a fenced actor.
 *
 * Every later epoch is decided by the voters that the previous epoch names, so it cannot fork. The first epoch has no predecessor. It is
 * decided by the electorate: the members of the mesh that have neither left nor been excluded. These rules keep two sides of a partition
 * from creating the same actor:
 *
 * 1. A quorum is more than half of the electorate, or exactly half including its longest-running member. Any two quorums overlap.
 * 2. An unreachable elector counts towards the size of the electorate, because it may be running on the other side of a partition.
 * 3. A node that stops gracefully excludes itself. That cannot create a second quorum: the side that knows of the exclusion and a side that
 *    does not would together need more nodes than remain.
 * 4. Only a side that has a quorum excludes or readmits another node. Nodes that stopped earlier and restart on their own therefore cannot
 *    create an actor that the rest of the mesh may have created in the meantime.
 *
 * The electorate is gossiped, not agreed on. Two quorums are possible if the mesh splits at the moment when the electorate changes, if new
 * nodes join one side of a partition, or if a partition lasts until membership forgets the other side.
 */
import { rendezvousOrder } from '../../common/index.ts'

/** In a larger electorate, this many electors vote on each actor. The number is odd, so that they cannot tie. */
const MAX_FIRST_VOTERS = 15

/** A member of the mesh as one node sees it. */
export interface Elector {
  peer: string
  alive: boolean
  /** When its process started, in milliseconds since 1970. It is 0 if unknown, so that no node wins a tie against an unknown node. */
  started: number
  excluded: boolean
}

/** Returns the members that vote. If all of them are excluded, no node could readmit another, so the exclusions are ignored. */
export function electorsOf(members: readonly Elector[]): Elector[] {
  const included = members.filter(member => !member.excluded)
  return included.length > 0 ? included : [...members]
}

/** Whether the live electors are a quorum. */
export function hasQuorum(electors: readonly Elector[]): boolean {
  const alive = electors.filter(elector => elector.alive).length
  if (alive * 2 !== electors.length) return alive * 2 > electors.length
  // A restart only raises a node's start time, so outdated views cannot make both halves believe that they have the oldest member.
  const earliest = (isAlive: boolean): number => Math.min(...electors.filter(e => e.alive === isAlive).map(e => e.started))
  return earliest(true) < earliest(false)
}

/**
 * Returns the nodes that vote on the first epoch of a partition. Their quorum must overlap with that of every actor in the partition. In
 * a large electorate each actor has other voters, so all live electors must agree.
 */
export function firstPartitionVoters(name: string, electors: readonly Elector[]): ReturnType<typeof firstVoters> {
  if (electors.length <= MAX_FIRST_VOTERS) return firstVoters(name, electors)
  const voters = electors.filter(elector => elector.alive).map(elector => elector.peer)
  return hasQuorum(electors) ? { voters: voters.sort(), quorum: voters.length } : undefined
}

/** Returns the live nodes that vote on the first epoch of an actor and how many must agree, or undefined if there is no quorum. */
export function firstVoters(name: string, electors: readonly Elector[]): { voters: string[]; quorum: number } | undefined {
  const peers = electors.map(elector => elector.peer)
  const chosen = new Set(rendezvousOrder(`${name}/voters`, peers).slice(0, MAX_FIRST_VOTERS))
  const committee = electors.filter(elector => chosen.has(elector.peer))
  if (!hasQuorum(electors) || !hasQuorum(committee)) return undefined
  const voters = committee.filter(elector => elector.alive).map(elector => elector.peer)
  return { voters: voters.sort(), quorum: Math.min(voters.length, Math.floor(committee.length / 2) + 1) }
}
