import type { Owner } from '../owner.ts'
import type { OwnershipContext } from '../ownership.ts'

/** Adds what partitions need to take over the actors that have their own records. */
export interface PartitionContext extends OwnershipContext {
  /** Returns an owner for an actor's own record, with which its state can be migrated. Closing it as erased retires that record. */
  ownForMigration(name: string): Owner
  /** Gracefully ends an activation on this node that still uses the actor's own record. */
  passivateUnmigrated(name: string): Promise<void>
}
