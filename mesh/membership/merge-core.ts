import type { Env } from '../../common/index.ts'
import { compareIncarnations, MAX_EPOCH, MAX_INCARNATION, type MemberRecord, noBytes } from './record.ts'
import {
  type Change,
  isLive,
  type MemberEntry,
  type MembershipEffect,
  type MembershipMessage,
  type MembershipState,
  meshSize,
  pickLive,
  recordOf,
  type Suspicion,
  updateRecord
} from './state.ts'
import { suspicionTimeout } from './suspicion.ts'

/**
 * Merges one record into the view. A greater (epoch, incarnation) wins. If they are equal, left beats dead, dead beats suspect, and suspect
 * beats alive. Only the member itself increases its incarnation, so only it can refute a record.
 *
 * @param whole - whether the record comes from a full view or from the member itself. Such a record has addresses, so an unknown suspect
 *   can be added. A death in it only causes a suspicion, because both sides of a healed partition consider the other side dead.
 */
export function merge(s: MembershipState, record: MemberRecord, from: string, whole: boolean, env: Env, out: MembershipEffect[]): void {
  if (record.peer === s.self.peer) {
    refute(s, record, from, env, out)
    return
  }
  const m = s.members.get(record.peer)
  if (m === undefined) {
    if (record.state === 'alive' || (whole && record.state === 'suspect')) addMember(s, record, env, out)
    return
  }
  switch (record.state) {
    case 'alive':
      if (compareIncarnations(record, m) > 0) mergeAlive(s, m, record, env, out)
      break
    case 'suspect':
      mergeSuspect(s, m, record, record.by || from, env, out)
      break
    case 'dead':
      if ((whole && isLive(m.state)) || env.now < earliestVerdict(m.suspicion)) mergeSuspect(s, m, record, from, env, out)
      else if (compareIncarnations(record, m) >= 0 && isLive(m.state)) declareDead(s, m, record, env, out)
      break
    case 'left':
      if (record.epoch >= m.epoch && m.state !== 'left') mergeLeft(s, m, record, env, out)
      break
  }
}

/** Refutes a record about this node if it is wrong or newer than this node's own record. */
function refute(s: MembershipState, record: MemberRecord, from: string, env: Env, out: MembershipEffect[]): void {
  const { self } = s
  if (self.state === 'left') return
  const order = compareIncarnations(record, self)
  if (order < 0 || (order === 0 && record.state === 'alive')) return
  if (record.state === 'left' && record.epoch < self.epoch) return
  // A greater epoch comes from an earlier run whose clock was ahead. That, or a false leave notice, can only be refuted with a new epoch.
  if (record.epoch > self.epoch || record.state === 'left') advanceIncarnation(s, { epoch: record.epoch, incarnation: MAX_INCARNATION })
  else advanceIncarnation(s, record)
  if (record.state !== 'alive') s.health = Math.min(s.settings.healthMax, s.health + 1)
  gossipNow(s, self, env, out)
  send(s, from, { kind: 'news', records: [recordOf(self, true)] }, out)
}

/** Sets this node's (epoch, incarnation) to the next value after `current`. */
export function advanceIncarnation(s: MembershipState, current: { epoch: number; incarnation: number }): void {
  const { self } = s
  updateRecord(s, self, () => {
    const spent = current.incarnation >= MAX_INCARNATION
    self.epoch = spent ? Math.min(MAX_EPOCH, current.epoch + 1) : current.epoch
    self.incarnation = spent ? 0 : current.incarnation + 1
  })
}

function addMember(s: MembershipState, record: MemberRecord, env: Env, out: MembershipEffect[]): void {
  if (s.members.size + 1 >= s.settings.maxMembers && !evictOldest(s, out)) return
  const m: MemberEntry = {
    ...recordOf(record, true),
    state: 'dead',
    by: '',
    proof: noBytes,
    since: env.now,
    heard: Number.NEGATIVE_INFINITY,
    nextTry: 0
  }
  s.members.set(m.peer, m)
  updateRecord(s, m, () => {
    m.state = 'alive'
  })
  addToProbeCycle(s, m.peer, env)
  s.broadcasts.add(recordOf(m, true))
  notify(out, 'joined', m)
  if (record.state === 'suspect') mergeSuspect(s, m, record, record.by, env, out)
}

/** Inserts `peer` at a random position in the rest of the current probe cycle. */
function addToProbeCycle(s: MembershipState, peer: string, env: Env): void {
  const at = s.cursor + env.random.int(s.order.length - s.cursor + 1)
  s.order.push(peer)
  const last = s.order.length - 1
  s.order[last] = s.order[at]!
  s.order[at] = peer
}

function evictOldest(s: MembershipState, out: MembershipEffect[]): boolean {
  let oldest: MemberEntry | undefined
  for (const m of s.members.values()) {
    if (!isLive(m.state) && (oldest === undefined || m.since < oldest.since)) oldest = m
  }
  if (oldest === undefined) return false
  forget(s, oldest, out)
  return true
}

export function forget(s: MembershipState, m: MemberEntry, out: MembershipEffect[]): void {
  s.members.delete(m.peer)
  s.dead.delete(m.peer)
  s.broadcasts.drop(m.peer)
  notify(out, 'forgotten', m)
}

/** Applies an alive record that is newer than the stored one. */
function mergeAlive(s: MembershipState, m: MemberEntry, record: MemberRecord, env: Env, out: MembershipEffect[]): void {
  // Leaving is final for an epoch.
  if (m.state === 'left' && record.epoch === m.epoch) return
  const before = m.state
  const restarted = record.epoch !== m.epoch
  if (restarted && isLive(before)) {
    setState(s, m, 'dead', env)
    notify(out, 'dead', m)
  }
  const moved = !sameItems(m.addresses, record.addresses) || !sameItems(m.version, record.version)
  const wasLive = isLive(m.state)
  updateRecord(s, m, () => {
    m.epoch = record.epoch
    m.incarnation = record.incarnation
    m.addresses = record.addresses
    m.version = record.version
    m.proof = noBytes
  })
  setState(s, m, 'alive', env)
  if (!wasLive && !s.order.includes(m.peer)) addToProbeCycle(s, m.peer, env)
  s.broadcasts.add(recordOf(m, true))
  if (restarted || before === 'left') notify(out, 'joined', m)
  else if (before !== 'alive') notify(out, 'alive', m)
  else if (moved) notify(out, 'updated', m)
}

function mergeSuspect(s: MembershipState, m: MemberEntry, record: MemberRecord, by: string, env: Env, out: MembershipEffect[]): void {
  const order = compareIncarnations(record, m)
  if (order < 0 || (order === 0 && !isLive(m.state)) || m.state === 'left') return
  // The sender has seen a newer incarnation of the member than this node has.
  if (order > 0) mergeAlive(s, m, { ...record, addresses: m.addresses, version: m.version }, env, out)
  suspect(s, m, by, env, out)
}

/** Records that `by` suspects the member at its current incarnation. @returns false if that changes nothing */
export function suspect(s: MembershipState, m: MemberEntry, by: string, env: Env, out: MembershipEffect[]): boolean {
  const known = m.suspicion
  if (known !== undefined && (known.by.has(by) || known.by.size > s.settings.confirmations)) return false
  const suspicion: Suspicion = known ?? { start: env.now, by: new Set<string>(), refused: false, due: 0, defers: 0 }
  if (known === undefined) {
    setState(s, m, 'suspect', env)
    m.suspicion = suspicion
    s.suspects.add(m.peer)
  }
  suspicion.by.add(by)
  m.by = by
  setSuspicionDue(s, suspicion)
  if (by === s.self.peer) gossipNow(s, m, env, out)
  else s.broadcasts.add(recordOf(m, false))
  if (known === undefined) notify(out, 'suspect', m)
  return true
}

/** Sets the time of the verdict. One node's refused connection could be a firewall's doing, so it counts only with a confirmation. */
export function setSuspicionDue(s: MembershipState, suspicion: Suspicion): void {
  const confirmations = suspicion.by.size - 1
  const usual = suspicionTimeout(confirmations, meshSize(s), s.settings)
  const timeout = suspicion.refused && confirmations > 0 ? Math.min(usual, s.settings.refusedTimeout) : usual
  const due = Math.max(suspicion.start + timeout, earliestVerdict(suspicion))
  // A confirmation does not undo a postponement that a stall caused.
  suspicion.due = suspicion.defers > 0 ? Math.max(suspicion.due, due) : due
}

/** Postpones the verdict on a member, if it is a suspect. */
export function vouch(s: MembershipState, peer: string, until: number): void {
  const suspicion = s.members.get(peer)?.suspicion
  if (suspicion === undefined) return
  suspicion.vouchedUntil = Math.max(until, suspicion.vouchedUntil ?? until)
  setSuspicionDue(s, suspicion)
}

function earliestVerdict(suspicion: Suspicion | undefined): number {
  return suspicion?.vouchedUntil === undefined || suspicion.refused ? Number.NEGATIVE_INFINITY : suspicion.vouchedUntil
}

export function declareDead(
  s: MembershipState,
  m: MemberEntry,
  version: { epoch: number; incarnation: number },
  env: Env,
  out: MembershipEffect[]
): void {
  updateRecord(s, m, () => {
    m.epoch = version.epoch
    m.incarnation = version.incarnation
  })
  setState(s, m, 'dead', env)
  s.broadcasts.add(recordOf(m, false))
  notify(out, 'dead', m)
}

function mergeLeft(s: MembershipState, m: MemberEntry, record: MemberRecord, env: Env, out: MembershipEffect[]): void {
  updateRecord(s, m, () => {
    m.epoch = record.epoch
    m.incarnation = Math.max(m.incarnation, record.incarnation)
    m.proof = record.proof
  })
  setState(s, m, 'left', env)
  s.broadcasts.add(recordOf(m, true))
  notify(out, 'left', m)
}

function setState(s: MembershipState, m: MemberEntry, state: MemberEntry['state'], env: Env): void {
  updateRecord(s, m, () => {
    m.state = state
  })
  m.since = env.now
  if (state !== 'suspect') {
    delete m.suspicion
    m.by = ''
    s.suspects.delete(m.peer)
  }
  if (state === 'dead') {
    s.dead.add(m.peer)
    m.nextTry = env.now + s.settings.reconnectInterval
  } else s.dead.delete(m.peer)
  if (!isLive(state)) {
    const probe = s.probing.get(m.peer)
    if (probe !== undefined) s.probes.delete(probe)
    s.probing.delete(m.peer)
  }
}

/** Gossips an urgent record. It is queued like any other, and is also sent immediately to a few members and, for a suspicion, the suspect. */
export function gossipNow(s: MembershipState, about: MemberRecord, env: Env, out: MembershipEffect[]): void {
  s.broadcasts.add(recordOf(about, false))
  const record = recordOf(about, false)
  const to = pickLive(s, s.settings.fanout, env.random, peer => peer === about.peer)
  if (about.state === 'suspect') to.push(about.peer)
  for (const peer of to) send(s, peer, { kind: 'news', records: [record] }, out)
}

/** Sends a message with this node's epoch and incarnation in its header. */
export function send(s: MembershipState, to: string, part: MessagePart, out: MembershipEffect[]): void {
  const { epoch, incarnation } = s.self
  out.push({ type: 'send', to, message: { ...part, epoch, incarnation } })
}

type WithoutSender<M> = M extends unknown ? Omit<M, 'epoch' | 'incarnation'> : never
type MessagePart = WithoutSender<MembershipMessage>

export function notify(out: MembershipEffect[], change: Change, m: MemberRecord): void {
  out.push({ type: 'notify', change, member: recordOf(m, true) })
}

function sameItems<Item>(a: ArrayLike<Item> & Iterable<Item>, b: ArrayLike<Item>): boolean {
  return a.length === b.length && [...a].every((x, i) => x === b[i])
}
