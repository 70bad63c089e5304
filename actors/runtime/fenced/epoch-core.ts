import { rendezvousOrder } from '../../../common/index.ts'
import { type EpochRecord, laterThan, type Position } from './replica-core.ts'

/** What a voter says with its promise. */
export interface VoterReport {
  peer: string
  held: Position
}

/**
 * Where all is that was safe before the epoch after `before`. An owner writes in its epoch only once a majority of its voters has what
 * came before: a single copy that belongs to the epoch says that they are the ones to ask.
 */
export function sourcesOf(before: EpochRecord | undefined, reports: readonly VoterReport[]): string[] {
  if (before === undefined) return []
  return reports.some(({ held }) => held.epoch === before.epoch) ? before.voters : before.sources
}

/**
 * What a forced recovery in `epoch` goes on with: the newest copy of those that are left.
 *
 * @returns `behind` when a copy belongs to that epoch or a later one, which was decided out of these nodes' sight: a later one is needed
 */
export function newestOf(epoch: number, reports: readonly VoterReport[]): { behind: number } | { from: VoterReport | undefined } {
  let from: VoterReport | undefined
  for (const report of reports) if (from === undefined || laterThan(report.held, from.held)) from = report
  if (from === undefined || from.held.epoch === 0) return { from: undefined }
  return from.held.epoch >= epoch ? { behind: from.held.epoch } : { from }
}

/** An epoch is decided, then its voters get the state, then its owner may give it up, or erase the actor. */
export function stageOf(record: EpochRecord): number {
  if (record.erased === true) return 3
  if (record.owner === '') return 2
  return isSettled(record) ? 1 : 0
}

export function isSettled({ sources, voters }: EpochRecord): boolean {
  return sources.join() === voters.join()
}

/** Whether an epoch belongs to this life of a node. */
export function isOwner(record: EpochRecord, peer: string, life: string): boolean {
  return record.owner === peer && record.life === life
}

/** Who there is to keep the state of an actor, as one node sees it. */
export interface MeshView {
  /** Alive and not about to leave. */
  staying: readonly string[]
  alive: readonly string[]
  /** All that have not left, dead ones too. */
  known: readonly string[]
}

/** The voters of the next epoch: the old ones, dead ones replaced where there is somebody to replace them. */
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
