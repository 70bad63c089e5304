import type { Durable, Kind, RuntimeContext } from '../activation/index.ts'
import type { Patch, PersistentState } from '../state/index.ts'
import type { Epochs } from './epochs.ts'
import type { Owner } from './owner.ts'
import type { EpochRecord, Position, ReplicaReply, ReplicaRequest, Snapshot } from './replica-core.ts'
import type { ReplicationMessage } from './snapshot-transfer.ts'

/** The default number of nodes that store the state of a fenced actor. */
export const REPLICAS = 3

/** Returns the patch to commit, or nothing to leave the state as it is. */
export type StateChange = (stored: PersistentState | undefined) => Patch | undefined

/** A way to own and store fenced actors: each under an ownership record of its own, or many under the record of their partition. */
export interface Ownership {
  /** Returns the name of the record that governs an actor, and that record's epoch during the actor's `epoch`. */
  termOf(name: string, epoch: number): { record: string; epoch: number }
  /** Returns the lowest epoch that an actor can have during an epoch of its record. */
  fenceOf(record: EpochRecord): number
  /** Whether this node knows that an activation may no longer write. */
  isStale(name: string, epoch: number): boolean
  /** Returns the object that commits an actor's state on this node, if there is one. */
  ownerOf(name: string): Owner | undefined
  /** Returns the blocks of an actor's state that this node has. */
  blocks(name: string): Snapshot
  /** Returns the replicated state for an activation. */
  durable(name: string, kind: Kind): Durable
  /** See `Fenced.edit`. */
  edit(name: string, kind: Kind | undefined, erase: boolean, change: StateChange): Promise<void>
  /** Fences all epochs of a record before `epoch`, and returns this voter's position. It fails if the fence cannot be written to disk. */
  promise(record: string, epoch: number): Promise<Position>
  /** Handles a record's new epoch. */
  learned(name: string, record: EpochRecord): void
  /** Sends a message to another node. */
  transmit(to: string, message: ReplicationMessage): void
  /** Handles a request from the owner of the newest epoch that this node knows. */
  request(from: string, request: ReplicaRequest): void
  reply(from: string, reply: ReplicaReply): void
  /** Does the periodic work that no call would trigger. */
  tick(alive: Set<string>): void
  /** Passivates the actors and gives up the records that this node owns. */
  drain(signal: AbortSignal | undefined): Promise<void>
  /** Urges the records in which this leaving node votes to replace it, and returns how many must still do so. */
  release(records: [string, EpochRecord][]): number
  close(): void
}

/** What fenced actors need from the rest of the runtime. */
export interface FencedHost extends RuntimeContext {
  /** The number of ownership records in the mesh from which numerous actor types are partitioned. @default 1000 */
  partitionFrom?: number
  /** Returns the node on which the actor belongs. */
  locate(name: string): string
  /** Returns the node on which placement would put a partition that has no owner, if any node can run its actors. */
  preferred(partition: string): string | undefined
  /** Gracefully ends the actor's activation on this node, if there is one. */
  passivate(name: string): Promise<void>
  /** Called when another node takes over an actor or a partition that this node owned. */
  moved(name: string): void
  /** Returns the live members that are not about to leave. */
  staying(): string[]
  /** Whether a live member has the code for this actor name. */
  runnable(actor: string): boolean
}

/** What every kind of ownership is given. */
export interface OwnershipContext extends FencedHost {
  epochs: Epochs
  /** Sends a message to any node, including this one. */
  send(to: string, message: ReplicationMessage): void
  /** Encodes any message. */
  pack(message: ReplicationMessage): Uint8Array
  /** Receives a message that has not been validated yet, and its approximate size. */
  receive(from: string, message: unknown, bytes: number): void
  /** Returns the number of voters that an actor or a partition should have. */
  replicas(name: string): number
}
