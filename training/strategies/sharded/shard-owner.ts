import type { Range, StrategyEffect } from '../../exchange/strategy.ts'
import { GracePeriod } from './grace-period.ts'
import { piecesOfPush, receiveBuffersOf } from './shard-coding.ts'
import { type ShardCounters, type ShardMessage, sendShardMessage } from './shard-messages.ts'
import { advanceRound, awaitsMerge, markUpdated, mergeSum } from './shard-rounds.ts'
import {
  auxOf,
  copyOf,
  finishedSeq,
  type Incoming,
  landingOf,
  masterOf,
  mirrorAfter,
  type Owned,
  ownerOf,
  replyOf,
  type ShardsState,
  transferId,
  usableSlots,
  withMirror
} from './shard-state.ts'

/** The most pending requests at an owner. It allows one per trainer and shard, with as many again to spare for a faulty peer. */
const MAX_INCOMING = 65_536
/** The interval at which a new owner repeats `query` and `give`, and how often it tries each. */
const TAKEOVER_RETRY_MS = 1000
const QUERY_TRIES = 3
const GIVE_TRIES = 30

const emptyCounters = (): ShardCounters => ({ updates: 0, count: 0, last: new Map() })

/** @param initialMembers - the trainers that start together and therefore wait for one another from the first step on */
export function freshOwned(state: ShardsState, shard: number, clock: number, initialMembers: Iterable<string> = []): Owned {
  const progress = new Map(Array.from(initialMembers, name => [name, 0]))
  const owned: Owned = { clock, ...emptyCounters(), weight: 0, progress, answered: new Map(), held: [] }
  const grace = state.variant.grace?.(state.options) ?? 0
  if (grace !== 0) owned.grace = new GracePeriod(grace, `grace ${shard}`, state.now)
  return owned
}

/** Queues a push or a fetch from a peer or from this trainer itself. */
export function request(state: ShardsState, from: string, message: ShardMessage, effects: StrategyEffect[]): void {
  const { shard, seq, attempt } = message
  const owned = state.owned.get(shard)
  if (owned === undefined) {
    if (ownerOf(state, shard) !== state.self && from !== state.self) sendShardMessage(from, { type: 'moved', shard, seq, attempt }, effects)
    return
  }
  const same = (i: { from: string; seq: number; attempt: number }) => i.from === from && i.seq === seq && i.attempt === attempt
  const reply = transferId('r', 0, shard, seq, attempt, from)
  // Ignore a duplicate whose reply is delivered or pending. A second reply would never be received.
  if (owned.answered.get(from) === reply) return
  if (state.incoming.some(i => i.shard === shard && same(i)) || owned.held.some(same) || state.replies.some(r => r.sending.has(reply)))
    return
  // The client no longer expects replies to earlier requests or attempts, which would otherwise hold their slots forever.
  stopReplies(state, (to, old) => to === from && (old.seq < seq || old.shard === shard), effects)
  for (const old of state.incoming.filter(i => i.from === from && i.shard === shard)) {
    if (old.seq === seq && old.received && old.slot !== undefined) {
      // The gradient has already arrived, so only the reply uses the new attempt number.
      Object.assign(old, { attempt, wantsMirror: message.wantsMirror })
      return
    }
    // A client continues as soon as its push is delivered, which may be before it is applied.
    if (!(old.type === 'push' && old.received)) drop(state, old, effects)
  }
  owned.held = owned.held.filter(i => i.from !== from)
  if (state.incoming.length >= MAX_INCOMING) return
  state.incoming.push({ ...message, from, beganAt: state.now, slot: undefined, missing: new Set(), received: false })
}

/** Whether a request needs no transfer: it is a fetch, it is local, or this or the previous owner has already applied its gradient. */
function needsNoTransfer({ self }: ShardsState, { last }: Owned, { type, from, seq }: Incoming): boolean {
  return type === 'fetch' || from === self || seq <= (last.get(from) ?? 0)
}

/** Drops a request whose gradient will not arrive. */
export function drop(state: ShardsState, incoming: Incoming, effects: StrategyEffect[]): void {
  state.incoming.splice(state.incoming.indexOf(incoming), 1)
  const { slot, missing } = incoming
  if (slot === undefined) return
  state.freeReceiveSlots.push(slot)
  for (const id of missing) effects.push({ type: 'cancel', id })
}

export function onPushReceived(state: ShardsState, id: string): boolean {
  const found = state.incoming.find(i => i.missing.delete(id))
  if (found !== undefined && found.missing.size === 0) found.received = true
  return found !== undefined
}

export function onPushFailed(state: ShardsState, id: string, effects: StrategyEffect[]): void {
  for (const i of [...state.incoming]) if (i.missing.has(id)) drop(state, i, effects)
  freeReplySlot(state, id)
}

/** Cancels the replies that `which` selects, because their clients no longer expect them. */
export function stopReplies(
  state: ShardsState,
  which: (to: string, reply: { shard: number; seq: number }) => boolean,
  effects: StrategyEffect[]
): void {
  for (const { sending } of state.replies) {
    for (const [id, reply] of sending) {
      if (state.giving.has(id) || !which(reply.to, reply)) continue
      effects.push({ type: 'cancel', id })
      sending.delete(id)
    }
  }
}

export function onDeclined(state: ShardsState, from: string, { shard, seq, attempt }: ShardMessage, effects: StrategyEffect[]): void {
  const id = transferId('r', 0, shard, seq, attempt, from)
  if (!state.replies.some(({ sending }) => sending.has(id))) return
  effects.push({ type: 'cancel', id })
  freeReplySlot(state, id)
}

export function onReplySent(state: ShardsState, id: string): void {
  for (const { sending } of state.replies) {
    const { to, shard } = sending.get(id) ?? {}
    if (to !== undefined) state.owned.get(shard!)?.answered.set(to, id)
  }
  freeReplySlot(state, id)
}

/** Frees the slot of a reply. */
function freeReplySlot(state: ShardsState, id: string): void {
  state.giving.delete(id)
  for (const { sending } of state.replies) sending.delete(id)
}

/** Does all pending work as an owner: releases held replies, posts receives, applies the gradients that have arrived, and replies. */
export function serveRequests(state: ShardsState, effects: StrategyEffect[]): void {
  for (const [shard, owned] of state.owned) {
    const free = freeReply(state)
    if (free < 0) break
    if (owned.held.length > 0) release(state, shard, owned, free, effects)
  }
  postReceives(state, effects)
  for (const incoming of [...state.incoming]) {
    const owned = state.owned.get(incoming.shard)
    if (owned === undefined) drop(state, incoming, effects)
    else if (
      owned.rebuilding === undefined &&
      (incoming.received || (incoming.slot === undefined && needsNoTransfer(state, owned, incoming)))
    ) {
      // A reply is a snapshot of the shard at this moment, so it needs a free slot.
      const free = freeReply(state)
      if (free < 0) return
      handle(state, owned, incoming, free, effects)
      // A held reply or a last push causes no further event, and another push may need the slot that has just become free.
      if (owned.held.includes(incoming) || incoming.type === 'push') postReceives(state, effects)
    }
  }
}

function postReceives(state: ShardsState, effects: StrategyEffect[]): void {
  for (const i of state.incoming) {
    const owned = state.owned.get(i.shard)
    if (owned === undefined || owned.rebuilding !== undefined || i.slot !== undefined || needsNoTransfer(state, owned, i)) continue
    if (state.slots - state.freeReceiveSlots.length >= usableSlots(state)) break
    i.slot = state.freeReceiveSlots.pop()!
    for (const [id, into] of receiveBuffersOf(state, i, i.slot)) {
      i.missing.add(id)
      effects.push({ type: 'receive', id, from: i.from, into })
    }
  }
}

function handle(state: ShardsState, owned: Owned, incoming: Incoming, free: number, effects: StrategyEffect[]): void {
  const { shard, from, seq, type } = incoming
  const { variant } = state
  const fresh = type !== 'fetch' && seq > (owned.last.get(from) ?? 0)
  // A departed trainer's gradient is still applied, but the trainer gets no reply and is not waited for.
  const lives = from === state.self || state.neighbours.includes(from)
  const waits = lives && type !== 'push'
  const staleness = Math.max(0, owned.clock - incoming.clock)
  if (fresh && lives) tellStaleness(state, incoming, staleness, effects)
  if (variant.before && waits) answer(state, owned, [incoming], free, effects)
  if (fresh) {
    owned.last.set(from, seq)
    if (staleness <= state.maxStaleness) applyPush(state, owned, incoming, staleness, effects)
  } else if (type === 'push' && from !== state.self) {
    sendShardMessage(from, { type: 'reply', shard, seq, attempt: incoming.attempt, clock: owned.clock }, effects)
  }
  if (type === 'fetch' && incoming.value > 0) mergeSum(state, shard, owned, effects)
  // Do not wait for a trainer that is far behind after being idle. The reply tells it where the others are.
  const { progress } = owned
  const near = progress.size === 0 || seq >= Math.min(...progress.values()) - boundOf(state)
  if (lives && type !== 'fetch' && (near || progress.has(from))) progress.set(from, seq)
  if (incoming.slot !== undefined) state.freeReceiveSlots.push(incoming.slot)
  state.incoming.splice(state.incoming.indexOf(incoming), 1)
  if (variant.before || !waits) return
  if (fresh) owned.grace?.pushed(from, incoming.beganAt)
  owned.held.push(incoming)
  release(state, shard, owned, free, effects)
}

/** The trainer that has pushed reports the staleness. All shards get the same pushes, so the first stands for them and saves their messages. */
function tellStaleness(state: ShardsState, { from, shard }: Incoming, staleness: number, effects: StrategyEffect[]): void {
  if (shard !== 0) return
  if (from === state.self) effects.push({ type: 'report', name: 'staleness', value: staleness })
  else sendShardMessage(from, { type: 'missed', clock: staleness }, effects)
}

function applyPush(state: ShardsState, owned: Owned, incoming: Incoming, staleness: number, effects: StrategyEffect[]): void {
  const { shard, value: rate } = incoming
  const pieces = piecesOfPush(state, incoming, effects)
  owned.rate = rate
  owned.count++
  const { count, updates, clock } = owned
  const arrays = { master: masterOf(state, shard), aux: auxOf(state, shard), pieces, scratch: replyOf(state, shard, state.replies.length) }
  const rule = state.variant.arrived(state.options, {
    ...arrays,
    staleness,
    rate,
    trainers: state.participants.size,
    count,
    updates,
    clock
  })
  effects.push(...rule.effects)
  owned.weight += rule.weight ?? 0
  if (rule.updated) markUpdated(owned)
}

/** The index of a free reply slot, or −1 if all are in use. */
const freeReply = (state: ShardsState) => state.replies.findIndex((r, slot) => r.sending.size === 0 && slot < usableSlots(state))

const boundOf = ({ variant, options }: ShardsState) => variant.bound?.(options) ?? Number.POSITIVE_INFINITY

/** Replies, from a single snapshot, to all held requests that do not wait for a round, a grace period or the slowest trainer. */
function release(state: ShardsState, shard: number, owned: Owned, free: number, effects: StrategyEffect[]): void {
  const { progress } = owned
  const hasRounds = state.variant.quorum !== undefined
  advanceRound(state, shard, owned, effects)
  advanceGrace(state, shard, owned, effects)
  const most = Math.min(...progress.values()) + boundOf(state)
  const ready = owned.held.filter(i => {
    if (i.type === 'fetch') return true
    if (hasRounds) return !awaitsMerge(owned, i)
    return !owned.grace?.holds(i.from) && (progress.get(i.from) ?? 0) <= most
  })
  owned.held = owned.held.filter(i => !ready.includes(i))
  if (ready.length > 0) answer(state, owned, ready, free, effects)
}

function advanceGrace(state: ShardsState, shard: number, { grace }: Owned, effects: StrategyEffect[]): void {
  if (grace === undefined) return
  const trainers = state.ending === 'no' ? [...state.participants] : []
  const arriving = state.incoming.filter(i => i.shard === shard && i.type === 'exchange')
  grace.advance(trainers, new Map(arriving.map(i => [i.from, i.beganAt])), state.now, effects)
}

function answer(state: ShardsState, owned: Owned, to: Incoming[], free: number, effects: StrategyEffect[]): void {
  const { shard } = to[0]!
  const master = masterOf(state, shard)
  const range = replyOf(state, shard, free)
  if (to.some(i => i.from !== state.self)) effects.push({ type: 'copy', into: range, from: master })
  if (to.some(i => i.wantsMirror)) effects.push({ type: 'copy', into: mirrorAfter(range), from: auxOf(state, shard)[0]! })
  for (const { from, seq, attempt, wantsMirror } of to) {
    owned.grace?.answered(from, state.now)
    if (from === state.self) {
      effects.push({ type: 'copy', into: landingOf(state, shard), from: master })
      const request = state.requests.find(r => r.shard === shard && r.attempt === attempt)
      if (request !== undefined) Object.assign(request, { received: true, clock: owned.clock })
      continue
    }
    const id = transferId('r', 0, shard, seq, attempt, from)
    state.replies[free]!.sending.set(id, { to: from, shard, seq })
    const behind = owned.progress.has(from) ? 0 : Math.max(0, ...[...owned.progress.values()].map(turn => turn - 1))
    sendShardMessage(from, { type: 'reply', shard, seq, attempt, clock: owned.clock, value: behind }, effects)
    effects.push({ type: 'send', id, to: from, range: withMirror(range, wantsMirror) })
  }
}

// --- Ownership transfer ---

const handoverId = (piece: number, shard: number, from: string, to: string) => `o${piece}.${shard}.${from}>${to}`

/** Starts to take over every shard that is now assigned to this trainer and of which it has no current master copy. */
export function takeOver(state: ShardsState, effects: StrategyEffect[]): void {
  for (let shard = 0; shard < state.shards; shard++) {
    if (ownerOf(state, shard) !== state.self || (state.owned.has(shard) && !isStale(state, shard))) continue
    const owned = freshOwned(state, shard, 0)
    const asked = new Set([...state.participants, ...state.leavers].filter(name => name !== state.self))
    owned.rebuilding = { asked, best: { from: state.self, ...newestCopy(state, shard) }, again: 0 }
    if (answered(state) > 0) owned.progress.set(state.self, answered(state))
    cancelHandovers(state, i => i.shard === shard, effects)
    state.owned.set(shard, owned)
    for (const name of asked) sendShardMessage(name, { type: 'query', shard }, effects)
    effects.push({ type: 'setTimer', id: `rebuild ${shard}`, delay: TAKEOVER_RETRY_MS, awaitsTransfers: true })
    adoptNewestCopy(state, shard, effects)
  }
}

/** Whether this trainer's master copy from an earlier ownership is older than the copy that it has fetched from a later owner. */
function isStale({ owned, clocks }: ShardsState, shard: number): boolean {
  const held = owned.get(shard)
  return held !== undefined && held.rebuilding === undefined && (clocks[shard] ?? 0) > held.clock
}

/** The sequence number of this trainer's last answered request, or 0 if owners should not wait for it. */
const answered = (state: ShardsState) => (state.resting ? 0 : finishedSeq(state))

/** Tells a new owner which copy this trainer has. A previous owner gives up the shard at once, so that two owners never apply updates. */
export function onQuery(state: ShardsState, from: string, shard: number, effects: StrategyEffect[]): void {
  const owned = state.owned.get(shard)
  if (owned !== undefined && owned.rebuilding === undefined && !isStale(state, shard)) retire(state, shard, owned, effects)
  const copy = newestCopy(state, shard)
  sendShardMessage(from, { type: 'have', shard, seq: answered(state), ...copy, value: Number(copy.account !== undefined) }, effects)
  // The sender also queries the trainer whose takeover it replaces, which then no longer receives.
  cancelHandovers(state, i => i.shard === shard && i.to !== from, effects)
  if (owned === undefined) return
  for (const id of owned.rebuilding?.giving ?? []) effects.push({ type: 'cancel', id })
  for (const { from: client, seq, attempt } of owned.held) {
    if (client !== state.self) sendShardMessage(client, { type: 'moved', shard, seq, attempt }, effects)
  }
  state.owned.delete(shard)
}

function retire(state: ShardsState, shard: number, owned: Owned, effects: StrategyEffect[]): void {
  // The weights of an open round do not move to the new owner.
  if (state.variant.quorum !== undefined) mergeSum(state, shard, owned, effects)
  if (state.variant.mirrored) state.mirrors.add(shard)
  const { clock, updates, count } = owned
  const last = new Map([...owned.last].filter(([name]) => state.participants.has(name)))
  state.retired.set(shard, { clock, account: { updates, count, last } })
}

/** Describes this trainer's master copy of a shard that it does not own, or else its fetched copy. */
function newestCopy({ retired, clocks }: ShardsState, shard: number): { clock: number; account?: ShardCounters } {
  return retired.get(shard) ?? { clock: clocks[shard] ?? 0 }
}

export function onHave(state: ShardsState, from: string, { shard, seq, clock, account }: ShardMessage, effects: StrategyEffect[]): void {
  const { rebuilding, progress } = state.owned.get(shard) ?? {}
  if (rebuilding === undefined || rebuilding.giving !== undefined || !rebuilding.asked.delete(from)) return
  if (seq > 0) progress!.set(from, seq)
  const { best } = rebuilding
  const [whole, before] = [account !== undefined, best.account !== undefined]
  // The newest copy wins. A master copy has the rule's arrays too, but it may be outdated, so it only wins ties.
  if (clock > best.clock || (clock === best.clock && whole && !before)) rebuilding.best = { from, clock, ...(whole ? { account } : {}) }
  adoptNewestCopy(state, shard, effects)
}

/** Adopts the newest known copy once all trainers have answered, or immediately if `waitForAll` is false. */
export function adoptNewestCopy(state: ShardsState, shard: number, effects: StrategyEffect[], waitForAll = true): void {
  const owned = state.owned.get(shard)
  const rebuilding = owned?.rebuilding
  if (owned === undefined || rebuilding === undefined || rebuilding.giving !== undefined) return
  if (waitForAll && rebuilding.asked.size > 0) return
  effects.push({ type: 'cancelTimer', id: `rebuild ${shard}` })
  const { best } = rebuilding
  const whole = best.account !== undefined
  Object.assign(owned, { clock: best.clock }, best.account ?? emptyCounters())
  state.retired.delete(shard)
  if (!whole) resetArrays(state, shard, effects)
  if (best.from === state.self) {
    if (!whole) effects.push({ type: 'copy', into: masterOf(state, shard), from: copyOf(state, shard) })
    owned.rebuilding = undefined
    return
  }
  const into = whole ? [masterOf(state, shard), ...auxOf(state, shard)] : [masterOf(state, shard)]
  if (whole) state.mirrors.delete(shard)
  rebuilding.giving = new Set()
  into.forEach((range, piece) => {
    const id = handoverId(piece, shard, best.from, state.self)
    rebuilding.giving!.add(id)
    effects.push({ type: 'receive', id, from: best.from, into: range })
  })
  sendShardMessage(best.from, { type: 'give', shard, value: whole ? 1 : 0 }, effects)
  effects.push({ type: 'setTimer', id: `rebuild ${shard}`, delay: TAKEOVER_RETRY_MS, awaitsTransfers: true })
}

/** Starts the rule's arrays from zero, except for a mirror of the previous owner's. */
function resetArrays(state: ShardsState, shard: number, effects: StrategyEffect[]): void {
  for (const into of auxOf(state, shard).slice(state.mirrors.has(shard) ? 1 : 0)) effects.push({ type: 'fill', into, value: 0 })
}

export function onGive(state: ShardsState, to: string, { shard, value }: ShardMessage, effects: StrategyEffect[]): void {
  if (state.owned.has(shard) || [...state.giving.values()].some(i => i.shard === shard && i.to === to)) return
  // A trainer whose takeover has been replaced may have asked after the owner's query. It no longer receives, and would keep its slot.
  if (ownerOf(state, shard) === to) cancelHandovers(state, i => i.shard === shard, effects)
  const send = (piece: number, range: Range, slot?: number) => {
    const id = handoverId(piece, shard, state.self, to)
    state.giving.set(id, { to, shard, slot })
    effects.push({ type: 'send', id, to, range })
    return id
  }
  if (value === 1) {
    for (const [piece, range] of [masterOf(state, shard), ...auxOf(state, shard)].entries()) send(piece, range)
    return
  }
  // The next fetch overwrites the fetched copy, so send a snapshot. If no slot becomes free, the new owner falls back on its own copy.
  const free = freeReply(state)
  if (free < 0) return
  const range = replyOf(state, shard, free)
  effects.push({ type: 'copy', into: range, from: copyOf(state, shard) })
  state.replies[free]!.sending.set(send(0, range, free), { to, shard, seq: 0 })
  // By this time the new owner has fallen back on its own copy, and the slot would otherwise stay in use forever.
  effects.push({ type: 'setTimer', id: `give ${free}`, delay: (GIVE_TRIES + 2) * TAKEOVER_RETRY_MS, awaitsTransfers: true })
}

/** Cancels the handovers that `which` selects, because the new owner is gone, has given up, or is this trainer itself. */
export function cancelHandovers(
  state: ShardsState,
  which: (giving: { to: string; shard: number; slot: number | undefined }) => boolean,
  effects: StrategyEffect[]
): void {
  for (const [id, giving] of state.giving) {
    if (!which(giving)) continue
    effects.push({ type: 'cancel', id })
    freeReplySlot(state, id)
  }
}

export function onHandoverReceived(state: ShardsState, id: string): boolean {
  for (const owned of state.owned.values()) {
    if (!owned.rebuilding?.giving?.delete(id)) continue
    if (owned.rebuilding.giving.size === 0) owned.rebuilding = undefined
    return true
  }
  return false
}

/** Handles a failed transfer of a shard that this trainer is taking over. */
export function onHandoverFailed(state: ShardsState, id: string, effects: StrategyEffect[]): void {
  for (const [shard, { rebuilding }] of state.owned) if (rebuilding?.giving?.has(id)) stopWaitingForCopy(state, shard, effects)
}

/** Repeats a takeover's `query` or `give`, since a message may have been lost. After too many tries, it stops waiting. */
export function retryTakeover(state: ShardsState, shard: number, effects: StrategyEffect[]): void {
  const { rebuilding } = state.owned.get(shard) ?? {}
  if (rebuilding === undefined) return
  if (++rebuilding.again >= (rebuilding.giving === undefined ? QUERY_TRIES : GIVE_TRIES)) {
    stopWaitingForCopy(state, shard, effects)
    return
  }
  const { giving, asked, best } = rebuilding
  if (giving !== undefined) sendShardMessage(best.from, { type: 'give', shard, value: best.account === undefined ? 0 : 1 }, effects)
  else for (const name of asked) sendShardMessage(name, { type: 'query', shard }, effects)
  effects.push({ type: 'setTimer', id: `rebuild ${shard}`, delay: TAKEOVER_RETRY_MS, awaitsTransfers: true })
}

/** Gives up a takeover whose chosen copy is lost, so that {@link takeOver} asks for the newest of the remaining ones. */
export function abandonTakeover(state: ShardsState, shard: number, effects: StrategyEffect[]): void {
  for (const id of state.owned.get(shard)?.rebuilding?.giving ?? []) effects.push({ type: 'cancel', id })
  state.owned.delete(shard)
}

/** Stops waiting during a takeover. If the chosen copy did not arrive, this trainer uses its own. */
export function stopWaitingForCopy(state: ShardsState, shard: number, effects: StrategyEffect[]): void {
  const { rebuilding } = state.owned.get(shard) ?? {}
  if (rebuilding === undefined) return
  for (const id of rebuilding.giving ?? []) effects.push({ type: 'cancel', id })
  if (rebuilding.giving !== undefined) {
    rebuilding.giving = undefined
    rebuilding.best = { from: state.self, clock: state.clocks[shard] ?? 0 }
  }
  adoptNewestCopy(state, shard, effects, false)
}
