/** The owner's side of a strategy with a quorum, which sums the pushes of a round and holds their replies until it merges them. */
import type { StrategyEffect } from '../../exchange/strategy.ts'
import { auxOf, masterOf, type Owned, type ShardsState } from './shard-state.ts'

/** Applies the sum of the gradients that have arrived since the shard's last update. */
export function mergeSum(state: ShardsState, shard: number, owned: Owned, effects: StrategyEffect[]): void {
  const { variant, options } = state
  if (owned.count === 0 || variant.finish === undefined) return
  // The first trainer to fetch may never have taken a step, so use the learning rate of the last gradient.
  const { count, weight, rate = state.rate } = owned
  effects.push(...variant.finish(options, { master: masterOf(state, shard), aux: auxOf(state, shard), rate, count, weight }))
  markUpdated(owned)
}

export function markUpdated(owned: Owned): void {
  owned.clock++
  owned.updates++
  owned.count = owned.weight = 0
  owned.round = undefined
}

/** Merges a shard's round if all trainers have delivered or its time is up, and otherwise sets that time. */
export function advanceRound(state: ShardsState, shard: number, owned: Owned, effects: StrategyEffect[]): void {
  const quorum = state.variant.quorum?.(state.options)
  if (quorum === undefined) return
  const delivered = owned.held.filter(request => awaitsMerge(owned, request)).length
  if (delivered === 0) {
    owned.round = undefined
    return
  }
  const expected = [...state.participants].filter(name => !state.ended.has(name)).length
  if (delivered >= expected || owned.round === 'due' || state.ending !== 'no') {
    effects.push({ type: 'cancelTimer', id: `merge ${shard}` })
    mergeSum(state, shard, owned, effects)
    return
  }
  const round = delivered >= quorum.size || owned.round === 'grace' ? 'grace' : 'open'
  if (round === owned.round) return
  owned.round = round
  const wait = round === 'grace' ? { delay: quorum.graceMs } : { delay: quorum.patienceMs, awaitsTransfers: true }
  effects.push({ type: 'setTimer', id: `merge ${shard}`, ...wait })
}

export function onRoundTimer({ owned }: ShardsState, shard: number): void {
  const held = owned.get(shard)
  if (held?.round !== undefined) held.round = 'due'
}

/** Whether a request belongs to the shard's open round. One that is late for its own round is answered at once. */
export function awaitsMerge(owned: Owned, { type, clock }: { type: string; clock: number }): boolean {
  return type === 'exchange' && clock >= owned.clock && owned.count > 0
}
