import { rendezvousOrder } from '../../common/index.ts'
import { type EpochRecord, laterThan, type Position } from './replica-core.ts'

/** The position of a voter's replica, which it reports with its Paxos promise. */
export interface VoterReport {
  peer: string
  /** For a partition, `epoch` is that of the voter's record if it knows the record to be settled, and 0 otherwise. */
  held: Position
  /** Whether the voter knows that the actor's partition has begun. @internal */
  partitioned?: boolean
  /** For the first epoch of a partition: the hashes of its actors that may have a record of their own. @internal */
  inherited?: number[]
}

/**
 * Returns the nodes from which the epoch after `before` must read the committed state. An owner writes only once a majority of its voters
 * has the earlier state, so a single replica in the epoch `before` proves that its voters have it. Otherwise its sources still do.
 */
export function sourcesOf(before: EpochRecord | undefined, reports: readonly VoterReport[]): string[] {
  if (before === undefined) return []
  return reports.some(({ held }) => held.epoch === before.epoch) ? before.voters : before.sources
}

/**
 * Chooses the replica from which a forced recovery in `epoch` continues: the newest one that survives.
 *
 * @returns `behind` if a replica is already in that epoch or a later one, in which case the recovery needs a higher epoch
 */
export function newestOf(epoch: number, reports: readonly VoterReport[]): { behind: number } | { from: VoterReport | undefined } {
  let from: VoterReport | undefined
  for (const report of reports) if (from === undefined || laterThan(report.held, from.held)) from = report
  if (from === undefined || from.held.epoch === 0) return { from: undefined }
  return from.held.epoch >= epoch ? { behind: from.held.epoch } : { from }
}

/** Orders the records of one epoch: it is decided, then its voters get the state, and then its owner may give up or erase the actor. */
export function stageOf(record: EpochRecord): number {
  if (record.erased === true) return 3
  if (record.owner === '') return 2
  return isSettled(record) ? 1 : 0
}

/** Whether a majority of the voters has everything that was committed before this epoch. */
export function isSettled({ sources, voters, forced }: EpochRecord): boolean {
  return forced !== true && sources.length === voters.length && sources.every((peer, i) => peer === voters[i])
}

/** Whether an epoch belongs to this run of a node's process. */
export function isOwner(record: EpochRecord, peer: string, bootId: string): boolean {
  return record.owner === peer && record.bootId === bootId
}

/** The candidates for storing an actor's state, as one node sees them. */
export interface MeshView {
  /** Alive and not about to leave. */
  staying: readonly string[]
  alive: readonly string[]
  /** All members that have not left, including dead ones. */
  known: readonly string[]
}

/** Returns the voters of the next epoch. It keeps the old voters, and replaces dead ones if other nodes are available. */
export function nextVoters(name: string, old: readonly string[], replicas: number, { staying, alive, known }: MeshView): string[] {
  const voters = old.filter(peer => staying.includes(peer)).slice(0, replicas)
  for (const peer of rendezvousOrder(`${name}/voters`, staying)) if (voters.length < replicas && !voters.includes(peer)) voters.push(peer)
  // A dead voter that no node can replace keeps its place, because it may return. It loses that place if the live voters would not be a
  // majority. A voter that is alive but not staying is about to stop, and always loses its place.
  const limit = Math.min(replicas, 2 * voters.length - 1)
  const leaving = new Set(alive.filter(peer => !staying.includes(peer)))
  for (const peer of old) {
    if (voters.length < limit && !voters.includes(peer) && known.includes(peer) && !leaving.has(peer)) voters.push(peer)
  }
  return voters.sort()
}
