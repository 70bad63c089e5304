import { checkFormatVersion, type Logger, MalformedError, UnreachableError } from '../../../common/index.ts'
import type { KeyValue } from '../../../mesh/index.ts'
import { decodeValue, encodeValue } from '../values.ts'
import {
  type Block,
  createReplica,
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

/** Format version of a replica on disk. It is the fifth element of its metadata, which release 0.1.0 neither writes nor reads. */
const REPLICA_FORMAT = 1
/** Changes after which a log is folded into its snapshot. */
export const FOLD = 128
/** Actors whose states one node keeps copies of. */
const MAX_REPLICAS = 200_000

/** The same of its bytes: with the changes of a moment more it must fit into a message. */
export const MAX_LOG = 512 * 1024
interface Copy {
  state: ReplicaState
  /** Changes given to the disk and not there yet. */
  unwritten: number
  /** When the next timer was due at a position. */
  timer?: { held: Position; due: number | undefined }
  /** What the disk holds of it once all that was given to it is there: blocks by id, and the changes from `first` on up to `last`. */
  disk: { blocks: Map<string, DiskBlock>; first: number; last: number }
}

/** A block that is read from disk when somebody asks for its bytes: copies of sleeping actors take no memory. */
class DiskBlock implements Block {
  readonly cid: string
  readonly #read: () => Uint8Array
  #held: Uint8Array | undefined

  /** @param held - its bytes, as long as the disk has them not */
  constructor(cid: string, read: () => Uint8Array, held?: Uint8Array) {
    this.cid = cid
    this.#read = read
    this.#held = held
  }

  get bytes(): Uint8Array {
    return this.#held ?? this.#read()
  }

  /** The disk is about to lose it, and somebody may still be about to send it. */
  hold(): void {
    this.#held ??= this.#read()
  }

  /** The disk has it. */
  release(): void {
    this.#held = undefined
  }
}

export interface ReplicasInit {
  store: KeyValue
  logger: Logger
  reply(to: string, reply: ReplicaReply): void
}

/** This node's copies of actors' states, on disk before it says that it has them. */
export class Replicas {
  readonly #init: ReplicasInit
  readonly #copies = new Map<string, Copy>()
  readonly #waiting: ReplicaWaiting = { next: 1, after: new Map() }
  readonly #promises = new Map<string, PromiseWithResolvers<Position>>()
  #queue: { name: string; id: number; change: ReplicaChange }[] = []
  #flush: NodeJS.Immediate | undefined
  #sequence = 0

  constructor(init: ReplicasInit) {
    this.#init = init
    for (const key of init.store.keys()) if (key.startsWith('m/')) this.#load(key.slice(2))
  }

  names(): string[] {
    return [...this.#copies.keys()]
  }

  /** What this node has of an actor's state, but for the latest changes. */
  base(name: string): Snapshot {
    return this.#copies.get(name)?.state.base ?? []
  }

  /** When the actor's next timer is due, milliseconds since 1970. */
  due(name: string): number | undefined {
    const copy = this.#copies.get(name)
    if (copy === undefined) return undefined
    const { base, log, held } = copy.state
    if (copy.timer?.held.epoch !== held.epoch || copy.timer.held.seq !== held.seq) {
      copy.timer = { held: { ...held }, due: undefined }
      try {
        copy.timer.due = nextDue(base, log)
      } catch (error) {
        // One unreadable state must not stop the timers of other actors.
        this.#init.logger.warn(`the timers of ${name} cannot be read: ${(error as Error).message}`)
      }
    }
    return copy.timer.due
  }

  request(from: string, request: ReplicaRequest): void {
    const copy = this.#copy(request.name)
    if (copy !== undefined) this.#step(request.name, copy, { type: 'request', from, request })
  }

  /** Closes the actor's state to all epochs before `epoch`. @returns how far this copy has come; rejects when the disk is full */
  promise(name: string, epoch: number): Promise<Position> {
    const copy = this.#copy(name)
    if (copy === undefined) return Promise.reject(new MalformedError(`${MAX_REPLICAS} states are kept here already`))
    const id = String(++this.#sequence)
    const waiting = Promise.withResolvers<Position>()
    this.#promises.set(id, waiting)
    this.#step(name, copy, { type: 'promise', id, epoch })
    return waiting.promise
  }

  /** Drops the state in a copy that the decided `epoch` does not need; that older epochs may not write stays. */
  forget(name: string, epoch: number): void {
    const copy = this.#copies.get(name)
    if (copy !== undefined) this.#step(name, copy, { type: 'forget', epoch })
  }

  /** Makes the least of an actor's copy: of an erased one hardly anything stays. */
  fold(name: string): void {
    const copy = this.#copies.get(name)
    if (copy !== undefined && copy.unwritten === 0 && copy.state.log.length > 0) this.#fold(name, copy)
  }

  /** There is no such actor any more: nothing of it stays. */
  drop(name: string): void {
    this.#write()
    const copy = this.#copies.get(name)
    if (copy === undefined) return
    this.#copies.delete(name)
    const { first, last } = copy.disk
    try {
      this.#init.store.write([...this.#replaced(name, copy, [], first, last), [`b/${name}`, undefined], [`m/${name}`, undefined]])
    } catch (error) {
      this.#init.logger.warn(`the copy of ${name} stays on disk: ${(error as Error).message}`)
    }
  }

  close(): void {
    clearImmediate(this.#flush)
    this.#write()
  }

  #copy(name: string): Copy | undefined {
    let copy = this.#copies.get(name)
    if (copy === undefined) {
      if (this.#copies.size >= MAX_REPLICAS) {
        this.#init.logger.warn(`no copy of ${name} is kept: ${MAX_REPLICAS} are kept here already`)
        return undefined
      }
      copy = { state: createReplica(), unwritten: 0, disk: { blocks: new Map(), first: 1, last: 0 } }
      this.#copies.set(name, copy)
    }
    return copy
  }

  #step(name: string, copy: Copy, event: ReplicaEvent): void {
    this.#carryOut(name, copy, replicaStep(copy.state, this.#waiting, event))
  }

  #carryOut(name: string, copy: Copy, effects: ReplicaEffect[]): void {
    for (const effect of effects) {
      switch (effect.type) {
        case 'persist':
          copy.unwritten++
          this.#queue.push({ name, id: effect.id, change: effect.change })
          // One write for all that comes within a turn of the event loop: a sync costs the same for one and for many.
          this.#flush ??= setImmediate(() => this.#write())
          break
        case 'reply':
          this.#init.reply(effect.to, effect.reply)
          break
        case 'promised':
          this.#promises.get(effect.id)?.resolve(effect.held)
          this.#promises.delete(effect.id)
          break
        case 'refused':
          this.#promises.get(effect.id)?.reject(new UnreachableError(`the copy of ${name} cannot be written`))
          this.#promises.delete(effect.id)
          break
      }
    }
  }

  #write(): void {
    this.#flush = undefined
    const queue = this.#queue
    if (queue.length === 0) return
    this.#queue = []
    const writes: [string, Uint8Array | undefined][] = []
    for (const { name, change } of queue) writes.push(...this.#changes(name, change))
    try {
      this.#init.store.write(writes)
    } catch (error) {
      this.#init.logger.error(`states of actors cannot be written: ${(error as Error).message}`)
      // What is not on disk must not be spoken of: the copies are what the disk says.
      for (const name of new Set(queue.map(q => q.name))) this.#load(name)
      for (const { name, id } of queue) this.#step(name, this.#copy(name)!, { type: 'unpersisted', id })
      return
    }
    for (const { name, id } of queue) {
      const copy = this.#copies.get(name)
      if (copy === undefined) continue
      copy.unwritten--
      this.#step(name, copy, { type: 'persisted', id })
      if (copy.unwritten > 0) continue
      if (isLong(copy.state.log)) this.#fold(name, copy)
      else this.#leave(copy)
    }
  }

  /** All of its snapshot is on disk: there it stays. */
  #leave({ state, disk }: Copy): void {
    for (const block of disk.blocks.values()) block.release()
    if (state.base.some(block => disk.blocks.get(block.cid) !== block)) state.base = state.base.map(({ cid }) => disk.blocks.get(cid)!)
  }

  #fold(name: string, copy: Copy): void {
    const { state } = copy
    try {
      state.base = fold(state.base, state.log)
      state.log = []
      this.#init.store.write([
        ...this.#replaced(name, copy, state.base, state.held.seq + 1, state.held.seq),
        metaOf(name, state.fence, state.held, 0)
      ])
      this.#leave(copy)
    } catch (error) {
      this.#init.logger.error(`the log of ${name} cannot be folded: ${(error as Error).message}`)
      this.#load(name)
    }
  }

  #changes(name: string, change: ReplicaChange): [string, Uint8Array | undefined][] {
    const copy = this.#copies.get(name)!
    const { state, disk } = copy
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
      ...this.#replaced(name, copy, change.base, first, held.seq),
      ...change.log.map((e, i) => [logKey(name, first + i), e] as [string, Uint8Array]),
      metaOf(name, fence, held, change.log.length)
    ]
  }

  #load(name: string): void {
    const { store } = this.#init
    const bytes = store.get(`m/${name}`)
    if (bytes === undefined) {
      this.#copies.delete(name)
      return
    }
    const [fence, epoch, seq, length, format] = decodeValue(bytes, 'copy') as [number, number, number, number, unknown]
    checkFormatVersion(`the replica of ${name} in the state folder`, format, REPLICA_FORMAT)
    const log: Uint8Array[] = []
    for (let i = length - 1; i >= 0; i--) {
      const entry = store.get(logKey(name, seq - i))
      if (entry === undefined)
        throw new MalformedError(`the state folder lacks change ${seq - i} of ${name}: delete the folder and join anew`)
      log.push(entry)
    }
    const cids = decodeValue(store.get(`b/${name}`) ?? encodeValue([], 'snapshot'), 'snapshot')
    if (!Array.isArray(cids) || !cids.every(cid => typeof cid === 'string'))
      throw new MalformedError(`the state folder holds ${name} as an older version wrote it: delete the folder and join anew`)
    const blocks = new Map(cids.map(cid => [cid, this.#block(name, cid)]))
    const disk = { blocks, first: seq - length + 1, last: seq }
    const base = cids.map(cid => blocks.get(cid)!)
    this.#copies.set(name, { state: { fence, held: { epoch, seq }, base, log }, unwritten: 0, disk })
  }

  #block(name: string, cid: string, held?: Uint8Array): DiskBlock {
    const read = () => {
      const bytes = this.#init.store.get(blockKey(name, cid))
      if (bytes === undefined) throw new MalformedError(`the state folder lacks a part of ${name}: delete the folder and join anew`)
      return bytes
    }
    return new DiskBlock(cid, read, held)
  }

  /** Puts a snapshot in the place of what the disk holds of a copy; blocks that are there already stay. The log is then from `first` to `last`. */
  #replaced(name: string, copy: Copy, base: Snapshot, first: number, last: number): [string, Uint8Array | undefined][] {
    const { blocks: before, first: from, last: to } = copy.disk
    const blocks = new Map(base.map(({ cid, bytes }) => [cid, before.get(cid) ?? this.#block(name, cid, bytes)]))
    copy.disk = { blocks, first, last }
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
  return log.length >= FOLD || log.reduce((sum, entry) => sum + entry.length, 0) > MAX_LOG
}

function logKey(name: string, seq: number): string {
  return `l/${seq}/${name}`
}

function blockKey(name: string, cid: string): string {
  return `c/${cid}/${name}`
}

function metaOf(name: string, fence: number, held: Position, length: number): [string, Uint8Array] {
  return [`m/${name}`, encodeValue([fence, held.epoch, held.seq, length, REPLICA_FORMAT], 'copy')]
}
