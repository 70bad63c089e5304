import { type CancelTimer, type Env, invariant, type SetTimer, type TimerEvent } from '../../common/index.ts'
import { readGroups } from './partitions/partition-core.ts'
import {
  type EpochRecord,
  laterThan,
  type Position,
  type ReplicaReply,
  type ReplicaRequest,
  type ReplicaState,
  type Snapshot
} from './replica-core.ts'

/** An unanswered request is retransmitted after this long. */
const RESEND_INTERVAL_MS = 250
/** The owner stops if no majority has answered within this time. */
const QUORUM_TIMEOUT_MS = 4000

/** The contents of one node's replica. */
export type Replica = Pick<ReplicaState, 'held' | 'base' | 'log'>

/** The state of an actor's owner, which may write for as long as its epoch is the newest. A round is one request to all voters. */
export interface OwnerState {
  name: string
  record: EpochRecord
  /** The owner first reads the committed state, then copies it to its own voters, and only then writes in its epoch. */
  phase: 'reading' | 'copying' | 'serving' | 'lost'
  /** The owner needs the replicas of a majority of each of these groups of nodes. */
  groups: string[][]
  /** The members of all `groups`. */
  sources: string[]
  /** The replicas that the sources have returned, by peer. */
  read: Map<string, Replica>
  /** The position of the state when this epoch began. */
  begun: Position
  /** The voters that have the state up to `begun`. */
  copied: Set<string>
  base: Snapshot
  log: Uint8Array[]
  seq: number
  /** This activation's first round. Replies to earlier rounds were meant for another activation. */
  first: number
  /** The latest round. */
  round: number
  /** The round that is waiting for a majority, or 0 if there is none. */
  open: number
  /** When the open round began, or a snapshot transfer last made progress. */
  asked: number
  /** The latest round that each voter has acknowledged, and the sequence number that it has stored. */
  acked: Map<string, { round: number; seq: number }>
  /** Pending commits, in order. */
  waiting: { id: number; seq: number; round: number }[]
  /** Whether a commit is waiting for a round that has not begun yet. */
  again: boolean
}

export type OwnerEvent =
  /** This node has become the owner of the epoch. */
  | { type: 'begin' }
  /** Begins from a replica that is known to have exactly the committed state, so that nothing has to be read or settled. */
  | { type: 'resume'; replica: Replica }
  | { type: 'reply'; from: string; reply: ReplicaReply }
  /** Commits a change. Without an entry, it confirms that the epoch is still the newest. Allowed only after `recovered`. */
  | { type: 'commit'; id: number; entry: Uint8Array | undefined }
  /** Commits a change that is too large for the log, as the resulting snapshot. */
  | { type: 'replace'; id: number; base: Snapshot }
  /** The first `entries` of the log were compacted into the snapshot. */
  | { type: 'folded'; base: Snapshot; entries: number }
  | TimerEvent

export type OwnerEffect =
  | { type: 'send'; to: string; request: ReplicaRequest }
  /** The actor may start from this state. A majority of its voters has it and will report it to the next owner. */
  | { type: 'recovered'; base: Snapshot; log: Uint8Array[] }
  | { type: 'safe'; id: number }
  /** `missing` are those of the `asked` nodes that did not answer. */
  | { type: 'lost'; reason: 'fenced' | 'no-quorum'; asked: number; missing: string[] }
  | SetTimer
  | CancelTimer

/** The id of the placeholder commit that moves the voters into the new epoch. Real commits are numbered from 1. */
const OPENING = 0

/** @param round - this node's last round in the same epoch, if there was one */
export function createOwner(name: string, record: EpochRecord, round = 0): OwnerState {
  const groups = isPartitioned(record) ? readGroups(record) : [record.sources]
  return {
    name,
    record,
    phase: 'reading',
    groups,
    sources: groups.length === 1 ? groups[0]! : [...new Set(groups.flat())],
    read: new Map(),
    begun: { epoch: 0, seq: 0 },
    copied: new Set(),
    base: [],
    log: [],
    seq: 0,
    first: round + 1,
    round: round + 1,
    open: 0,
    asked: 0,
    acked: new Map(),
    waiting: [],
    again: false
  }
}

/**
 * Returns the last round of an owner that can end cleanly. This node's next activation continues after it, in the same epoch. Returns
 * undefined while a commit is pending, because a replica may then hold an unacknowledged change that only a new epoch can resolve.
 */
export function lastRound(s: OwnerState): number | undefined {
  return s.phase === 'serving' && s.waiting.length === 0 ? s.round : undefined
}

/** Whether the owner can end cleanly, and a voter has stored everything that the owner has sent. */
export function isStoredBy(s: OwnerState, voter: string): boolean {
  if (lastRound(s) === undefined) return false
  const acked = s.acked.get(voter)
  return s.round === s.first || (acked !== undefined && acked.seq >= s.seq)
}

/** Whether the actor's voters are those of a partition. */
function isPartitioned(record: EpochRecord): boolean {
  return record.since !== undefined
}

export function quorum(voters: readonly string[]): number {
  return Math.floor(voters.length / 2) + 1
}

/**
 * The owner's side of replication. It reads the newest state from a majority of the sources, copies it to a majority of its own voters, and
 * then commits each change to a majority. One round is in flight at a time, and it batches all changes since the previous one.
 */
export function ownerStep(s: OwnerState, event: OwnerEvent, env: Pick<Env, 'now'>): OwnerEffect[] {
  if (s.phase === 'lost') return []
  const out: OwnerEffect[] = []
  switch (event.type) {
    case 'begin':
      s.asked = env.now
      if (s.record.sources.length === 0) serve(s, env, out)
      else sendRequests(s, out)
      return out
    case 'resume': {
      const { held, base, log } = event.replica
      Object.assign(s, { base, log: [...log], seq: held.seq, begun: held })
      serve(s, env, out)
      return out
    }
    case 'commit':
      if (event.entry !== undefined) {
        s.log.push(event.entry)
        s.seq++
      }
      return wait(s, event.id, env, out)
    case 'replace':
      s.base = event.base
      s.log = []
      s.seq++
      return wait(s, event.id, env, out)
    case 'folded':
      s.base = event.base
      s.log.splice(0, event.entries)
      return out
    case 'timer':
      if (s.phase === 'serving' && s.open === 0) return out
      if (env.now - s.asked > QUORUM_TIMEOUT_MS) return lose(s, 'no-quorum', out)
      sendRequests(s, out)
      return out
    case 'reply':
      if (event.reply.epoch === s.record.epoch && event.reply.round >= s.first) onReply(s, event.from, event.reply, env, out)
      return out
  }
}

function wait(s: OwnerState, id: number, env: Pick<Env, 'now'>, out: OwnerEffect[]): OwnerEffect[] {
  s.waiting.push({ id, seq: s.seq, round: s.round + 1 })
  if (s.open === 0 && s.phase === 'serving') beginRound(s, env, out)
  else s.again = true
  return out
}

function onReply(s: OwnerState, from: string, reply: ReplicaReply, env: Pick<Env, 'now'>, out: OwnerEffect[]): void {
  const votes = s.record.voters.includes(from)
  switch (reply.kind) {
    case 'fenced':
      if (reply.fence > s.record.epoch) lose(s, 'fenced', out)
      break
    case 'state':
      if (s.phase !== 'reading' || !s.sources.includes(from)) break
      s.read.set(from, reply)
      if (s.groups.every(group => group.filter(peer => s.read.has(peer)).length >= quorum(group))) adoptNewest(s, env, out)
      break
    case 'wait':
      s.asked = env.now
      break
    case 'copied':
      if (s.phase === 'copying' && votes) copied(s, [from], env, out)
      break
    case 'gap':
      if (s.phase === 'serving' && votes) out.push({ type: 'send', to: from, request: install(s) })
      break
    case 'stored': {
      if (s.phase !== 'serving' || !votes) break
      const known = s.acked.get(from)
      s.acked.set(from, { round: Math.max(reply.round, known?.round ?? 0), seq: Math.max(reply.seq, known?.seq ?? 0) })
      settle(s, env, out)
    }
  }
}

/** A majority of the sources has answered, so the newest of their replicas contains every committed change. */
function adoptNewest(s: OwnerState, env: Pick<Env, 'now'>, out: OwnerEffect[]): void {
  let best: Replica | undefined
  for (const read of s.read.values()) if (best === undefined || laterThan(read.held, best.held)) best = read
  invariant(best !== undefined, 'a majority of the sources has answered')
  const { held, base, log } = best
  Object.assign(s, { base, log: [...log], seq: held.seq, begun: held, phase: 'copying', asked: env.now })
  const { voters } = s.record
  const upToDate = voters.filter(peer => s.read.has(peer) && !laterThan(held, s.read.get(peer)!.held))
  s.read.clear()
  if (isPartitioned(s.record)) {
    // The next owner reads from these voters in any case, so nothing has to be copied first. A new actor has nothing to confirm either.
    for (const peer of upToDate) s.copied.add(peer)
    if (held.epoch === 0) serve(s, env, out)
    else enterEpoch(s, env, out)
  } else if (held.epoch === s.record.epoch && upToDate.length >= quorum(voters)) {
    // After an activation that ended cleanly, the voters are already in this epoch.
    serve(s, env, out)
  } else {
    copied(s, upToDate, env, out)
    if (s.phase === 'copying') sendRequests(s, out)
  }
}

function copied(s: OwnerState, peers: string[], env: Pick<Env, 'now'>, out: OwnerEffect[]): void {
  for (const peer of peers) s.copied.add(peer)
  if (s.copied.size >= quorum(s.record.voters)) enterEpoch(s, env, out)
}

/** Moves a majority into this epoch before the actor starts, so that the next owner is certain to find the state that it starts from. */
function enterEpoch(s: OwnerState, env: Pick<Env, 'now'>, out: OwnerEffect[]): void {
  s.phase = 'serving'
  s.waiting.unshift({ id: OPENING, seq: s.seq, round: s.round + 1 })
  beginRound(s, env, out)
}

function serve(s: OwnerState, env: Pick<Env, 'now'>, out: OwnerEffect[]): void {
  s.phase = 'serving'
  out.push({ type: 'cancelTimer', id: 'resend' }, { type: 'recovered', base: s.base, log: [...s.log] })
  if (s.waiting.length > 0) beginRound(s, env, out)
}

/** Begins the next round, which sends all new changes to the voters. */
function beginRound(s: OwnerState, env: Pick<Env, 'now'>, out: OwnerEffect[]): void {
  s.again = false
  s.open = ++s.round
  s.asked = env.now
  sendRequests(s, out)
}

/** Sends the current request to the nodes that have not answered it, and schedules a retransmission. */
function sendRequests(s: OwnerState, out: OwnerEffect[]): void {
  const { name, record, round, begun } = s
  const about = { name, epoch: record.epoch, round }
  if (s.phase === 'reading') {
    for (const to of s.sources) if (!s.read.has(to)) out.push({ type: 'send', to, request: { kind: 'read', ...about } })
  } else if (s.phase === 'copying') {
    const request: ReplicaRequest = { kind: 'copy', ...about, held: begun, base: s.base, log: [...s.log] }
    for (const to of record.voters) if (!s.copied.has(to)) out.push({ type: 'send', to, request })
  } else {
    for (const to of record.voters) {
      const known = s.acked.get(to)
      if (known !== undefined && known.round >= s.open) continue
      const after = known === undefined ? begun : { epoch: record.epoch, seq: known.seq }
      const first = s.seq - s.log.length
      // The actor may be passivated before a voter has reported a gap, so a voter that may lack the state gets it unasked.
      const mayLack = isPartitioned(record) && s.waiting[0]?.id === OPENING && !s.copied.has(to)
      if (after.seq < first || mayLack) out.push({ type: 'send', to, request: install(s) })
      else out.push({ type: 'send', to, request: { kind: 'append', ...about, after, entries: s.log.slice(after.seq - first) } })
    }
  }
  out.push({ type: 'setTimer', id: 'resend', delay: RESEND_INTERVAL_MS })
}

function install(s: OwnerState): ReplicaRequest {
  return { kind: 'install', name: s.name, epoch: s.record.epoch, round: s.round, seq: s.seq, base: s.base, log: [...s.log] }
}

/** Completes each pending commit once a majority has acknowledged its round and stored its change. */
function settle(s: OwnerState, env: Pick<Env, 'now'>, out: OwnerEffect[]): void {
  const needed = quorum(s.record.voters)
  const acks = [...s.acked.values()]
  while (s.waiting.length > 0) {
    const { id, seq, round } = s.waiting[0]!
    if (acks.filter(a => a.round >= round && a.seq >= seq).length < needed) break
    s.waiting.shift()
    out.push(id === OPENING ? { type: 'recovered', base: s.base, log: [...s.log] } : { type: 'safe', id })
  }
  if (s.open === 0 || acks.filter(a => a.round >= s.open).length < needed) return
  s.open = 0
  if (s.again || s.waiting.length > 0) beginRound(s, env, out)
  else out.push({ type: 'cancelTimer', id: 'resend' })
}

function lose(s: OwnerState, reason: 'fenced' | 'no-quorum', out: OwnerEffect[]): OwnerEffect[] {
  const asked = s.phase === 'reading' ? s.sources : s.record.voters
  const missing = asked.filter(peer => !hasAnswered(s, peer))
  out.push({ type: 'cancelTimer', id: 'resend' }, { type: 'lost', reason, asked: asked.length, missing })
  s.phase = 'lost'
  return out
}

function hasAnswered(s: OwnerState, peer: string): boolean {
  if (s.phase === 'reading') return s.read.has(peer)
  if (s.phase === 'copying') return s.copied.has(peer)
  return (s.acked.get(peer)?.round ?? 0) >= s.open
}
