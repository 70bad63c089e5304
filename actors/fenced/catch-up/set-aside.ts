// Saves the replicas that the mesh may have passed over while a node voted with an old copy of its state folder.
import { rm } from 'node:fs/promises'
import { writeAtomically } from '../../../system/disk/index.ts'
import { decodeEntry, type ExportedActor } from '../../inventory/entry.ts'
import { exportText } from '../../inventory/export-format.ts'
import { encodeState, type PersistentState } from '../../state/index.ts'
import { isEmpty, LOOP, MIGRATED, PROVISIONAL } from '../partitions/markers.ts'
import { laterThan, type Position, type ReplicaState } from '../replica-core.ts'
import { open } from '../snapshot.ts'
import { type CatchUpContext, type Holding, holdingOf, holdingOn, INDIVIDUALS } from './holdings.ts'
import { PAGE_SIZE, type PeerReplicas } from './peers.ts'

interface Comparison {
  /** The node that has voted with an old copy. */
  peer: string
  file: string
  signal: AbortSignal
}

/**
 * Writes an export of the actors that have gone on at `peer` with another state than this node has. Nothing records which state an epoch
 * began with, so this includes actors that have merely changed since. It leaves no file if there is no such actor.
 *
 * @returns the number of actors
 */
export async function setAside(context: CatchUpContext, peers: PeerReplicas, comparison: Comparison): Promise<number> {
  const { store } = context.partitions
  async function* actors(): AsyncGenerator<ExportedActor> {
    yield* passedOver(context, peers, INDIVIDUALS, holdingOf(context, INDIVIDUALS), comparison)
    for (const partition of store.partitions()) {
      // The mesh may have replaced this node as a voter, so the record does not say where its rows are.
      const shelf = store.oldestShelf(partition)
      if (shelf !== undefined) yield* passedOver(context, peers, partition, holdingOn(context, shelf), comparison)
    }
  }
  let count = 0
  const text = exportText(actors(), () => count++)
  await writeAtomically(comparison.file, text, { mode: 0o600, flush: 'entry' })
  if (count === 0) await rm(comparison.file)
  return count
}

async function* passedOver(
  { epochs }: CatchUpContext,
  peers: PeerReplicas,
  partition: string,
  holding: Holding,
  { peer, signal }: Comparison
): AsyncGenerator<ExportedActor> {
  // Equal positions prove nothing, because a node that had forgotten an epoch may have helped to decide it again.
  const isSuspect = (name: string, held: Position): boolean => {
    const own = holding.get(name).held
    return own.epoch > 0 && !laterThan(own, held)
  }
  for (let names = holding.names('', PAGE_SIZE); names.length > 0; names = holding.names(names.at(-1)!, PAGE_SIZE)) {
    const { rows } = await peers.positions(peer, partition, names, signal)
    const suspects = rows.filter(({ name, held }) => isSuspect(name, held)).map(({ name }) => name)
    for await (const [address, theirs] of peers.read(peer, partition, suspects, signal)) {
      const state = stateOf(holding.get(address))
      if (state === undefined || isEmpty(state) || state.fields.has(MIGRATED) || isSame(state, stateOf(theirs))) continue
      const runs = state.fields.delete(LOOP) || epochs.get(address)?.runs === true
      state.fields.delete(PROVISIONAL)
      yield decodeEntry({ address, storage: partition === INDIVIDUALS ? 'record' : 'partition', runs, bytes: encodeState(state) })
    }
  }
}

function stateOf({ base, log }: Readonly<ReplicaState>): PersistentState | undefined {
  return open(base, log)
}

function isSame(own: PersistentState, other: PersistentState | undefined): boolean {
  if (other?.version !== own.version || other.fields.size !== own.fields.size) return false
  return [...own.fields].every(([field, bytes]) => other.fields.has(field) && Buffer.compare(bytes, other.fields.get(field)!) === 0)
}
