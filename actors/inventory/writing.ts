import pLimit from 'p-limit'
import { fromWireError, MalformedError, NotFoundError, toWireError, UnreachableError } from '../../common/index.ts'
import { parseAddress } from '../address.ts'
import { Moved } from '../calls/index.ts'
import { decodeState, MAX_ENCODED_STATE, type Patch, type PersistentState, sameFields } from '../state/index.ts'
import { chunksOf, download, readAll } from '../transfer.ts'
import { decodeValue, encodeValue } from '../values.ts'
import type { ActorEntry, ImportResult } from './entry.ts'
import { BATCH_SIZE, type InventoryInit, MAX_BATCH_BYTES, MAX_INLINE_BYTES, type Reply, type Request, type Requests } from './requests.ts'

/** Streams a large state to the node that writes it. */
const STATE_PROTOCOL = '/gradmesh/actor-import/1.0.0'
/** The number of batches that are being written at a time. */
const CONCURRENT_BATCHES = 4
/** The number of actors that a node writes at a time. With many more, a busy node spends its time on retransmissions, and they time out. */
const CONCURRENT_WRITES = 64

type Outcome = keyof ImportResult

/**
 * Writes imported actors, each on the node that owns it. The actors of a batch are written concurrently, so those in partitions share
 * their messages and disk transactions, and need no consensus beyond the claim of each partition.
 */
export class Writing {
  readonly close: () => void
  readonly #init: InventoryInit
  readonly #requests: Requests
  /** The large states that other nodes may fetch from this one. */
  readonly #offered = new Map<number, Uint8Array>()
  readonly #writes = pLimit(CONCURRENT_WRITES)
  #offers = 0

  constructor(init: InventoryInit, requests: Requests) {
    this.#init = init
    this.#requests = requests
    this.close = init.mesh.handleStream(STATE_PROTOCOL, request => this.#serve(request))
  }

  /** Writes the actors. After a failure, some of them may have been written. */
  async write(entries: readonly ActorEntry[], replace: boolean, signal: AbortSignal): Promise<ImportResult> {
    const result: ImportResult = { written: 0, unchanged: 0, kept: [], withoutCode: [] }
    const pending = new Set(entries)
    const attempt = async () => {
      const errors: Error[] = []
      const count = pending.size
      const send = async ({ node, batch }: { node: string; batch: ActorEntry[] }) => {
        const outcomes = await this.#send(node, batch, replace, signal)
        for (const [i, entry] of batch.entries()) {
          const outcome = outcomes[i]
          if (outcome === undefined) throw new MalformedError(`${this.#init.mesh.hostName(node)} did not report on ${entry.address}`)
          if (typeof outcome === 'object') errors.push(fromWireError(outcome))
          else if (outcome === 'written' || outcome === 'unchanged') result[outcome]++
          else result[outcome].push(entry.address)
          if (typeof outcome !== 'object') pending.delete(entry)
        }
      }
      await pLimit(CONCURRENT_BATCHES).map(this.#batches(pending), batch => send(batch).catch(error => errors.push(error)))
      // A slow mesh may take any time, as long as each attempt writes something.
      if (pending.size === count) throw errors[0]
    }
    while (pending.size > 0) await this.#requests.retry(signal, attempt)
    return result
  }

  /** Handles a `write` request. */
  answer({ entries, replace }: Request<'write'>, from: string): Promise<Reply<'write'>> {
    const write = async ({ bytes, ...entry }: Request<'write'>['entries'][number]) => {
      try {
        const encoded = typeof bytes === 'number' ? await this.#fetch(from, bytes) : bytes
        return await this.#writeHere(entry, decodeState(encoded), replace)
      } catch (error) {
        const failure = toWireError(error instanceof Moved ? new UnreachableError('it is moving to another node') : error)
        return { ...failure, message: failure.message.includes(entry.address) ? failure.message : `${entry.address}: ${failure.message}` }
      }
    }
    return this.#writes.map(entries, write)
  }

  /** Groups the actors by the node on which they belong. */
  #batches(entries: Iterable<ActorEntry>): { node: string; batch: ActorEntry[] }[] {
    const all: { node: string; batch: ActorEntry[]; size: number }[] = []
    const open = new Map<string, (typeof all)[number]>()
    for (const entry of entries) {
      const node = this.#locate(entry)
      let last = open.get(node)
      if (last === undefined || last.batch.length >= BATCH_SIZE || last.size >= MAX_BATCH_BYTES) {
        last = { node, batch: [], size: 0 }
        all.push(last)
        open.set(node, last)
      }
      last.batch.push(entry)
      last.size += entry.bytes.length
    }
    return all
  }

  #locate({ address, storage }: Pick<ActorEntry, 'address' | 'storage'>): string {
    const { fenced, places, activations, mesh } = this.#init
    const target = parseAddress(address)
    const kind = this.#init.kind(target.actor)
    // Otherwise the first thousand actors would each get a record, only to be migrated afterwards.
    if (storage === 'partition' && kind?.fenced !== false) fenced.stored.beginPartition(address)
    return activations.get(address) === undefined ? places.where(target, kind, 0) : mesh.peer
  }

  async #send(node: string, batch: ActorEntry[], replace: boolean, signal: AbortSignal): Promise<Reply<'write'>> {
    const entries = batch.map(({ bytes, ...entry }) => {
      if (bytes.length <= MAX_INLINE_BYTES || node === this.#init.mesh.peer) return { ...entry, bytes }
      this.#offered.set(++this.#offers, bytes)
      return { ...entry, bytes: this.#offers }
    })
    try {
      return await this.#requests.ask(node, 'write', { entries, replace }, signal)
    } finally {
      for (const { bytes } of entries) if (typeof bytes === 'number') this.#offered.delete(bytes)
    }
  }

  #fetch(from: string, offer: number): Promise<Uint8Array> {
    const chunks = download(this.#init.mesh, from, STATE_PROTOCOL, encodeValue(offer, 'request for a state'))
    return readAll(chunks, 'the encoded state of an actor', MAX_ENCODED_STATE)
  }

  async *#serve(request: Uint8Array): AsyncGenerator<Uint8Array> {
    const bytes = this.#offered.get(decodeValue(request, 'request for a state') as number)
    if (bytes === undefined) throw new NotFoundError('the import has ended')
    yield* chunksOf(bytes)
  }

  /** @throws Moved if the actor belongs on another node */
  async #writeHere(entry: Omit<ActorEntry, 'bytes'>, given: PersistentState, replace: boolean): Promise<Outcome> {
    const { mesh, activations, fenced } = this.#init
    const { address, storage, runs } = entry
    const target = parseAddress(address)
    if (this.#locate(entry) !== mesh.peer) throw new Moved()
    const kind = this.#init.kind(target.actor)
    if (kind === undefined && (storage === undefined || storage === 'memory')) return 'withoutCode'
    const activation = activations.get(address)
    const compare = (stored: PersistentState | undefined): Outcome => {
      // A run loop without a state needs a write too, which creates the actor.
      if (stored === undefined && runs && activation === undefined) return 'written'
      if (stored === undefined || stored.fields.size === 0) return given.fields.size === 0 ? 'unchanged' : 'written'
      if (stored.version === given.version && sameFields(stored.fields, given.fields)) return 'unchanged'
      return replace ? 'written' : 'kept'
    }
    // An activation is ended only if its state must change.
    if (activation !== undefined) {
      if (!activation.active) throw new Moved()
      const outcome = compare(await activation.committed())
      if (outcome !== 'written') return outcome
    }
    let outcome: Outcome = 'unchanged'
    const change = (stored: PersistentState | undefined): Patch | undefined => {
      outcome = compare(stored)
      if (outcome !== 'written') return undefined
      return { version: given.version, set: [...given.fields], del: [...(stored?.fields.keys() ?? [])] }
    }
    const soft = kind?.fenced === false
    await activations.exclusive(target, { stop: activation !== undefined, soft, choice: 0 }, async stored => {
      if (!soft) return void (await fenced.edit(address, kind, false, change))
      return change(stored) === undefined ? stored : given
    })
    if (kind?.traits.runs === true) this.#init.wake(address)
    return outcome
  }
}
