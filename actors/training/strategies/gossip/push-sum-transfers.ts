import { type Env, invariant, MAX_TRAINERS } from '../../../../common/index.ts'
import type { Range, StrategyEffect } from '../strategy.ts'
import { encodeGossip, type GossipMessage } from './push-sum-messages.ts'
import {
  clockOf,
  type GossipState,
  type IncomingShare,
  incomingId,
  outgoing,
  type PendingShare,
  parameters,
  pendingId,
  pick,
  recordPeerRound,
  sendableWeight,
  tooEarly
} from './push-sum-state.ts'

/** How often an unanswered message is repeated. */
export const RETRY_INTERVAL_MS = 1000
/** A share smaller than this multiple of the mean weight is not sent. It would have no effect, and further halving would underflow. */
const MIN_WEIGHT = 2 ** -40
/** The estimate of the mean weight follows the local weight over about this many shares. Peers' estimates pull it to the true mean. */
const MEAN_WINDOW = 16
/** The number of past senders and of reclaimed shares to remember. */
const MAX_REMEMBERED = 4 * MAX_TRAINERS

// --- Sending ---

/** Sends half of the weight to `to`, or all of it if this trainer is leaving. */
export function sendShare(state: GossipState, to: string | undefined, env: Env, effects: StrategyEffect[]): void {
  const leaves = state.phase === 'leaving'
  const weight = leaves ? state.weight : sendableWeight(state) / 2
  if (to === undefined || weight === 0) return
  // A joining trainer needs the parameters, however small the weight is.
  if (!leaves && !state.joiners.has(to) && weight < MIN_WEIGHT * state.mean) return
  state.mean += (state.weight - state.mean) / MEAN_WINDOW
  state.weight -= weight
  const { mean } = state
  state.pending = { share: state.nextShare++, attempt: 0, to, weight, clock: clockOf(state), mean, since: env.now, sending: true }
  effects.push({ type: 'copy', into: outgoing(state), from: parameters(state) })
  effects.push({ type: 'report', name: 'weight', value: state.weight })
  send(state, state.pending, effects)
}

function send(state: GossipState, pending: PendingShare, effects: StrategyEffect[]): void {
  pending.sending = true
  effects.push({ type: 'send', id: pendingId(state, pending), to: pending.to, range: outgoing(state) })
  offer(pending, effects)
}

function offer({ share, attempt, weight, clock, mean, to }: PendingShare, effects: StrategyEffect[]): void {
  sendMessage(to, { type: 'offer', share, attempt, weight, clock, mean }, effects)
  effects.push({ type: 'setTimer', id: 'offer', delay: RETRY_INTERVAL_MS })
}

/** Repeats an unanswered offer, in case a broken connection lost the transfer or a message. A share is merged only once. */
export function offerAgain(state: GossipState, effects: StrategyEffect[]): void {
  const { pending } = state
  if (pending === undefined) return
  if (pending.sending) {
    offer(pending, effects)
  } else {
    pending.attempt++
    send(state, pending, effects)
  }
}

/**
 * Merges the pending share back into this trainer, which preserves both Σw and Σw·x. If the receiver is alive and has merged the share
 * after all, it gives up that weight, and passes none of it on until then. Σw is then still exact, and Σw·x is off by the weight times the
 * distance between the share and the receiver's current parameters.
 */
export function takeBack(state: GossipState, env: Env, effects: StrategyEffect[]): void {
  invariant(state.pending, 'only a pending share is taken back')
  const { share, to, weight } = state.pending
  effects.push({ type: 'blend', into: parameters(state), from: outgoing(state), factor: weight / (state.weight + weight) })
  state.weight += weight
  state.takenBack.add(share)
  if (state.takenBack.size > MAX_REMEMBERED) state.takenBack.delete(state.takenBack.values().next().value!)
  sendMessage(to, { type: 'void', share }, effects)
  effects.push({ type: 'report', name: 'weight', value: state.weight })
  resolve(state, env, effects)
}

/**
 * Resets the estimated mean weight after a failure. The failed trainer may have held nearly all the weight, which would stop all sending.
 */
export function resetMeanAfterFailure(state: GossipState, before: readonly string[]): void {
  if (state.weight < MIN_WEIGHT * state.mean && before.some(name => !state.neighbours.includes(name))) state.mean = state.weight
}

/** Ends the pending share, which exactly one trainer now holds. This frees arena `outgoing` for the next share. */
function resolve(state: GossipState, env: Env, effects: StrategyEffect[]): void {
  const { pending } = state
  invariant(pending, 'only a pending share is resolved')
  if (pending.sending) effects.push({ type: 'cancel', id: pendingId(state, pending) })
  effects.push({ type: 'cancelTimer', id: 'offer' })
  state.pending = undefined
  proceed(state, env, effects)
}

/** If no share is pending, hands over a leaving trainer's weight or serves the next joining trainer. */
export function proceed(state: GossipState, env: Env, effects: StrategyEffect[]): void {
  if (state.pending !== undefined) return
  if (state.phase === 'leaving') {
    const owing = state.neighbours.some(name => state.unconfirmed.has(name))
    if (state.incoming.size > 0 || owing) return
    const willing = state.neighbours.filter(name => !state.refused.has(name))
    sendShare(state, pick(willing, env), env, effects)
    if (state.pending === undefined) state.phase = 'left'
  } else {
    const joiner = state.neighbours.find(name => state.joiners.has(name))
    if (joiner === undefined) return
    sendShare(state, joiner, env, effects)
    state.joiners.delete(joiner)
  }
}

// --- Receiving ---

/** Handles a message about a share. */
export function handleMessage(
  state: GossipState,
  from: string,
  message: GossipMessage & { share: number },
  env: Env,
  effects: StrategyEffect[]
): void {
  const { type, share } = message
  const mine = state.pending?.to === from && state.pending.share === share
  switch (type) {
    case 'offer':
      onOffer(state, from, message, effects)
      break
    case 'ack':
      sendMessage(from, { type: state.takenBack.has(share) ? 'void' : 'confirm', share }, effects)
      if (mine) resolve(state, env, effects)
      break
    case 'refuse':
      if (!mine) break
      if (state.phase === 'leaving') state.refused.add(from)
      takeBack(state, env, effects)
      break
    case 'confirm':
      if (state.unconfirmed.get(from)?.share !== share) break
      state.unconfirmed.delete(from)
      proceed(state, env, effects)
      break
    case 'void':
      onVoid(state, from, share, effects)
      proceed(state, env, effects)
  }
}

function onOffer(state: GossipState, from: string, message: GossipMessage & { type: 'offer' }, effects: StrategyEffect[]): void {
  const { share, attempt, weight, clock, mean } = message
  if (share <= (state.merged.get(from) ?? 0)) {
    sendMessage(from, { type: 'ack', share }, effects)
    return
  }
  // The previous share's `confirm` was lost, or the sender took that share back. Resolve it first; the sender will repeat this offer.
  const unconfirmed = state.unconfirmed.get(from)
  if (unconfirmed !== undefined) {
    sendMessage(from, { type: 'ack', share: unconfirmed.share }, effects)
    return
  }
  const known = state.incoming.get(from)
  if (known?.share === share && known.attempt === attempt) return
  if (known !== undefined) drop(state, from, known, effects)
  if (state.phase === 'leaving' || state.phase === 'left') {
    sendMessage(from, { type: 'refuse', share }, effects)
    return
  }
  if (state.incoming.size >= MAX_TRAINERS) return
  state.incoming.set(from, { share, attempt, weight, clock, mean })
  postReceives(state, effects)
}

/** Handles a completed transfer. @returns whether it was a share, which is now merged */
export function landed(state: GossipState, id: string, effects: StrategyEffect[]): boolean {
  const found = incomingBy(state, id)
  if (found === undefined) return false
  const [from, incoming] = found
  merge(state, from, incoming, effects)
  state.incoming.delete(from)
  remember(state.merged, from, incoming.share, MAX_REMEMBERED)
  remember(state.unconfirmed, from, { share: incoming.share, weight: incoming.weight }, MAX_TRAINERS)
  sendMessage(from, { type: 'ack', share: incoming.share }, effects)
  effects.push({ type: 'setTimer', id: 'ack', delay: RETRY_INTERVAL_MS })
  state.free.push(incoming.slot!)
  postReceives(state, effects)
  return true
}

function merge(state: GossipState, sender: string, { weight, clock, mean, slot }: IncomingShare, effects: StrategyEffect[]): void {
  const into = parameters(state)
  const from: Range = { arena: 'landing', offset: slot! * state.size, length: state.size }
  const staleness = Math.max(0, state.clock - clock)
  if (state.weight === 0) {
    effects.push({ type: 'copy', into, from })
  } else {
    const trust = state.rule.discount ? 1 / (1 + staleness / (state.neighbours.length + 1)) : 1
    effects.push({ type: 'blend', into, from, factor: (trust * weight) / (state.weight + weight) })
    if (state.rule.push === undefined) effects.push({ type: 'report', name: 'staleness', value: staleness })
    else if (state.rounds.staleness !== undefined) state.rounds.staleness++
  }
  state.mean = state.weight === 0 ? mean : (state.mean + mean) / 2
  state.weight += weight
  payDebt(state)
  if (state.rule.push === undefined) state.clock = Math.max(state.clock, clock)
  else recordPeerRound(state, sender, clock)
  effects.push({ type: 'report', name: 'weight', value: state.weight })
}

/** Repeats `ack` to the live senders that have not confirmed. A share from a sender that seems dead stays unconfirmed until it returns. */
export function acknowledgeAgain(state: GossipState, effects: StrategyEffect[]): void {
  const owed = state.neighbours.filter(name => state.unconfirmed.has(name))
  for (const from of owed) sendMessage(from, { type: 'ack', share: state.unconfirmed.get(from)!.share }, effects)
  if (owed.length > 0) effects.push({ type: 'setTimer', id: 'ack', delay: RETRY_INTERVAL_MS })
}

function onVoid(state: GossipState, from: string, share: number, effects: StrategyEffect[]): void {
  const incoming = state.incoming.get(from)
  if (incoming?.share === share) drop(state, from, incoming, effects)
  const unconfirmed = state.unconfirmed.get(from)
  if (unconfirmed?.share !== share) return
  state.unconfirmed.delete(from)
  state.debt += unconfirmed.weight
  payDebt(state)
  effects.push({ type: 'report', name: 'weight', value: state.weight })
}

function payDebt(state: GossipState): void {
  const paid = Math.min(state.debt, state.weight / 2)
  state.debt -= paid
  state.weight -= paid
}

/** Handles a failed transfer. The sender retries when its timer fires, so that a broken channel is not retried in a tight loop. */
export function failed(state: GossipState, id: string, effects: StrategyEffect[]): void {
  const { pending } = state
  if (pending !== undefined && pendingId(state, pending) === id) pending.sending = false
  const found = incomingBy(state, id)
  if (found !== undefined) drop(state, found[0], found[1], effects)
}

/** Drops a share that will not arrive. */
export function drop(state: GossipState, from: string, incoming: IncomingShare, effects: StrategyEffect[]): void {
  state.incoming.delete(from)
  if (incoming.slot === undefined) return
  effects.push({ type: 'cancel', id: incomingId(from, incoming) })
  state.free.push(incoming.slot)
  postReceives(state, effects)
}

/** Posts receives for the offered shares whose round has come, while slots are free. */
export function postReceives(state: GossipState, effects: StrategyEffect[]): void {
  for (const [from, incoming] of state.incoming) {
    if (state.free.length === 0) return
    if (incoming.slot !== undefined || tooEarly(state, incoming.clock)) continue
    incoming.slot = state.free.shift()!
    const into: Range = { arena: 'landing', offset: incoming.slot * state.size, length: state.size }
    effects.push({ type: 'receive', id: incomingId(from, incoming), from, into })
  }
}

function incomingBy(state: GossipState, id: string): [string, IncomingShare] | undefined {
  for (const entry of state.incoming) if (entry[1].slot !== undefined && incomingId(...entry) === id) return entry
  return undefined
}

export function sendMessage(to: string, message: GossipMessage, effects: StrategyEffect[]): void {
  effects.push({ type: 'message', to, body: encodeGossip(message) })
}

function remember<V>(map: Map<string, V>, key: string, value: V, limit: number): void {
  map.delete(key)
  map.set(key, value)
  if (map.size > limit) map.delete(map.keys().next().value!)
}
