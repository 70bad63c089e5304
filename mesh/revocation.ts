import { decode, encode } from '@ipld/dag-cbor'
import { AdmissionError, type Clock } from '../common/index.ts'
import type { Authority } from './admission/index.ts'
import type { Host } from './host.ts'
import type { MeshRecord, Records } from './records/index.ts'

/** The kind of the records that store revocations. The key is the revoked peer's id. */
const REVOCATION = 'revocation'
const REVOCATION_TTL_MS = 10 * 365 * 86_400_000
/** How long the connection to a revoked peer stays open, so that it learns of its revocation. */
const DISCONNECT_DELAY_MS = 1000

/** Revokes memberships. A revocation is replicated to every node and persists across restarts. */
export interface Revocations {
  revoke(peer: string): void
  /** Resolves with the reason when this node itself is revoked. */
  removed: Promise<Error>
  stop(): void
}

/** @throws AdmissionError if this node is already known to be revoked */
export function createRevocations(init: {
  records: Records
  authority: Authority
  host: Host
  clock: Clock
  wallClock: () => number
  /** The kinds of records that keep somebody out of the mesh, and must therefore outlive their author. */
  lasting: string[]
}): Revocations {
  const { records, authority, host, clock, wallClock } = init
  const removed = Promise.withResolvers<Error>()
  const cancels = new Set<() => void>()
  // Revocations have more capacity than any other kind, so that a node that fills the record store can still be revoked.
  records.define(REVOCATION, { owner: 'any', kept: true, room: 3 })

  const removalError = ({ author }: MeshRecord) => new AdmissionError(`this node was removed from the mesh by ${author}`)
  const own = records.get(REVOCATION, host.peer)
  if (own !== undefined && timeOf(own.payload) !== undefined) throw removalError(own)

  const learn = (record: MeshRecord) => {
    const { key, payload } = record
    const at = timeOf(payload)
    if (at === undefined || authority.revoked(key) !== undefined) return
    authority.revoke(key, at)
    if (key === host.peer) {
      removed.resolve(removalError(record))
      return
    }
    records.forgetAuthor(key)
    // The revocation may still be in flight to the peer on this connection, so do not close it yet.
    cancels.add(clock.setTimer(DISCONNECT_DELAY_MS, () => void host.disconnect(key)))
  }

  for (const record of records.list(REVOCATION)) learn(record)
  const unsubscribe = records.on(REVOCATION, learn)
  return {
    revoke(peer) {
      // Every node drops the records of a revoked peer. Rewrite its revocations, or the nodes that it revoked would be members again.
      for (const { key, author, payload } of records.list(REVOCATION)) {
        if (author === peer && key !== host.peer) records.put(REVOCATION, key, payload, { ttl: REVOCATION_TTL_MS })
      }
      for (const { kind, key, author, payload, expiry } of init.lasting.flatMap(kind => records.list(kind))) {
        if (author === peer) records.put(kind, key, payload, { ttl: expiry - wallClock() })
      }
      // Drop the peer's records first, because they may have filled the store.
      if (peer !== host.peer) records.forgetAuthor(peer)
      records.put(REVOCATION, peer, encode({ at: wallClock() }), { ttl: REVOCATION_TTL_MS })
    },
    removed: removed.promise,
    stop() {
      unsubscribe()
      for (const cancel of cancels) cancel()
    }
  }
}

function timeOf(payload: Uint8Array): number | undefined {
  try {
    const { at } = decode(payload) as { at: unknown }
    return typeof at === 'number' ? at : undefined
  } catch {
    return undefined
  }
}
