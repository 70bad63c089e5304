import { NotFoundError } from '../../common/index.ts'
import { parseAddress } from '../address.ts'
import { GET_STATE } from '../calls/index.ts'
import { decodeState, encodeState, MAX_ENCODED_STATE } from '../state/index.ts'
import { readAll } from '../transfer.ts'
import type { ActorEntry } from './entry.ts'
import type { Found } from './listing.ts'
import { BATCH_SIZE, type Handlers, type InventoryInit, MAX_BATCH_BYTES, MAX_INLINE_BYTES, type Reply, type Requests } from './requests.ts'

/** The number of actors that are read through their owners at a time. Each may have a large state. */
const CONCURRENT_READS = 8
const READ_TIMEOUT_MS = 60_000
const NO_STATE = encodeState({ version: 1, fields: new Map() })

/** Returns the handler with which a node serves its replicas. */
export function readHandler({ fenced }: InventoryInit): Handlers['read'] {
  return actors => {
    const reply: Reply<'read'> = []
    let size = 0
    for (const [address, since] of actors) {
      const replica = fenced.stored.read(address, since)
      const bytes = replica?.state.fields.size ? encodeState(replica.state) : NO_STATE
      reply.push(replica === undefined || bytes.length > MAX_INLINE_BYTES ? null : { bytes, runs: replica.runs })
      size += bytes.length
      if (size >= MAX_BATCH_BYTES) break
    }
    return reply
  }
}

/** Reads the states of the actors that a scan has found. */
export class Reading {
  readonly #init: InventoryInit
  readonly #requests: Requests

  constructor(init: InventoryInit, requests: Requests) {
    this.#init = init
    this.#requests = requests
  }

  /** Yields the actors in order, and leaves out those of which nothing is stored. */
  async *entries(found: Found[], signal: AbortSignal): AsyncGenerator<ActorEntry> {
    for (let start = 0; start < found.length; start += BATCH_SIZE) {
      const batch = found.slice(start, start + BATCH_SIZE)
      const replicas = await this.#fromReplicas(batch, signal)
      for (let at = 0; at < batch.length; at += CONCURRENT_READS) {
        const reads = batch.slice(at, at + CONCURRENT_READS).map(actor => replicas.get(actor) ?? this.fromOwner(actor, signal))
        yield* (await Promise.all(reads)).filter(exists)
      }
    }
  }

  /** Reads the committed state as `mesh state get` does. That works for every actor, but may cost a round of consensus. */
  fromOwner({ address, storage, undecided }: Found, signal: AbortSignal): Promise<ActorEntry> {
    const { router, fenced } = this.#init
    const target = parseAddress(address)
    return this.#requests.retry(signal, async () => {
      fenced.stored.checkQuorum(fenced.partitionOf(address) ?? address)
      const chunks = router.stream(target, GET_STATE, null, { deadline: READ_TIMEOUT_MS, signal })
      const bytes = await readAll(chunks, `the state of ${address}`, MAX_ENCODED_STATE).catch(error => {
        // This is the answer if the actor has neither code nor a state.
        if (error instanceof NotFoundError && (storage === 'memory' || undecided === true)) return new Uint8Array(0)
        throw error
      })
      const runs = storage !== 'memory' && fenced.record(address)?.runs === true
      const now = storage === 'record' && fenced.partitionOf(address) !== undefined ? 'partition' : storage
      return { address, storage: now, runs, bytes: bytes.length === 0 ? NO_STATE : bytes }
    })
  }

  /** Reads actors of partitions from the replicas that the scan found to be newest. Those can only have become newer since. */
  async #fromReplicas(batch: Found[], signal: AbortSignal): Promise<Map<Found, ActorEntry>> {
    const entries = new Map<Found, ActorEntry>()
    const readFrom = async (peer: string, actors: Found[]) => {
      while (actors.length > 0 && this.#init.mesh.alive().includes(peer)) {
        const request = actors.map(({ address, replica }): [string, number] => [address, replica!.since])
        const reply = await this.#requests.ask(peer, 'read', request, signal)
        for (const [i, actor] of actors.splice(0, reply.length).entries()) {
          const replica = reply[i]
          if (replica) entries.set(actor, { address: actor.address, storage: 'partition', ...replica })
        }
      }
    }
    const byPeer = Map.groupBy(batch, actor => actor.replica?.peer)
    // What a node does not deliver is read through the actor's owner, and that reports any failure.
    await Promise.allSettled([...byPeer].map(([peer, actors]) => peer && readFrom(peer, actors)))
    return entries
  }
}

/** Whether an actor has a state, a timer or a run loop. */
export function exists({ bytes, runs }: ActorEntry): boolean {
  return runs || decodeState(bytes).fields.size > 0
}
