// These rules keep an actor from existing both in a partition and outside of it:
//
// - An elector that promises a partition's first epoch reports the actors of that partition for which it has a record or has made a
//   promise. The partition's record lists their hashes, so its owner looks for their state even if it has not received their records.
// - From then on, that elector reports the partition to any node that tries to create one of its actors separately. Quorums overlap, so one
//   of the two always learns of the other.
// - If a node has created such an actor while it ran apart from the mesh, the partition's state wins when that node joins.
//
// Any node may crash at any step of a migration.

/**
 * Moves an actor that has its own ownership record into its partition.
 *
 * 1. The partition's owner claims the actor's own record, which fences its earlier owners, and reads the state.
 * 2. It commits a copy to the partition and marks that as provisional.
 * 3. It replaces the original with a marker. This is the commit point: a node that claims the old record afterwards finds the marker.
 * 4. It removes the mark from the copy. Only now may the actor start.
 * 5. It replaces the old record with a tombstone, which expires.
 *
 * Any node may crash at any step. The next owner repeats the copy if the original has no marker, and otherwise continues with step 4.
 */
import { applyPatch, type Patch, type PersistentState } from '../../state/index.ts'
import type { Owner } from '../owner.ts'
import type { PartitionContext } from './context.ts'
import { isEmpty, LOOP, MARK, MIGRATED, marking, PROVISIONAL } from './markers.ts'
import { addressHash } from './partition-core.ts'
import type { Requests } from './requests.ts'
import type { Term } from './term.ts'

/** Whether the actor may have a state under its own record that is newer than `stored`, its state in the partition. */
export function needsMigration({ epochs }: PartitionContext, term: Term, name: string, stored: PersistentState | undefined): boolean {
  if (!isEmpty(stored)) return !isFinal(stored)
  const record = epochs.get(name)
  if (record !== undefined) return record.migrated !== true
  // The record may not have reached this node, but the partition's first epoch has listed all that can exist.
  const { inherited = [] } = term.record
  return inherited.length > 0 && inherited.includes(addressHash(name))
}

/**
 * Migrates an actor and returns its state.
 *
 * @param target - the actor's open owner in the partition
 * @param stored - its state in the partition
 * @throws NoQuorumError, FencedError, Elsewhere
 */
export async function migrate(
  context: PartitionContext,
  requests: Requests,
  name: string,
  target: Owner,
  stored: PersistentState | undefined
): Promise<PersistentState> {
  const { mesh, epochs, logger } = context
  const record = epochs.get(name)
  if (record !== undefined && mesh.alive().includes(record.owner)) {
    // This only lets turns in progress finish. The claim fences the old owner in any case.
    await requests.ask(record.owner, 'passivate', name).catch(error => logger.debug(`${name} was not passivated: ${error.message}`))
  }
  const state = { version: stored?.version ?? 1, fields: new Map(stored?.fields) }
  const commit = (patch: Patch) => {
    applyPatch(state, patch)
    return target.commit(patch)
  }
  const source = context.ownForMigration(name)
  let done = false
  try {
    const original = await source.open()
    if (original?.fields.has(MIGRATED) !== true) {
      const fields = new Map(original?.fields).set(PROVISIONAL, MARK)
      if (record?.runs === true) fields.set(LOOP, MARK)
      if (!isFinal(stored)) await commit({ version: original?.version ?? 1, set: [...fields], del: [...state.fields.keys()] })
      else if (!isEmpty(original)) logger.warn(`${name} already has a state in its partition, so the state under its own record is dropped`)
      await source.commit({ ...marking(original, MIGRATED, true), del: [...(original?.fields.keys() ?? [])] })
    }
    if (state.fields.has(PROVISIONAL)) await commit(marking(state, PROVISIONAL, false))
    done = true
  } finally {
    source.close(done)
  }
  return state
}

/** Whether the actor has lived in its partition. */
function isFinal(stored: PersistentState | undefined): boolean {
  return !isEmpty(stored) && stored?.fields.has(PROVISIONAL) === false
}
