import { checkFormatVersion, type Logger, MalformedError, UnreachableError } from '../../common/index.ts'
import type { KeyValue } from '../../mesh/index.ts'
import { decodeValue, encodeValue } from '../values.ts'
import { DeferredFlush, type DeferredFlushInit } from './deferred-flush.ts'
import {
  type Block,
  createReplica,
  laterThan,
  type Position,
  type ReplicaChange,
  type ReplicaEffect,
  type ReplicaEvent,
  type ReplicaReply,
  type ReplicaRequest,
  type ReplicaState,
  type ReplicaWaiting,
  replicaStep,
  type Snapshot
} from './replica-core.ts'
import { fold, nextDue } from './snapshot.ts'

/** Format version of a replica on disk. It is the fifth element of its metadata. Metadata with four elements is version 1. */
const REPLICA_FORMAT = 1
/** A log is compacted into its snapshot when it has this many entries. */
export const MAX_LOG_ENTRIES = 128
/** It is also compacted when it exceeds this size, so that it still fits into one message with a few more changes. */
export const MAX_LOG_BYTES = 512 * 1024
/** The number of actors whose replicas one node may store. */
const MAX_REPLICAS = 200_000

interface Replica {
  state: ReplicaState
  /** The number of changes that are queued for the disk. */
  unwritten: number
  /** Caches when the next timer is due, for the position `held`. */
  timer?: { held: Position; due: number | undefined }
  /** What is on disk once all queued writes have finished: the blocks by CID, and the log entries from `first` to `last`. */
  disk: { blocks: Map<string, DiskBlock>; first: number; last: number }
}

/** A block that is read from disk on demand, so that the snapshots of passivated actors use no memory. */
class DiskBlock implements Block {
  readonly cid: string
  readonly #read: () => Uint8Array
  #held: Uint8Array | undefined

  /** @param held - the block's bytes, if they are not on disk yet */
  constructor(cid: string, read: () => Uint8Array, held?: Uint8Array) {
    this.cid = cid
    this.#read = read
    this.#held = held
  }

  get bytes(): Uint8Array {
    return this.#held ?? this.#read()
  }

  /** Loads the bytes before they are deleted from disk, because a pending message may still need them. */
  hold(): void {
    this.#held ??= this.#read()
  }

  /** Drops the bytes from memory once they are on disk. */
  release(): void {
    this.#held = undefined
  }
}

export interface ReplicasInit {
  store: KeyValue
  deferredFlush?: DeferredFlushInit | undefined
  logger: Logger
  reply(to: string, reply: ReplicaReply): void
}

/** Stores this node's replicas of actor state, by executing the effects of the state machine in replica-core.ts. */
export class Replicas {
  readonly #init: ReplicasInit
  readonly #deferred: DeferredFlush
  readonly #replicas = new Map<string, Replica>()
  readonly #waiting: ReplicaWaiting = { next: 1, after: new Map() }
  readonly #promises = new Map<string, PromiseWithResolvers<Position>>()
  #queue: { name: string; id: number; change: ReplicaChange }[] = []
  #flush: NodeJS.Immediate | undefined
  #sequence = 0

  constructor(init: ReplicasInit) {
    this.#init = init
    this.#deferred = new DeferredFlush(init.deferredFlush)
    // The character 0 follows the slash.
    for (const key of init.store.keysBetween('m/', 'm0')) this.#load(key.slice(2))
  }

  names(): string[] {
    return [...this.#replicas.keys()]
  }

  /** Returns the snapshot of an actor's state, without the changes in the log. */
  base(name: string): Snapshot {
    return this.#replicas.get(name)?.state.base ?? []
  }

  get(name: string): Readonly<ReplicaState> | undefined {
    return this.#replicas.get(name)?.state
  }

  /** Takes over what is newer in other voters' replicas. It is on disk when the call returns. @throws UnreachableError */
  merge(others: [name: string, other: ReplicaState][]): void {
    for (const [name, other] of others) {
      const replica = this.#replica(name)
      if (replica !== undefined) this.#step(name, replica, { type: 'merge', other })
    }
    this.#write()
    // A write that fails resets the replicas to what the disk holds.
    for (const [name, { fence, held }] of others) {
      const own = this.get(name) ?? createReplica()
      if (own.fence < fence || laterThan(held, own.held)) throw new UnreachableError(`the replica of ${name} cannot be written`)
    }
  }

  /** Returns when the actor's next timer is due, in milliseconds since 1970. */
  due(name: string): number | undefined {
    const replica = this.#replicas.get(name)
    if (replica === undefined) return undefined
    const { base, log, held } = replica.state
    if (replica.timer?.held.epoch !== held.epoch || replica.timer.held.seq !== held.seq) {
      replica.timer = { held: { ...held }, due: undefined }
      try {
        replica.timer.due = nextDue(base, log)
      } catch (error) {
        // One unreadable state must not stop the timers of other actors.
        this.#init.logger.warn(`the timers of ${name} cannot be read: ${(error as Error).message}`)
      }
    }
    return replica.timer.due
  }

  request(from: string, request: ReplicaRequest): void {
    const replica = this.#replica(request.name)
    if (replica !== undefined) this.#step(request.name, replica, { type: 'request', from, request })
  }

  /** Fences all epochs before `epoch`, and returns the replica's position. Rejects if the fence cannot be written to disk. */
  promise(name: string, epoch: number): Promise<Position> {
    const replica = this.#replica(name)
    if (replica === undefined) return Promise.reject(new MalformedError(`this node already stores the maximum of ${MAX_REPLICAS} replicas`))
    const id = String(++this.#sequence)
    const waiting = Promise.withResolvers<Position>()
    this.#promises.set(id, waiting)
    this.#step(name, replica, { type: 'promise', id, epoch })
    return waiting.promise
  }

  /** Deletes the state of a replica that the decided `epoch` does not need. The fence is kept. */
  forget(name: string, epoch: number): void {
    const replica = this.#replicas.get(name)
    if (replica !== undefined) this.#step(name, replica, { type: 'forget', epoch })
  }

  /** Compacts a replica's log into its snapshot. For an erased actor, this leaves almost nothing. */
  fold(name: string): void {
    const replica = this.#replicas.get(name)
    if (replica !== undefined && replica.unwritten === 0 && replica.state.log.length > 0) this.#fold(name, replica)
  }

  /** Deletes a replica entirely, including its fence, because the actor no longer exists. */
  drop(name: string): void {
    this.#write()
    const replica = this.#replicas.get(name)
    if (replica === undefined) return
    this.#replicas.delete(name)
    const { first, last } = replica.disk
    try {
      this.#init.store.write([...this.#replaced(name, replica, [], first, last), [`b/${name}`, undefined], [`m/${name}`, undefined]])
    } catch (error) {
      this.#init.logger.warn(`cannot delete the replica of ${name} from disk: ${(error as Error).message}`)
    }
  }

  close(): void {
    clearImmediate(this.#flush)
    this.#write()
  }

  #replica(name: string): Replica | undefined {
    let replica = this.#replicas.get(name)
    if (replica === undefined) {
      if (this.#replicas.size >= MAX_REPLICAS) {
        this.#init.logger.warn(`cannot store a replica of ${name}: this node already stores the maximum of ${MAX_REPLICAS}`)
        return undefined
      }
      replica = { state: createReplica(), unwritten: 0, disk: { blocks: new Map(), first: 1, last: 0 } }
      this.#replicas.set(name, replica)
    }
    return replica
  }

  #step(name: string, replica: Replica, event: ReplicaEvent): void {
    this.#carryOut(name, replica, replicaStep(replica.state, this.#waiting, event))
  }

  #carryOut(name: string, replica: Replica, effects: ReplicaEffect[]): void {
    for (const effect of effects) {
      switch (effect.type) {
        case 'persist':
          replica.unwritten++
          this.#queue.push({ name, id: effect.id, change: effect.change })
          // Batch the changes of one event loop iteration, because a sync costs the same for one change as for many.
          this.#flush ??= setImmediate(() => this.#write({ mayDefer: true }))
          break
        case 'reply':
          this.#deferred.afterFlush(name, isFlushed => isFlushed && this.#init.reply(effect.to, effect.reply))
          break
        case 'promised':
          this.#deferred.afterFlush(name, isFlushed => this.#settle(name, effect.id, isFlushed ? effect.held : undefined))
          break
        case 'refused':
          this.#settle(name, effect.id, undefined)
          break
      }
    }
  }

  #settle(name: string, promise: string, held: Position | undefined): void {
    const waiting = this.#promises.get(promise)
    this.#promises.delete(promise)
    if (held === undefined) waiting?.reject(new UnreachableError(`the replica of ${name} cannot be written`))
    else waiting?.resolve(held)
  }

  #write({ mayDefer = false } = {}): void {
    this.#flush = undefined
    const queue = this.#queue
    if (queue.length === 0) return
    this.#queue = []
    const writes: [string, Uint8Array | undefined][] = []
    for (const { name, change } of queue) writes.push(...this.#changes(name, change))
    try {
      const write = () => this.#init.store.write(writes)
      if (mayDefer && queue.every(({ name, change }) => change.type === 'append' && this.#deferred.covers(name)))
        this.#deferred.write(write)
      else write()
    } catch (error) {
      this.#init.logger.error(`actor state cannot be written: ${(error as Error).message}`)
      // Changes that are not on disk must never be acknowledged, so reset the replicas to what the disk holds.
      for (const name of new Set(queue.map(q => q.name))) this.#load(name)
      for (const { name, id } of queue) this.#step(name, this.#replica(name)!, { type: 'unpersisted', id })
      return
    }
    for (const { name, id } of queue) {
      const replica = this.#replicas.get(name)
      if (replica === undefined) continue
      replica.unwritten--
      this.#step(name, replica, { type: 'persisted', id })
      if (replica.unwritten > 0) continue
      if (isLong(replica.state.log)) this.#fold(name, replica)
      else this.#releaseBlocks(replica)
    }
  }

  /** Frees the memory of a snapshot that is entirely on disk. */
  #releaseBlocks({ state, disk }: Replica): void {
    for (const block of disk.blocks.values()) block.release()
    if (state.base.some(block => disk.blocks.get(block.cid) !== block)) state.base = state.base.map(({ cid }) => disk.blocks.get(cid)!)
  }

  #fold(name: string, replica: Replica): void {
    const { state } = replica
    try {
      state.base = fold(state.base, state.log)
      state.log = []
      this.#init.store.write([
        ...this.#replaced(name, replica, state.base, state.held.seq + 1, state.held.seq),
        metaOf(name, state.fence, state.held, 0)
      ])
      this.#releaseBlocks(replica)
    } catch (error) {
      this.#init.logger.error(`the log of ${name} cannot be compacted: ${(error as Error).message}`)
      this.#load(name)
    }
  }

  #changes(name: string, change: ReplicaChange): [string, Uint8Array | undefined][] {
    const replica = this.#replicas.get(name)!
    const { state, disk } = replica
    if (change.type === 'fence') return [metaOf(name, change.fence, state.held, state.log.length)]
    const { fence, held } = change
    if (change.type === 'append') {
      disk.last = held.seq
      const first = held.seq - change.entries.length + 1
      const entries = change.entries.map((e, i) => [logKey(name, first + i), e] as [string, Uint8Array])
      return [...entries, metaOf(name, fence, held, held.seq - disk.first + 1)]
    }
    const first = held.seq - change.log.length + 1
    return [
      ...this.#replaced(name, replica, change.base, first, held.seq),
      ...change.log.map((e, i) => [logKey(name, first + i), e] as [string, Uint8Array]),
      metaOf(name, fence, held, change.log.length)
    ]
  }

  #load(name: string): void {
    const { store } = this.#init
    const bytes = store.get(`m/${name}`)
    if (bytes === undefined) {
      this.#replicas.delete(name)
      return
    }
    const [fence, epoch, seq, length, format] = decodeValue(bytes, 'replica') as [number, number, number, number, unknown]
    checkFormatVersion(`the replica of ${name} in the state folder`, format, REPLICA_FORMAT)
    const log: Uint8Array[] = []
    for (let i = length - 1; i >= 0; i--) {
      const entry = store.get(logKey(name, seq - i))
      if (entry === undefined)
        throw new MalformedError(`change ${seq - i} of ${name} is missing from the state folder; delete the folder and join again`)
      log.push(entry)
    }
    const cids = decodeValue(store.get(`b/${name}`) ?? encodeValue([], 'snapshot'), 'snapshot')
    if (!Array.isArray(cids) || !cids.every(cid => typeof cid === 'string'))
      throw new MalformedError(`the state folder holds ${name} in an unsupported older format; delete the folder and join again`)
    const blocks = new Map(cids.map(cid => [cid, this.#block(name, cid)]))
    const disk = { blocks, first: seq - length + 1, last: seq }
    const base = cids.map(cid => blocks.get(cid)!)
    this.#replicas.set(name, { state: { fence, held: { epoch, seq }, base, log }, unwritten: 0, disk })
  }

  #block(name: string, cid: string, held?: Uint8Array): DiskBlock {
    const read = () => {
      const bytes = this.#init.store.get(blockKey(name, cid))
      if (bytes === undefined)
        throw new MalformedError(`a block of ${name} is missing from the state folder; delete the folder and join again`)
      return bytes
    }
    return new DiskBlock(cid, read, held)
  }

  /** Returns the writes that replace a replica's snapshot and delete its log, reusing stored blocks. The new log is `first` to `last`. */
  #replaced(name: string, replica: Replica, base: Snapshot, first: number, last: number): [string, Uint8Array | undefined][] {
    const { blocks: before, first: from, last: to } = replica.disk
    const blocks = new Map(base.map(({ cid, bytes }) => [cid, before.get(cid) ?? this.#block(name, cid, bytes)]))
    replica.disk = { blocks, first, last }
    const writes: [string, Uint8Array | undefined][] = []
    for (let seq = from; seq <= to; seq++) writes.push([logKey(name, seq), undefined])
    for (const [cid, block] of before) {
      if (blocks.has(cid)) continue
      block.hold()
      writes.push([blockKey(name, cid), undefined])
    }
    for (const { cid, bytes } of base) if (!before.has(cid)) writes.push([blockKey(name, cid), bytes])
    writes.push([`b/${name}`, encodeValue([...base.map(b => b.cid)], 'snapshot')])
    return writes
  }
}

function isLong(log: readonly Uint8Array[]): boolean {
  return log.length >= MAX_LOG_ENTRIES || log.reduce((sum, entry) => sum + entry.length, 0) > MAX_LOG_BYTES
}

function logKey(name: string, seq: number): string {
  return `l/${seq}/${name}`
}

function blockKey(name: string, cid: string): string {
  return `c/${cid}/${name}`
}

function metaOf(name: string, fence: number, held: Position, length: number): [string, Uint8Array] {
  return [`m/${name}`, encodeValue([fence, held.epoch, held.seq, length, REPLICA_FORMAT], 'replica')]
}
