import type { StrategyEffect } from '../strategy.ts'
import { ask } from './shard-client.ts'
import { encodePush } from './shard-coding.ts'
import { tellShard } from './shard-messages.ts'
import { partsOf, type ShardsState } from './shard-state.ts'

/** Who has not said that it ended is asked again after this long, ms. */
const AGAIN = 500

/** The epochs are over, as the driver says or a peer: nothing more is trained. */
export function end(state: ShardsState): void {
  if (state.phase === 'training' && state.ending === 'no') state.ending = 'pushing'
}

/** Goes on with the end as far as it can; no request is under way. @returns whether it asked for something */
export function goOnEnding(state: ShardsState, effects: StrategyEffect[]): boolean {
  const { variant, options, step, taking, ended, self } = state
  if (state.ending === 'pushing') {
    state.ending = 'waiting'
    if (step % variant.every(options).push !== 0) {
      effects.push(...(variant.pushed?.(options, partsOf(state)) ?? []))
      encodePush(state, effects)
      ask(state, 'push', effects)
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
    askWhoEnded(state, effects)
  }
  for (const name of taking) if (!ended.has(name)) return false
  state.ending = 'fetching'
  effects.push({ type: 'cancelTimer', id: 'ended' })
  ask(state, 'fetch', effects)
  return true
}

/** Says that the own last gradient is with its owners, to those that have not said so of theirs. */
export function askWhoEnded(state: ShardsState, effects: StrategyEffect[]): void {
  for (const name of state.taking) if (!state.ended.has(name)) tellShard(name, { type: 'ended' }, effects)
  if (state.ending === 'waiting') effects.push({ type: 'setTimer', id: 'ended', delay: AGAIN })
}

/** A peer has ended, and with `value` 0 asks whether this trainer has. */
export function peerEnded(state: ShardsState, from: string, value: number, effects: StrategyEffect[]): void {
  state.ended.add(from)
  // it will train no more: nobody is to wait for its next gradient
  for (const { progress } of state.owned.values()) progress.delete(from)
  end(state)
  if (value === 0 && state.ended.has(state.self)) tellShard(from, { type: 'ended', value: 1 }, effects)
}

/** Every gradient of this trainer is with its owners: what it owns is to be taken over. */
function leave(state: ShardsState, effects: StrategyEffect[]): void {
  const { taking, self } = state
  taking.delete(self)
  state.phase = taking.size === 0 ? 'left' : 'leaving'
  rest(state)
  state.awaited = new Set(taking)
  sayLeave(state, effects)
}

/** Nobody is to wait for this trainer's next gradient, nor whoever takes a shard over from it. */
function rest(state: ShardsState): void {
  state.resting = true
  for (const { progress } of state.owned.values()) progress.delete(state.self)
}

/** Says so until nobody needs anything more. */
export function sayLeave(state: ShardsState, effects: StrategyEffect[]): void {
  if (state.phase !== 'leaving' || state.awaited.size === 0) return
  for (const name of state.awaited) tellShard(name, { type: 'leave' }, effects)
  effects.push({ type: 'setTimer', id: 'leave', delay: AGAIN })
}
