import type { Env } from '../../../../common/index.ts'
import type { StrategyEffect } from '../strategy.ts'
import type { GossipState, PushSumRounds } from './push-sum-state.ts'
import { postReceives, sendShare } from './push-sum-transfers.ts'
import { onePeer } from './topology.ts'

/** A trainer with nothing to train enters the next round after this delay, which is short enough not to slow down the others. */
const IDLE_DELAY_MS = 20
/** The largest factor by which a small weight may scale up the learning rate. */
const MAX_SCALE = 8

export function freshRounds(): PushSumRounds {
  return { round: 0, waiting: undefined, ready: undefined, heard: new Map(), waived: 0, over: false, staleness: undefined }
}

export function peersChanged(state: GossipState, before: readonly string[]): void {
  const { rounds, neighbours } = state
  const alive = new Set(neighbours)
  const dead = before.some(name => !alive.has(name))
  if (dead || neighbours.length !== before.length) rounds.waived = rounds.round
  for (const name of rounds.heard.keys()) if (name !== state.self && !alive.has(name)) rounds.heard.delete(name)
}

/** 1/w, in units in which w is 1 on average. */
export function rateScale({ weight, mean }: GossipState): number {
  return Math.min(MAX_SCALE, mean / weight)
}

/** Applies the local gradients and starts a round if one is due. While a round is pending, the gradients are held back. */
export function onGradients(state: GossipState, rate: number, env: Env, effects: StrategyEffect[]): void {
  const { rounds } = state
  effects.push({ type: 'cancelTimer', id: 'idle' })
  if (rounds.waiting !== undefined) {
    rounds.ready = { rate }
    return
  }
  state.step++
  state.clock++
  // Without overlap, nothing is merged during a computation, so there is no staleness to report.
  if (state.rule.push!.overlap && rounds.staleness !== undefined) {
    effects.push({ type: 'report', name: 'staleness', value: rounds.staleness })
  }
  effects.push({ type: 'apply', step: state.step, scale: rateScale(state) })
  if (state.step % state.rule.push!.every === 0) due(state, effects)
  else compute(state, effects)
  advance(state, env, effects)
}

export function compute({ rounds, generation, step }: GossipState, effects: StrategyEffect[]): void {
  rounds.staleness = 0
  effects.push({ type: 'compute', generation, step: step + 1 })
}

/** Keeps a trainer without data in the rounds, because the other trainers depend on its shares. */
export function idle(state: GossipState, effects: StrategyEffect[]): void {
  state.rounds.staleness = undefined
  if (state.phase === 'training' && !state.rounds.over) effects.push({ type: 'setTimer', id: 'idle', delay: IDLE_DELAY_MS })
}

function due(state: GossipState, effects: StrategyEffect[]): void {
  state.rounds.waiting = 'send'
  effects.push({ type: 'setTimer', id: 'patience', delay: state.rule.push!.patience })
}

export function onRoundTimer(state: GossipState, timer: string, env: Env, effects: StrategyEffect[]): void {
  const { rounds } = state
  if (timer === 'idle' && state.phase === 'training' && rounds.waiting === undefined && !rounds.over) due(state, effects)
  if (timer !== 'patience' || rounds.waiting === undefined) return
  if (rounds.waiting === 'send' && state.pending === undefined) send(state, env, effects)
  resumeTraining(state, env, effects)
}

/** Advances the round as far as the received messages allow. */
export function advance(state: GossipState, env: Env, effects: StrategyEffect[]): void {
  const { rounds, rule } = state
  if (state.phase !== 'training') return
  if (rounds.waiting === 'send' && complete(state)) {
    send(state, env, effects)
    if (rule.push!.overlap) resumeTraining(state, env, effects)
  }
  if (rounds.waiting === 'answer' && complete(state)) resumeTraining(state, env, effects)
}

function send(state: GossipState, env: Env, effects: StrategyEffect[]): void {
  const { rounds, rule, neighbours, self } = state
  rounds.round++
  rounds.waiting = 'answer'
  sendShare(state, onePeer(rule.push!.schedule, [...neighbours, self].sort(), self, rounds.round - 1).to, env, effects)
  postReceives(state, effects)
}

/** Whether this trainer's last share is resolved and the same round's incoming share has been merged. */
function complete({ rounds, rule, neighbours, self, pending, unconfirmed }: GossipState): boolean {
  if (pending !== undefined || (unconfirmed.size > 0 && neighbours.some(name => unconfirmed.has(name)))) return false
  if (rounds.round === 0 || rounds.waived >= rounds.round) return true
  const { from } = onePeer(rule.push!.schedule, [...neighbours, self].sort(), self, rounds.round - 1)
  const heard = from === undefined ? undefined : rounds.heard.get(from)
  return heard === undefined || heard >= rounds.round
}

function resumeTraining(state: GossipState, env: Env, effects: StrategyEffect[]): void {
  const { rounds } = state
  rounds.waiting = undefined
  effects.push({ type: 'cancelTimer', id: 'patience' })
  const { ready } = rounds
  rounds.ready = undefined
  if (ready !== undefined) onGradients(state, ready.rate, env, effects)
  else compute(state, effects)
}
