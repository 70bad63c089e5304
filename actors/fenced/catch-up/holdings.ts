import type { Epochs } from '../epochs.ts'
import type { FencedHost } from '../ownership.ts'
import { actorOf, storedSince } from '../partitions/partition-core.ts'
import type { Shelf } from '../partitions/partition-store.ts'
import type { Partitions } from '../partitions/partitions.ts'
import { createReplica, type ReplicaState } from '../replica-core.ts'
import type { Replicas } from '../replicas.ts'

/** Stands for the actors with records of their own wherever the name of a partition is expected. */
export const INDIVIDUALS = ''

export interface CatchUpContext {
  mesh: FencedHost['mesh']
  epochs: Epochs
  replicas: Replicas
  partitions: Partitions
}

/** The replicas that this node has of one partition, or of the actors with records of their own. */
export interface Holding {
  /** Returns the next addresses. @param after - the last address of the previous page, or '' */
  names(after: string, limit: number): string[]
  /** Returns a replica, which is empty if this node has none. */
  get(name: string): Readonly<ReplicaState>
  /** Stores what is newer in the replicas of another voter. */
  merge(others: [name: string, other: ReplicaState][]): void
}

/** Returns where this node stores a partition according to its record. Shelf 0 is always empty. */
export function shelfOf({ mesh, epochs }: CatchUpContext, partition: string): Shelf {
  const record = epochs.get(partition)
  return { partition, since: (record && storedSince(record, mesh.peer)) ?? 0 }
}

export function holdingOf(context: CatchUpContext, partition: string): Holding {
  if (partition !== INDIVIDUALS) return holdingOn(context, shelfOf(context, partition))
  const { replicas } = context
  return {
    names: (after, limit) =>
      replicas
        .names()
        .filter(name => name > after)
        .sort()
        .slice(0, limit),
    get: name => replicas.get(name) ?? createReplica(),
    merge: others => replicas.merge(others)
  }
}

export function holdingOn({ partitions: { store } }: CatchUpContext, shelf: Shelf): Holding {
  const prefix = `${actorOf(shelf.partition)}/`
  return {
    names: (after, limit) => store.keys(shelf, after.slice(prefix.length), limit).map(key => prefix + key),
    get: name => store.replica(shelf, name),
    merge: others => store.merge(shelf, others)
  }
}
