import { ownCopy } from '../../common/index.ts'

/** The ownership record of a fenced actor or a partition for one epoch (ownership term). It is decided in that epoch's consensus register. */
export interface EpochRecord {
  epoch: number
  /** Peer id of the owner, or '' if the owner has given the actor up. */
  owner: string
  /** Identifies one run of the owner's process. A restarted node does not own its earlier epochs. */
  bootId: string
  /** The nodes that store the state in this epoch and decide the next epoch. */
  voters: string[]
  /** A majority of these has everything committed before this epoch. Empty for a new actor; equal to `voters` once those have it. */
  sources: string[]
  /** Whether the actor has a run loop, and must therefore be woken when its owner is gone. */
  runs: boolean
  /** Marks the record as the tombstone of an erased actor, which expires early. */
  erased?: boolean | undefined
  /** Marks a tombstone whose actor continues in its partition. */
  migrated?: boolean | undefined
  /** Only in a partition's record: for each voter and source, the epoch since which it has stored the partition without a break. */
  since?: Record<string, number> | undefined
  /** Only in a partition's record: the hashes of the addresses that had a record of their own and may not have been migrated yet. */
  inherited?: number[] | undefined
  /** Only in a partition's record: the sources are the survivors of a forced recovery, so an owner must read all of them. */
  forced?: boolean | undefined
}

/** A content-addressed part of a snapshot. */
export interface Block {
  cid: string
  bytes: Uint8Array
}

/** A state divided into blocks. It is empty if there is no state. */
export type Snapshot = readonly Block[]

/** A request from the owner of an epoch to a replica. `round` numbers the owner's requests. */
export type ReplicaRequest = { name: string; epoch: number; round: number } & (
  | { kind: 'read' }
  /** Appends the changes that follow `after`. The replica must have reached that position, and is in the owner's epoch afterwards. */
  | { kind: 'append'; after: Position; entries: Uint8Array[] }
  /** Replaces the replica with the whole state at `seq`, as a snapshot and the changes since. */
  | { kind: 'install'; seq: number; base: Snapshot; log: Uint8Array[] }
  /** Copies the state committed before this epoch. It keeps its old position, because it contains nothing from this epoch. */
  | { kind: 'copy'; held: Position; base: Snapshot; log: Uint8Array[] }
)

export type ReplicaReply = { name: string; epoch: number; round: number } & (
  | { kind: 'stored'; seq: number }
  /** The request's epoch has been superseded. `fence` is the lowest epoch that may write. */
  | { kind: 'fenced'; fence: number }
  /** The replica lacks earlier changes and needs the whole state. */
  | { kind: 'gap' }
  | { kind: 'state'; held: Position; base: Snapshot; log: Uint8Array[] }
  | { kind: 'copied' }
  /** A snapshot transfer in either direction is making progress, so the owner should not time out. */
  | { kind: 'wait' }
)

/** The position of a replica in the log. Positions are ordered by epoch first, then by sequence number. */
export interface Position {
  epoch: number
  seq: number
}

/** One node's replica of one actor's state. */
export interface ReplicaState {
  /** The lowest epoch that may still write. */
  fence: number
  held: Position
  base: Snapshot
  log: Uint8Array[]
}

export type ReplicaEvent =
  | { type: 'request'; from: string; request: ReplicaRequest }
  /** This node is about to give a Paxos promise in the register of `epoch`. From then on, no older epoch may write. */
  | { type: 'promise'; id: string; epoch: number }
  /** This node is neither a voter nor a source of the decided `epoch`, so its older state will never be read again. */
  | { type: 'forget'; epoch: number }
  /** Takes over another voter's fence, and its state if that is newer. Nothing is acknowledged, so it is like a delayed message. */
  | { type: 'merge'; other: ReplicaState }
  | { type: 'persisted'; id: number }
  /** The write failed. Replies that waited for it are dropped, and the executor reloads the replica from disk. */
  | { type: 'unpersisted'; id: number }

/** A change to write to disk. Changes must be written in order. */
export type ReplicaChange =
  | { type: 'fence'; fence: number }
  | { type: 'append'; fence: number; held: Position; entries: Uint8Array[] }
  | { type: 'install'; fence: number; held: Position; base: Snapshot; log: Uint8Array[] }

export type ReplicaEffect =
  | { type: 'persist'; id: number; change: ReplicaChange }
  | { type: 'reply'; to: string; reply: ReplicaReply }
  | { type: 'promised'; id: string; held: Position }
  /** The write failed, so the promise must not be given. */
  | { type: 'refused'; id: string }

/** The effects that wait for a disk write, by write id. All replicas of a node share this. */
export interface ReplicaWaiting {
  next: number
  after: Map<number, ReplicaEffect[]>
}

export function createReplica(): ReplicaState {
  return { fence: 0, held: { epoch: 0, seq: 0 }, base: [], log: [] }
}

export function laterThan(a: Position, b: Position): boolean {
  return a.epoch !== b.epoch ? a.epoch > b.epoch : a.seq > b.seq
}

/**
 * The replica's side of replication. It accepts changes from the newest epoch that it knows and rejects older epochs. It acknowledges only
 * what is on disk. A promise in an epoch's register fences all earlier epochs.
 */
export function replicaStep(s: ReplicaState, w: ReplicaWaiting, event: ReplicaEvent): ReplicaEffect[] {
  switch (event.type) {
    case 'persisted': {
      const then = w.after.get(event.id) ?? []
      w.after.delete(event.id)
      return then
    }
    case 'unpersisted': {
      const then = w.after.get(event.id) ?? []
      w.after.delete(event.id)
      // A pending promise is refused explicitly. An owner needs no reply, because it retransmits.
      return then.flatMap(effect => (effect.type === 'promised' ? [{ type: 'refused', id: effect.id }] : []))
    }
    case 'promise':
      // If the fence is already higher, this epoch has been decided. The promise is harmless then: the proposer finds the earlier vote.
      s.fence = Math.max(s.fence, event.epoch)
      return persist(w, { type: 'fence', fence: s.fence }, { type: 'promised', id: event.id, held: { ...s.held } })
    case 'forget':
      // With a higher fence, a later epoch may need this replica. The fence itself is kept, so that old owners are still rejected.
      if (s.fence > event.epoch || s.held.epoch === 0) return []
      s.fence = event.epoch
      return persist(w, replace(s, { epoch: 0, seq: 0 }, { base: [], log: [] }))
    case 'merge': {
      const { other } = event
      const raised = other.fence > s.fence
      s.fence = Math.max(s.fence, other.fence)
      if (laterThan(other.held, s.held)) return persist(w, replace(s, other.held, other))
      return raised ? persist(w, { type: 'fence', fence: s.fence }) : []
    }
    case 'request':
      return onRequest(s, w, event.from, event.request)
  }
}

function onRequest(s: ReplicaState, w: ReplicaWaiting, from: string, request: ReplicaRequest): ReplicaEffect[] {
  const { name, epoch, round } = request
  const reply = (rest: DistributiveOmit<ReplicaReply, 'name' | 'epoch' | 'round'>): ReplicaEffect => ({
    type: 'reply',
    to: from,
    reply: { name, epoch, round, ...rest } as ReplicaReply
  })
  if (epoch < s.fence) return [reply({ kind: 'fenced', fence: s.fence })]
  const raised = epoch > s.fence
  s.fence = epoch
  switch (request.kind) {
    case 'read': {
      const state = reply({ kind: 'state', held: { ...s.held }, base: s.base, log: [...s.log] })
      return raised ? persist(w, { type: 'fence', fence: s.fence }, state) : [state]
    }
    case 'append': {
      const { after, entries } = request
      // A replica from an older epoch must be at exactly the owner's starting position. Otherwise it may hold uncommitted changes.
      const fits = s.held.epoch === epoch ? after.seq <= s.held.seq : s.held.epoch === after.epoch && s.held.seq === after.seq
      if (!fits) {
        const gap = reply({ kind: 'gap' })
        return raised ? persist(w, { type: 'fence', fence: s.fence }, gap) : [gap]
      }
      const fresh = entries.slice(s.held.seq - after.seq).map(ownCopy)
      if (fresh.length === 0 && s.held.epoch === epoch) return persist(w, undefined, reply({ kind: 'stored', seq: s.held.seq }))
      s.log.push(...fresh)
      s.held = { epoch, seq: s.held.seq + fresh.length }
      const change: ReplicaChange = { type: 'append', fence: s.fence, held: { ...s.held }, entries: fresh }
      return persist(w, change, reply({ kind: 'stored', seq: s.held.seq }))
    }
    case 'install': {
      const { seq } = request
      // A delayed duplicate must not undo later changes.
      if (s.held.epoch === epoch && s.held.seq >= seq) return persist(w, undefined, reply({ kind: 'stored', seq: s.held.seq }))
      return persist(w, replace(s, { epoch, seq }, request), reply({ kind: 'stored', seq }))
    }
    case 'copy': {
      const copied = reply({ kind: 'copied' })
      if (laterThan(request.held, s.held)) return persist(w, replace(s, request.held, request), copied)
      return persist(w, raised ? { type: 'fence', fence: s.fence } : undefined, copied)
    }
  }
}

function replace(s: ReplicaState, held: Position, { base, log }: Pick<ReplicaState, 'base' | 'log'>): ReplicaChange {
  s.base = base
  s.log = log.map(ownCopy)
  s.held = { ...held }
  return { type: 'install', fence: s.fence, held: { ...held }, base, log: [...log] }
}

/** Emits the effects in `then` once this change and all earlier ones are on disk. */
function persist(w: ReplicaWaiting, change: ReplicaChange | undefined, ...then: ReplicaEffect[]): ReplicaEffect[] {
  const id = w.next++
  if (change === undefined) {
    // There is nothing new to write, but the reply may refer to a write that is still in progress.
    const last = [...w.after.keys()].at(-1)
    if (last === undefined) return then
    w.after.get(last)!.push(...then)
    return []
  }
  w.after.set(id, then)
  return [{ type: 'persist', id, change }]
}

type DistributiveOmit<T, K extends PropertyKey> = T extends unknown ? Omit<T, K> : never
