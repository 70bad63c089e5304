import type { StrategyEffect } from '../strategy.ts'
import { requestAllShards } from './shard-client.ts'
import { encodePush } from './shard-coding.ts'
import { sendShardMessage } from './shard-messages.ts'
import { partsOf, type ShardsState } from './shard-state.ts'

/** How often the messages `ended` and `leave` are repeated until they are answered. */
const RETRY_INTERVAL_MS = 500

/** Stops training, because the executor or a peer has reported the end, or because this trainer is leaving. */
export function end(state: ShardsState): void {
  if (state.phase === 'training' && state.ending === 'no') state.ending = 'pushing'
}

/** Advances the final phase as far as possible. Call it only while no request is pending. @returns whether it sent a request */
export function advanceEnding(state: ShardsState, effects: StrategyEffect[]): boolean {
  const { variant, options, step, participants, ended, self } = state
  if (state.ending === 'pushing') {
    state.ending = 'waiting'
    if (step % variant.every(options).push !== 0) {
      effects.push(...(variant.pushed?.(options, partsOf(state)) ?? []))
      encodePush(state, effects)
      requestAllShards(state, 'push', effects)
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
  requestAllShards(state, 'fetch', effects)
  return true
}

/** Announces that this trainer's last gradient is delivered, to the peers that have not announced the same. */
export function announceEnded(state: ShardsState, effects: StrategyEffect[]): void {
  for (const name of state.participants) if (!state.ended.has(name)) sendShardMessage(name, { type: 'ended' }, effects)
  if (state.ending === 'waiting') effects.push({ type: 'setTimer', id: 'ended', delay: RETRY_INTERVAL_MS })
}

/** Handles a peer's `ended` message. With `value` 0, the peer also asks whether this trainer has ended. */
export function peerEnded(state: ShardsState, from: string, value: number, effects: StrategyEffect[]): void {
  state.ended.add(from)
  // The peer has stopped training, so no owner may wait for its next gradient.
  for (const { progress } of state.owned.values()) progress.delete(from)
  end(state)
  if (value === 0 && state.ended.has(state.self)) sendShardMessage(from, { type: 'ended', value: 1 }, effects)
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
  for (const { progress } of state.owned.values()) progress.delete(state.self)
}

/** Repeats `leave` until every peer has confirmed that it needs nothing more. */
export function announceLeave(state: ShardsState, effects: StrategyEffect[]): void {
  if (state.phase !== 'leaving' || state.awaited.size === 0) return
  for (const name of state.awaited) sendShardMessage(name, { type: 'leave' }, effects)
  effects.push({ type: 'setTimer', id: 'leave', delay: RETRY_INTERVAL_MS })
}
