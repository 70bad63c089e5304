import { checkFormatVersion } from '../../../common/index.ts'
import type { PersistentState } from '../../state/index.ts'
import { decodeValue, encodeValue } from '../../values.ts'
import type { Replica } from '../owner-core.ts'
import {
  type Position,
  type ReplicaReply,
  type ReplicaRequest,
  type ReplicaState,
  type ReplicaWaiting,
  replicaStep,
  type Snapshot
} from '../replica-core.ts'
import type { ReplicasInit } from '../replicas.ts'
import { open } from '../snapshot.ts'
import { actorOf } from './partition-core.ts'
import { dueKey, keyOfIndex, Row, type Write } from './row.ts'

const FENCE_FORMAT = 1
/** The store remembers this many deleted actors, so that a delayed message cannot bring one back. */
const MAX_DELETED = 10_000
/** An activation sends several requests in a row, so small replicas are cached. The cache is emptied when it has this many. */
const MAX_CACHED = 4096

/** Where this node stores a partition. `since` is the epoch in which it became a voter. */
export interface Shelf {
  partition: string
  since: number
}

/** An actor's key, the position of its replica, and whether that replica has no state. */
export type RowSummary = [key: string, epoch: number, seq: number, empty: boolean]

/** A position in the indexes of a partition. Both keys are empty at the start. */
export interface Cursor {
  due: string
  empty: string
}

/**
 * Stores this node's replicas of the actors in partitions. Only those that are in use are in memory. All changes of one
 * iteration of the event loop are written in one transaction, and the replies wait for it.
 */
export class PartitionStore {
  readonly #init: ReplicasInit
  /** For each partition, the lowest epoch that may still write. */
  readonly #fences = new Map<string, number>()
  /** For each recently deleted actor, the lowest epoch that may still write. */
  readonly #deleted = new Map<string, number>()
  readonly #waiting: ReplicaWaiting = { next: 1, after: new Map() }
  /** The replicas that have been requested since the last transaction, each with the replies that wait for the next one. */
  #pending = new Map<string, { since: number; row: Row; replies: [to: string, reply: ReplicaReply][] }>()
  /** Replicas that are the same on disk. */
  readonly #cached = new Map<string, { since: number; row: Row }>()
  #flush: NodeJS.Immediate | undefined

  /** @throws MalformedError if a newer release has written the store */
  constructor(init: ReplicasInit) {
    this.#init = init
    for (const key of init.store.keysBetween('f/', endOf('f/'))) {
      const [format, fence] = decodeValue(init.store.get(key)!, 'fence') as [unknown, number]
      checkFormatVersion(`the partition ${key.slice(2)} in the state folder`, format, FENCE_FORMAT)
      this.#fences.set(key.slice(2), fence)
    }
  }

  /** Returns the partitions that have a fence on this node. */
  partitions(): string[] {
    return [...this.#fences.keys()]
  }

  /** Returns the lowest epoch of a partition that may still write. */
  fence(partition: string): number {
    return this.#fences.get(partition) ?? 0
  }

  /** Raises the partition's fence to `epoch` and returns the fence, which is on disk by then. It is higher if the epoch is over. */
  raiseFence(partition: string, epoch: number): number {
    const fence = this.fence(partition)
    if (epoch <= fence) return fence
    this.flush()
    this.#init.store.put(`f/${partition}`, encodeValue([FENCE_FORMAT, epoch], 'fence'))
    this.#fences.set(partition, epoch)
    return epoch
  }

  /** Handles a request of the partition's owner. The caller has checked its epoch against the partition's fence. */
  request(shelf: Shelf, from: string, request: ReplicaRequest): void {
    const { name } = request
    if ((this.#pending.get(name)?.since ?? shelf.since) !== shelf.since) this.flush()
    const pending = this.#pending.get(name) ?? { since: shelf.since, row: this.#take(shelf, name), replies: [] }
    const { row, replies } = pending
    // If the request turns out to be malformed, the replica is discarded with all that has not been written.
    this.#pending.delete(name)
    row.state.fence = Math.max(row.state.fence, this.#deleted.get(name) ?? 0)
    const effects = replicaStep(row.state, this.#waiting, { type: 'request', from, request })
    for (const effect of effects) {
      if (effect.type === 'persist') {
        effects.push(...replicaStep(row.state, this.#waiting, { type: 'persisted', id: effect.id }))
        row.note(effect.change)
      } else if (effect.type === 'reply') {
        const { to, reply } = effect
        // The next transaction may delete the blocks.
        if (reply.kind === 'state') reply.base = reply.base.map(({ cid, bytes }) => ({ cid, bytes }))
        replies.push([to, reply])
      }
    }
    this.#pending.set(name, pending)
    this.#flush ??= setImmediate(() => this.flush())
  }

  /** Writes the pending changes and sends their replies. After a failure no reply is sent, and the owners retransmit their requests. */
  flush(): void {
    clearImmediate(this.#flush)
    this.#flush = undefined
    const pending = this.#pending
    if (pending.size === 0) return
    this.#pending = new Map()
    const { store, logger, reply } = this.#init
    const writes: Write[] = []
    for (const [name, { row }] of pending) {
      try {
        writes.push(...row.writes())
      } catch (error) {
        logger.error(`the state of ${name} cannot be written: ${(error as Error).message}`)
        pending.delete(name)
      }
    }
    try {
      if (writes.length > 0) store.write(writes)
    } catch (error) {
      logger.error(`actor state cannot be written: ${(error as Error).message}`)
      return
    }
    if (this.#cached.size >= MAX_CACHED) this.#cached.clear()
    for (const [name, { since, row, replies }] of pending) {
      if (row.small) this.#cached.set(name, { since, row })
      for (const [to, message] of replies) reply(to, message)
    }
  }

  /** Returns a small replica as it is on disk. Returns undefined if it is large, or a request for it is pending. */
  written(shelf: Shelf, name: string): Replica | undefined {
    if (this.#pending.has(name)) return undefined
    const row = this.#take(shelf, name)
    if (!row.small) return undefined
    this.#cached.set(name, { since: shelf.since, row })
    return { held: row.state.held, base: [], log: [...row.state.log] }
  }

  /** Returns the snapshot of an actor's state, without the changes in the log. */
  base(shelf: Shelf, name: string): Snapshot {
    this.flush()
    return this.#row(shelf, name).state.base
  }

  replica(shelf: Shelf, name: string): ReplicaState {
    this.flush()
    return this.#row(shelf, name).state
  }

  /** Takes over what is newer in other voters' replicas. It is on disk when the call returns. @throws the database's error */
  merge(shelf: Shelf, others: [name: string, other: ReplicaState][]): void {
    this.flush()
    const writes = others.flatMap(([name, other]) => {
      const row = this.#take(shelf, name)
      const effects = replicaStep(row.state, { next: 1, after: new Map() }, { type: 'merge', other })
      for (const effect of effects) if (effect.type === 'persist') row.note(effect.change)
      return row.writes()
    })
    if (writes.length > 0) this.#init.store.write(writes)
  }

  /** Returns the oldest shelf of a partition that has not been deleted yet, if there is one. */
  oldestShelf(partition: string): Shelf | undefined {
    const shelves = `p/${partition}/`
    const [key] = this.#init.store.keysBetween(shelves, endOf(shelves), 1)
    return key === undefined ? undefined : { partition, since: Number.parseInt(key.slice(shelves.length), 10) }
  }

  position(shelf: Shelf, name: string): Position {
    this.flush()
    return this.#row(shelf, name).state.held
  }

  /** Returns the first `limit` keys of the partition's actors that come after `after`, ordered by their UTF-8 bytes. */
  keys(shelf: Shelf, after: string, limit: number): string[] {
    this.flush()
    const rows = `${prefixOf(shelf)}r/`
    return this.#init.store.keysBetween(rows + after, endOf(rows), limit).map(key => key.slice(rows.length))
  }

  /** Like {@link keys}, for the keys that begin with `prefix`, and with a summary of each replica. */
  rows(shelf: Shelf, { prefix, after, limit }: { prefix: string; after: string; limit: number }): RowSummary[] {
    const isFirstPage = Buffer.compare(Buffer.from(after), Buffer.from(prefix)) < 0
    const keys = this.keys(shelf, isFirstPage ? prefix : after, limit).filter(key => key.startsWith(prefix))
    if (isFirstPage && this.#init.store.get(`${prefixOf(shelf)}r/${prefix}`) !== undefined) keys.unshift(prefix)
    return keys.slice(0, limit).map(key => {
      const { state, empty } = new Row(this.#init.store, prefixOf(shelf), key)
      return [key, state.held.epoch, state.held.seq, empty]
    })
  }

  /** Returns the state in an actor's replica. It may lack committed changes, or have some that are not committed. */
  state(shelf: Shelf, name: string): PersistentState | undefined {
    this.flush()
    const { base, log } = this.#row(shelf, name).state
    return open(base, log)
  }

  /** Returns up to `limit` actors that must be woken before `time`, in milliseconds since 1970, and advances the cursor. */
  due(shelf: Shelf, cursor: Cursor, time: number, limit: number): string[] {
    const prefix = prefixOf(shelf)
    const found = this.#init.store.keysBetween(cursor.due || `${prefix}d/`, dueKey(prefix, time), limit)
    cursor.due = found.at(-1) ?? cursor.due
    return found.map(key => `${actorOf(shelf.partition)}/${keyOfIndex(prefix, key)}`)
  }

  /** Returns up to `limit` actors that have no state, and advances the cursor. */
  empty(shelf: Shelf, cursor: Cursor, limit: number): string[] {
    const prefix = prefixOf(shelf)
    const found = this.#init.store.keysBetween(cursor.empty || `${prefix}e/`, endOf(`${prefix}e/`), limit)
    cursor.empty = found.at(-1) ?? cursor.empty
    return found.map(key => `${actorOf(shelf.partition)}/${keyOfIndex(prefix, key)}`)
  }

  /** Deletes each of these actors unless its replica has reached the given epoch. */
  delete(shelf: Shelf, actors: readonly [name: string, epoch: number][]): void {
    this.flush()
    const writes: Write[] = []
    for (const [name, epoch] of actors) {
      const row = this.#take(shelf, name)
      if (row.state.held.epoch < epoch) writes.push(...row.deletion())
      this.#deleted.set(name, Math.max(epoch, this.#deleted.get(name) ?? 0))
      if (this.#deleted.size > MAX_DELETED) this.#deleted.delete(this.#deleted.keys().next().value as string)
    }
    if (writes.length > 0) this.#init.store.write(writes)
  }

  /** Deletes up to `limit` keys from the partition's shelves before this one, and returns how many. */
  deleteBefore(shelf: Shelf, limit: number): number {
    const { store } = this.#init
    const keys = store.keysBetween(`p/${shelf.partition}/`, prefixOf(shelf), limit)
    if (keys.length === 0) return 0
    this.#cached.clear()
    store.write(keys.map(key => [key, undefined]))
    return keys.length
  }

  /** Returns a replica that is about to change, and removes it from the cache. */
  #take(shelf: Shelf, name: string): Row {
    const cached = this.#cached.get(name)
    this.#cached.delete(name)
    return cached?.since === shelf.since ? cached.row : this.#row(shelf, name)
  }

  #row(shelf: Shelf, name: string): Row {
    return new Row(this.#init.store, prefixOf(shelf), name.slice(name.indexOf('/') + 1))
  }
}

function prefixOf({ partition, since }: Shelf): string {
  return `p/${partition}/${String(since).padStart(8, '0')}/`
}

/** Returns the first key after all keys with a prefix that ends in a slash. */
function endOf(prefix: string): string {
  return `${prefix.slice(0, -1)}0`
}
