/**
 * The rules of partitions. docs/internals/durable-actors.md explains the design.
 *
 * The actors of a numerous type share the ownership records of a fixed number of partitions. A partition has an owner, voters and epochs,
 * exactly as a single actor does. Each of its actors is still replicated by itself, with the same state machines, so a new owner has
 * nothing to load: it reads an actor's state from the voters when that actor is called.
 *
 * The owner gives each activation an epoch without consensus: the partition's times 2²⁸, plus a counter. It reads the newest row from
 * a majority, and moves a majority into that epoch. A voter keeps one fence for the whole partition.
 *
 * A forced recovery of one actor recovers its partition, and all others of the type that lack the same nodes and have a surviving voter.
 * If no voter of that actor's partition survives, it starts again without any actors.
 *
 * A partition is permanent. If a later version of the type has `near`, that is ignored, and a call fails with `OverloadedError` if the
 * owner cannot meet the type's needs.
 */
import { hash32 } from '../../../common/index.ts'
import { isSettled, type VoterReport } from '../epoch-core.ts'
import type { EpochRecord, ReplicaState } from '../replica-core.ts'

/** The number of partitions of each actor type. It determines where actors are stored, so it must never change. */
export const PARTITIONS = 64
/** The number of activations that the owner of a partition can number within one epoch. */
export const ACTIVATIONS_PER_EPOCH = 2 ** 28

/** The part of a partition's record that says where its actors are stored. */
export type PartitionLayout = Pick<EpochRecord, 'voters' | 'sources' | 'forced'> & { since: Record<string, number>; inherited: number[] }

/** Returns the name of the partition of the actor `name/key`, such as `counter#7`. */
export function partitionOf(name: string): string {
  // Handling one message asks for the same actor's partition several times.
  if (name === last.name) return last.partition
  const slash = name.indexOf('/')
  last.name = name
  last.partition = `${name.slice(0, slash)}#${hash32(name.slice(slash + 1), 4) % PARTITIONS}`
  return last.partition
}

const last: { name: string | undefined; partition: string } = { name: undefined, partition: '' }

/** Whether a name is that of a partition. The address of an actor always contains a slash. */
export function isPartition(name: string): boolean {
  return !name.includes('/')
}

/** Returns the actor type of an address or a partition. */
export function actorOf(name: string): string {
  return name.slice(0, name.indexOf(isPartition(name) ? '#' : '/'))
}

/** Returns a 53-bit hash of an address. A collision only makes an owner look for an earlier state that does not exist. */
export function addressHash(name: string): number {
  return hash32(name, 5) * 2 ** 21 + (hash32(name, 6) >>> 11)
}

/**
 * Returns the epoch of an activation in a partition. Every activation has its own, which is greater than all earlier ones of that actor,
 * including those from the time when the actor had its own record.
 */
export function activationEpoch(partitionEpoch: number, activation: number): number {
  return partitionEpoch * ACTIVATIONS_PER_EPOCH + activation
}

/** Returns the partition's epoch to which an activation's epoch belongs, or 0 if the actor has its own record. */
export function partitionEpochOf(epoch: number): number {
  return Math.floor(epoch / ACTIVATIONS_PER_EPOCH)
}

/**
 * Whether the owner of a partition may start an actor from its own replica, without asking the other voters. An empty replica does not
 * qualify, because the others may have deleted theirs.
 *
 * @param reliableFrom - the epoch from which every activation has ended with all of its changes committed and stored on this node
 */
export function canResume({ held, base, log }: Omit<ReplicaState, 'fence'>, reliableFrom: number, partitionEpoch: number): boolean {
  return held.epoch >= reliableFrom && partitionEpochOf(held.epoch) === partitionEpoch && base.length + log.length > 0
}

/**
 * Returns the groups of nodes of which a majority each must be read to find an actor's newest state. While the actors are being copied to
 * new voters, that state may be on the sources or on the voters. The voters are the last group.
 */
export function readGroups(record: EpochRecord): string[][] {
  if (isSettled(record)) return [record.voters]
  return [...(record.forced === true ? record.sources.map(peer => [peer]) : [record.sources]), record.voters]
}

/**
 * Returns the epoch since which a node has stored the partition, or undefined if it does not store it. Whatever the node stored before that
 * epoch is void: it has missed changes, and may hold actors that have been erased since.
 */
export function storedSince(record: EpochRecord, peer: string): number | undefined {
  return record.voters.includes(peer) || record.sources.includes(peer) ? record.since?.[peer] : undefined
}

/** Returns the layout of the epoch after `before`. The voters change to `wanted` only if the previous change of voters is complete. */
export function nextPartition(before: EpochRecord | undefined, reports: readonly VoterReport[], wanted: string[]): PartitionLayout {
  if (before === undefined) {
    const inherited = [...new Set(reports.flatMap(report => report.inherited ?? []))]
    return { voters: wanted, sources: wanted, since: Object.fromEntries(wanted.map(peer => [peer, 1])), inherited }
  }
  const settled = isSettled(before) || reports.some(({ held }) => held.epoch === before.epoch)
  if (settled) return layout({ ...before, sources: before.voters }, before.epoch + 1, wanted, before.voters)
  return { ...layout(before, before.epoch + 1, before.voters, before.sources), ...(before.forced === true && { forced: true }) }
}

/** Returns the layout after a forced recovery. Each actor continues from the newest replica that any survivor has. */
export function recoveredPartition(before: EpochRecord, epoch: number, alive: readonly string[], voters: string[]): PartitionLayout {
  const survivors = [...new Set([...before.voters, ...before.sources])].filter(peer => alive.includes(peer)).sort()
  if (survivors.length === 0) return layout(before, epoch, voters, voters)
  return { ...layout(before, epoch, voters, survivors), forced: true }
}

function layout(before: EpochRecord, epoch: number, voters: string[], sources: string[]): PartitionLayout {
  const since = Object.fromEntries([...voters, ...sources].map(peer => [peer, storedSince(before, peer) ?? epoch]))
  return { voters, sources, since, inherited: before.inherited ?? [] }
}
