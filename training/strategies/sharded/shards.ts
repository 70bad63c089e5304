// These rules keep a shard's updates apart while its owner changes:
//
// - An owner gives up a shard as soon as its successor queries it, so two connected trainers never both update it.
// - A previous owner keeps its master copy until a later owner has replied to it, because another takeover may interrupt the first.
// - A reply is a snapshot of the shard at one value of its clock. A trainer declines one that it does not expect, which frees its slot.
//
// With an outer optimizer, a shard's next owner keeps a copy of its momentum, which is at most a round old. With p trainers, that adds 1/p
// to the fetches.
import { otherTrainers } from '../../exchange/members.ts'
import type { ExchangeStrategy, Group, StrategyEffect, StrategyEvent } from '../../exchange/strategy.ts'
import type { Pacer, Push } from './pacer.ts'
import * as client from './shard-client.ts'
import { codingFloats, encodePush } from './shard-coding.ts'
import { decodeShard, sendShardMessage } from './shard-messages.ts'
import * as owner from './shard-owner.ts'
import { onRoundTimer } from './shard-rounds.ts'
import {
  auxOf,
  finishedSeq,
  intervalsOf,
  masterOf,
  maxShardSize,
  ownerOf,
  partsOf,
  replyArraysOf,
  ShardsState,
  type ShardVariant,
  slotFloats
} from './shard-state.ts'

/** How often an unanswered `hello`, `ended` or `leave`, and an idle trainer's `rest`, are repeated. */
const ANNOUNCE_INTERVAL_MS = 500

/**
 * Builds a parameter-server strategy in which the trainers themselves are the servers. The flat parameters are divided into shards, and
 * each shard is owned by the first trainer in rendezvous order. A trainer pushes each part of its gradient to its owner and gets the shard
 * back in the same exchange. The owner applies the strategy's rule and counts its updates in the shard's clock. A gradient carries the
 * clock of the copy that it was computed on.
 *
 * - Messages have 25 bytes; see shard-messages.ts. A request is repeated until it is answered, and is applied once, by the first owner that
 *   receives it.
 * - Join: the new trainer fetches all shards, sends `hello`, and takes over its shards, with the rule's arrays, from their previous owners.
 * - Leave: the trainer finishes its requests and sends `leave`. It exits when the next owners have taken over its shards in the same way.
 * - Failure of an owner: the next owner queries all trainers and continues from the newest fetched copy. This loses the updates since that
 *   fetch (at most one fetch interval of the trainer that fetched last), any incomplete sum of gradients, and the rule's arrays for the
 *   shard, unless they are `mirrored`. Pending requests go to the new owner. A gradient whose clock is ahead of the restored shard counts as staleness 0.
 * - Partition: each side owns all shards. After healing, the newest copy of each shard wins and the other side's updates to it are lost.
 * - With a codec, the client encodes its gradient shard by shard and the owners decode it. Replies are not compressed.
 * - A checkpoint holds the parameters, and the rule's arrays restart from zero.
 * - At the end, every trainer pushes its accumulated gradients. When all have done so, the owners apply any incomplete sums and every
 *   trainer fetches the shards, which are the final model.
 */
export function shards<O>(variant: ShardVariant<O>): ExchangeStrategy<ShardsState<O>> {
  return {
    name: variant.name,
    synchronous: false,
    rebuildsState: true,
    ownRules: variant.optimizer !== true,
    updateRule: variant.updateRule,

    create: options => new ShardsState(variant, options),

    arenas(state, { size }) {
      const sized = { ...state, size }
      const [pieces, replyArrays] = [variant.pieces ?? 1, replyArraysOf(state as ShardsState)]
      return {
        outgoing: pieces * size + (state.slots * replyArrays + 1) * maxShardSize(sized) + codingFloats(sized),
        landing: replyArrays * size + state.slots * pieces * slotFloats(sized),
        state: (2 + variant.aux + (variant.local ?? 0)) * size
      }
    },

    localSteps: ({ options }) => variant.every?.(options).push ?? 1,
    gathers({ options }, trainers) {
      const takesOwnSteps = variant.optimizer === true || (variant.every?.(options).push ?? 1) > 1
      return variant.gathers?.(options, trainers) ?? (takesOwnSteps ? trainers : 1)
    },

    step(state, event, { now }) {
      const s = state as ShardsState
      s.now = now
      const effects: StrategyEffect[] = []
      if (event.type === 'group') begin(s, event.group, event.step, effects)
      else if (event.type === 'peers') peers(s, event.alive, effects)
      else if (s.phase !== 'new' && s.phase !== 'frozen' && s.phase !== 'left') handleEvent(s, event, effects)
      if (s.phase !== 'new' && s.phase !== 'frozen' && s.phase !== 'left') {
        // Requests to this trainer's own shards are answered within the same call.
        do owner.serveRequests(s, effects)
        while (advance(s, effects))
      }
      return effects
    },

    settled: ({ phase, requests, ending, replies, awaited, owned }) =>
      phase === 'frozen' ||
      phase === 'left' ||
      (phase === 'leaving' && awaited.size === 0 && owned.size === 0) ||
      (phase === 'training' &&
        (ending === 'over' || (ending === 'no' && requests.length === 0)) &&
        replies.every(r => r.sending.size === 0)),
    // At the end, trainers have equal weights but their own running statistics. The final model weights those by each trainer's steps.
    checkpoint: ({ step }) => ({ weight: Math.min(Math.max(step, 1e-6), 1e6) }),
    restore: options => new ShardsState(variant, options)
  }
}

function begin(state: ShardsState, group: Group, step: number, effects: StrategyEffect[]): void {
  const { self, job, generation, members, rank } = group
  const size = group.size - (group.statistics ?? 0)
  if (state.neighbours.length === 0) state.neighbours = members.map(m => m.trainer).filter(name => name !== self)
  Object.assign(state, { self, job, generation, size, whole: group.size, step, requests: [], incoming: [], giving: new Map() })
  for (const { trainer } of members) if (trainer === self || state.neighbours.includes(trainer)) state.participants.add(trainer)
  state.freeReceiveSlots = Array.from({ length: state.slots }, (_, i) => i)
  state.replies = Array.from({ length: state.slots }, () => ({ sending: new Map() }))
  // Start the clocks at the number of updates that the initial members would have made by `step`, which is 0 for a joining trainer.
  const clock = members.length * Math.floor(step / intervalsOf(state).push)
  state.clocks = new Array(state.shards).fill(clock)
  const { parameters, fetched, local } = partsOf(state)
  for (const into of [fetched, ...local]) effects.push({ type: 'fill', into, value: 0 })
  if (rank < 0) {
    state.phase = 'joining'
    client.fetchAllShards(state, effects)
    return
  }
  state.phase = 'training'
  effects.push({ type: 'copy', into: fetched, from: parameters })
  // The initial members start with equal parameters, so no takeover is needed. The arrays of other owners' shards take no memory.
  for (let shard = 0; shard < state.shards; shard++) {
    if (ownerOf(state, shard) !== self) continue
    state.owned.set(shard, owner.freshOwned(state, shard, clock, state.participants))
    effects.push({ type: 'copy', into: masterOf(state, shard), from: partsOf(state, shard).parameters })
    for (const into of auxOf(state, shard)) effects.push({ type: 'fill', into, value: 0 })
  }
  compute(state, effects)
}

function compute(state: ShardsState, effects: StrategyEffect[]): void {
  state.isComputing = true
  effects.push({ type: 'compute', generation: state.generation, step: state.step + 1 })
}

function handleEvent(state: ShardsState, event: StrategyEvent, effects: StrategyEffect[]): void {
  switch (event.type) {
    case 'gradients':
      if (state.phase !== 'training' || event.generation !== state.generation || event.step !== state.step + 1) return
      if (!state.isComputing || state.ending !== 'no') return
      if (state.pacer === undefined) gradients(state, event.rate, effects)
      else pacedStep(state, state.pacer, event.samples, effects)
      break
    case 'idle':
      // The staleness bound must not wait for a trainer that has nothing to train.
      if (state.resting || state.variant.bound === undefined || state.phase !== 'training') break
      rest(state)
      announceIdle(state, effects)
      break
    case 'landed':
      if (!client.onReplyReceived(state, event.id) && !owner.onPushReceived(state, event.id)) owner.onHandoverReceived(state, event.id)
      break
    case 'sent':
      owner.onReplySent(state, event.id)
      client.onRequestSent(state, event.id)
      break
    case 'failed':
      owner.onPushFailed(state, event.id, effects)
      client.onRequestFailed(state, event.id)
      owner.onHandoverFailed(state, event.id, effects)
      break
    case 'message':
      handleMessage(state, event.from, event.body, effects)
      break
    case 'timer':
      if (event.id === 'again') client.retryRequests(state, effects)
      else if (event.id === 'greet') announceHello(state, effects)
      else if (event.id === 'rest') announceIdle(state, effects)
      else if (event.id === 'ended') announceEnded(state, effects)
      else if (event.id === 'leave') announceLeave(state, effects)
      else if (event.id.startsWith('give ')) owner.cancelHandovers(state, i => `give ${i.slot}` === event.id, effects)
      else if (event.id.startsWith('merge ')) onRoundTimer(state, Number(event.id.slice(6)))
      else if (event.id.startsWith('grace ')) state.owned.get(Number(event.id.slice(6)))?.grace?.onTimer()
      else if (event.id.startsWith('rebuild ')) owner.retryTakeover(state, Number(event.id.slice(8)), effects)
      break
    case 'freeze':
      state.phase = 'frozen'
      break
    case 'leave':
      if (state.phase !== 'training') state.phase = 'left'
      state.leaves = true
      end(state)
      break
    case 'drain':
      end(state)
  }
}

/** Takes the local step, then sends the push or fetch that is due. */
function gradients(state: ShardsState, rate: number, effects: StrategyEffect[]): void {
  const { variant, options } = state
  state.rate = rate
  const parts = partsOf(state)
  const { push, fetch } = intervalsOf(state)
  const mean: StrategyEffect = { type: 'divide', into: parts.outgoing[0]!, from: parts.gradients, by: parts.denominator }
  effects.push(...(variant.payload?.(options, parts) ?? [mean]))
  effects.push(...(variant.localStep?.(options, parts) ?? []))
  state.step++
  state.resting = false
  effects.push({ type: 'apply', step: state.step, scale: variant.optimizer === true ? 1 : 0 })
  state.isComputing = false
  if (state.step % push === 0) pushShards(state, state.step % fetch === 0 ? 'exchange' : 'push', client.allShards(state), effects)
  else if (state.step % fetch === 0) client.fetchAllShards(state, effects)
  else compute(state, effects)
}

function pushShards(state: ShardsState, kind: 'push' | 'exchange', pushes: Push[], effects: StrategyEffect[]): void {
  const { variant, options } = state
  const parts = pushes.length === state.shards ? [partsOf(state)] : pushes.map(({ shard }) => partsOf(state, shard))
  for (const own of parts) effects.push(...(variant.pushed?.(options, own) ?? []))
  encodePush(state, pushes, effects)
  client.requestShards(state, kind, pushes, effects)
}

/** Takes a local step with the job's optimizer. {@link advancePaced} does the rest. */
function pacedStep(state: ShardsState, pacer: Pacer, samples: number, effects: StrategyEffect[]): void {
  state.isComputing = false
  effects.push({ type: 'apply', step: ++state.step, scale: 1 })
  pacer.stepped(samples)
}

/** Begins the exchange that is due, and the next step unless that has to wait. @returns whether it sent a new request */
function advancePaced(state: ShardsState, pacer: Pacer, effects: StrategyEffect[]): boolean {
  const mayExchange = state.requests.length === 0 && (pacer.overlaps || !state.isComputing)
  const pushes = mayExchange ? pacer.due(state, effects) : []
  if (pushes.length > 0) pushShards(state, 'exchange', pushes, effects)
  if (!state.isComputing && (pacer.overlaps || state.requests.length === 0)) compute(state, effects)
  return pushes.length > 0
}

/** Starts the next step once all requests are complete. @returns whether it sent a new request */
function advance(state: ShardsState, effects: StrategyEffect[]): boolean {
  const isAnswered = client.complete(state)
  if (isAnswered) client.applyFetched(state, effects)
  if (state.pacer !== undefined && state.phase === 'training' && state.ending === 'no') return advancePaced(state, state.pacer, effects)
  if (state.requests.length > 0 || !(isAnswered || state.ending !== 'no')) return false
  if (state.ending === 'fetching') {
    state.ending = 'over'
    effects.push(copyFetchedModel(state))
  }
  if (state.ending !== 'no') return advanceEnding(state, effects)
  if (state.phase === 'joining') {
    state.phase = 'training'
    effects.push(copyFetchedModel(state))
    state.participants.add(state.self)
    state.unheard = new Set(state.neighbours)
    announceHello(state, effects)
    owner.takeOver(state, effects)
  }
  compute(state, effects)
  return false
}

/** Copies the fetched model into the parameters. */
const copyFetchedModel = ({ size }: ShardsState): StrategyEffect => ({
  type: 'copy',
  into: { arena: 'parameters', offset: 0, length: size },
  from: { arena: 'state', offset: size, length: size }
})

function handleMessage(state: ShardsState, from: string, body: Uint8Array, effects: StrategyEffect[]): void {
  const message = decodeShard(body)
  if (message === undefined || message.shard >= state.shards) return
  switch (message.type) {
    case 'push':
    case 'exchange':
    case 'fetch':
      owner.request(state, from, message, effects)
      break
    case 'reply':
      client.onReply(state, from, message, effects)
      break
    case 'missed':
      effects.push({ type: 'report', name: 'staleness', value: message.clock })
      break
    case 'declined':
      owner.onDeclined(state, from, message, effects)
      break
    case 'moved':
      client.onMoved(state, from, message, effects)
      owner.stopReplies(state, (to, { shard, seq }) => to === from && shard === message.shard && seq <= message.seq, effects)
      break
    case 'hello':
      if (state.phase === 'joining') {
        // All initial members may be gone, so the owners can only be derived from the trainers that announce themselves.
        addParticipant(state, from, effects)
        if (state.requests.length === 0) client.fetchAllShards(state, effects)
      }
      if (state.phase !== 'training') break
      if (message.value === 0) sendShardMessage(from, { type: 'hello', value: 1 }, effects)
      else state.unheard.delete(from)
      addParticipant(state, from, effects)
      break
    case 'rest':
      stopWaitingFor(state, from)
      break
    case 'ended':
      addParticipant(state, from, effects)
      owner.stopReplies(state, (to, { seq }) => to === from && seq <= message.seq, effects)
      peerEnded(state, from, message.value, effects)
      break
    case 'leave':
      if (message.value === 1) state.awaited.delete(from)
      else onPeerLeave(state, from, effects)
      break
    case 'query':
      addParticipant(state, from, effects)
      owner.onQuery(state, from, message.shard, effects)
      // The new owner may have joined after this trainer began to leave.
      if (state.phase === 'leaving' && state.neighbours.includes(from)) state.awaited.add(from)
      break
    case 'have':
      owner.onHave(state, from, message, effects)
      break
    case 'call':
      state.pacer?.called(message)
      break
    case 'give':
      owner.onGive(state, from, message, effects)
  }
}

/** Announces that this trainer participates, until every peer has answered. */
function announceHello(state: ShardsState, effects: StrategyEffect[]): void {
  if (state.phase !== 'training' || state.unheard.size === 0) return
  for (const name of state.unheard) sendShardMessage(name, { type: 'hello' }, effects)
  effects.push({ type: 'setTimer', id: 'greet', delay: ANNOUNCE_INTERVAL_MS })
}

function addParticipant(state: ShardsState, name: string, effects: StrategyEffect[]): void {
  if (state.participants.has(name) || state.leavers.has(name) || !state.neighbours.includes(name)) return
  state.participants.add(name)
  client.retryRequests(state, effects)
  if (state.phase === 'training') owner.takeOver(state, effects)
}

/** Handles a peer's leave. The next owners in rendezvous order take over its shards. */
function onPeerLeave(state: ShardsState, name: string, effects: StrategyEffect[]): void {
  if (!state.neighbours.includes(name)) return
  if (!state.leavers.has(name)) {
    state.leavers.add(name)
    state.participants.delete(name)
    state.unheard.delete(name)
    stopWaitingFor(state, name)
    if (state.phase === 'training') owner.takeOver(state, effects)
    client.retryRequests(state, effects)
  }
  const needed = [...state.owned.values()].some(({ rebuilding: r }) => r !== undefined && (r.asked.has(name) || r.best.from === name))
  if (!needed) sendShardMessage(name, { type: 'leave', value: 1 }, effects)
}

/** Announces that this trainer is idle. It repeats while that lasts, because owners change and messages may be lost. */
function announceIdle(state: ShardsState, effects: StrategyEffect[]): void {
  if (!state.resting || state.phase !== 'training' || state.ending !== 'no') return
  for (const name of state.participants) if (name !== state.self) sendShardMessage(name, { type: 'rest' }, effects)
  effects.push({ type: 'setTimer', id: 'rest', delay: ANNOUNCE_INTERVAL_MS })
}

function stopWaitingFor(state: ShardsState, name: string): void {
  for (const { progress } of state.owned.values()) progress.delete(name)
}

function peers(state: ShardsState, alive: string[], effects: StrategyEffect[]): void {
  state.neighbours = otherTrainers(alive, state.self)
  let lost = false
  const gone = (name: string) => name !== state.self && !state.neighbours.includes(name)
  for (const name of state.awaited) if (gone(name)) state.awaited.delete(name)
  for (const those of [state.participants, state.leavers]) for (const name of those) if (gone(name)) lost = those.delete(name)
  for (const { progress, answered, grace } of state.owned.values()) {
    grace?.forget(gone)
    for (const by of [progress, answered]) for (const name of by.keys()) if (gone(name)) by.delete(name)
  }
  // A trainer whose `hello` was lost has requests here without being a participant.
  for (const owned of state.owned.values()) owned.held = owned.held.filter(i => !gone(i.from))
  owner.cancelHandovers(state, i => gone(i.to), effects)
  owner.stopReplies(state, gone, effects)
  // A gradient that has already arrived is still applied.
  for (const i of [...state.incoming]) if (!i.received && gone(i.from)) owner.drop(state, i, effects)
  for (const name of state.unheard) if (!state.neighbours.includes(name)) state.unheard.delete(name)
  if (state.phase === 'new' || state.phase === 'frozen' || state.phase === 'left') return
  // Greet peers that are new or were presumed dead. Each side announces whether it participates.
  for (const name of state.neighbours) if (!state.participants.has(name) && !state.leavers.has(name)) state.unheard.add(name)
  announceHello(state, effects)
  if (lost) {
    for (const [shard, owned] of state.owned) {
      if (owned.rebuilding === undefined) continue
      for (const name of owned.rebuilding.asked) if (gone(name)) owned.rebuilding.asked.delete(name)
      if (!gone(owned.rebuilding.best.from)) owner.adoptNewestCopy(state, shard, effects)
      else if (state.phase === 'training') owner.abandonTakeover(state, shard, effects)
      else owner.stopWaitingForCopy(state, shard, effects)
    }
    if (state.phase === 'training') owner.takeOver(state, effects)
  }
  client.retryRequests(state, effects)
  if (state.phase === 'joining' && state.requests.length === 0) client.fetchAllShards(state, effects)
}

// --- Finishing and leaving ---

/** Stops training, because the executor or a peer has reported the end, or because this trainer is leaving. */
function end(state: ShardsState): void {
  if (state.phase === 'training' && state.ending === 'no') state.ending = 'pushing'
}

/** Advances the final phase as far as possible. Call it only while no request is pending. @returns whether it sent a request */
function advanceEnding(state: ShardsState, effects: StrategyEffect[]): boolean {
  const { step, participants, ended, self } = state
  if (state.ending === 'pushing') {
    state.ending = 'waiting'
    const pushes = state.pacer?.remaining(state) ?? (step % intervalsOf(state).push === 0 ? [] : client.allShards(state))
    if (pushes.length > 0) {
      pushShards(state, 'push', pushes, effects)
      return true
    }
  }
  if (state.leaves) {
    if (state.phase === 'training') leave(state, effects)
    return false
  }
  if (state.ending !== 'waiting') return false
  if (!ended.has(self)) {
    ended.add(self)
    rest(state)
    announceEnded(state, effects)
  }
  for (const name of participants) if (!ended.has(name)) return false
  state.ending = 'fetching'
  effects.push({ type: 'cancelTimer', id: 'ended' })
  client.fetchAllShards(state, effects)
  return true
}

/** Announces that this trainer's last gradient is delivered, to the peers that have not announced the same. */
function announceEnded(state: ShardsState, effects: StrategyEffect[]): void {
  for (const name of state.participants)
    if (!state.ended.has(name)) sendShardMessage(name, { type: 'ended', seq: finishedSeq(state) }, effects)
  if (state.ending === 'waiting') effects.push({ type: 'setTimer', id: 'ended', delay: ANNOUNCE_INTERVAL_MS })
}

/** Handles a peer's `ended` message. With `value` 0, the peer also asks whether this trainer has ended. */
function peerEnded(state: ShardsState, from: string, value: number, effects: StrategyEffect[]): void {
  state.ended.add(from)
  // The peer has stopped training, so no owner may wait for its next gradient.
  stopWaitingFor(state, from)
  end(state)
  if (value === 0 && state.ended.has(state.self)) sendShardMessage(from, { type: 'ended', seq: finishedSeq(state), value: 1 }, effects)
}

/** Asks the other trainers to take over this trainer's shards. All of its gradients are delivered by now. */
function leave(state: ShardsState, effects: StrategyEffect[]): void {
  const { participants, self } = state
  participants.delete(self)
  state.phase = participants.size === 0 ? 'left' : 'leaving'
  rest(state)
  state.awaited = new Set(participants)
  announceLeave(state, effects)
}

/** Keeps the owners, including future owners of this trainer's shards, from waiting for its next gradient. */
function rest(state: ShardsState): void {
  state.resting = true
  stopWaitingFor(state, state.self)
}

/**
 * Repeats `leave` until every peer has confirmed that it needs nothing more. A shard that none of them has asked for may belong to a trainer
 * that has just joined, so its query has until the next repetition to arrive.
 */
function announceLeave(state: ShardsState, effects: StrategyEffect[]): void {
  if (state.phase === 'leaving' && state.awaited.size === 0) state.phase = 'left'
  if (state.phase !== 'leaving') return
  for (const name of state.awaited) sendShardMessage(name, { type: 'leave' }, effects)
  effects.push({ type: 'setTimer', id: 'leave', delay: ANNOUNCE_INTERVAL_MS })
}
