import { type Env, MAX_TRAINERS, MalformedError } from '../../../../common/index.ts'
import { checkOptionNames, integerOption } from '../options.ts'
import type { ExchangeStrategy, Group, StrategyEffect, StrategyEvent, StrategyOptions } from '../strategy.ts'
import { decodeGossip } from './push-sum-messages.ts'
import { advance, compute, freshRounds, idle, onGradients, onRoundTimer, peersChanged } from './push-sum-rounds.ts'
import { type GossipRule, type GossipState, pendingId, pick, receiver } from './push-sum-state.ts'
import {
  acknowledgeAgain,
  drop,
  failed,
  handleMessage,
  landed,
  offerAgain,
  postReceives,
  proceed,
  RETRY_INTERVAL_MS,
  resetMeanAfterFailure,
  sendMessage,
  sendShare,
  takeBack
} from './push-sum-transfers.ts'

/** Defines a push-sum strategy: its name, its option names other than `slots`, and the rule that the options select. */
export interface GossipVariant {
  name: string
  known: readonly string[]
  rule(options: StrategyOptions): GossipRule
}

/**
 * Builds a push-sum strategy, which needs no owner, barrier or consensus. A trainer holds parameters x and a weight w. It sends a *share*,
 * which is half of w with a copy of x. The receiver takes the weighted mean x_r ← x_r + w_s/(w_r + w_s) · (x_s − x_r), with a discount on
 * the step if the rule has one, and sets w_r ← w_r + w_s. Without a discount, Σw·x is conserved like Σw, so this is push-sum on (w·x, w).
 *
 * Σw is conserved, counting the shares in flight. The sender tracks a share until it is acknowledged, and takes it back if the receiver
 * refuses it or seems dead. The receiver repeats its acknowledgement until the sender confirms. While the sender seems alive, the receiver
 * does not pass on unconfirmed weight, so it can give that weight up if the sender has taken the share back. If each side thought the other
 * dead and the weight has already been passed on, the receiver records a debt and repays it from the next shares that it receives.
 *
 * - Messages: see push-sum-messages.ts. Each is repeated until it is answered.
 * - Join: a random neighbour sends half its weight, and the new trainer starts with that neighbour's parameters and clock.
 * - Leave: the trainer sends its whole weight and its parameters to a neighbour as one last share.
 * - Failure: the trainer's weight, including the shares that it had acknowledged, is lost. Σw falls by that much, and no weight is created.
 * - A checkpoint holds w and the clock. A share in flight counts as not sent.
 */
export function pushSum({ name, known, rule }: GossipVariant): ExchangeStrategy<GossipState> {
  return {
    name,
    synchronous: false,

    create(options) {
      checkOptionNames(name, options, ['slots', ...known])
      return {
        rule: rule(options),
        self: '',
        job: '',
        slots: integerOption(name, options, 'slots', 2, 1, 64),
        size: 0,
        generation: -1,
        step: 0,
        weight: 0,
        mean: 0,
        clock: 0,
        phase: 'new',
        neighbours: [],
        informed: false,
        nextShare: 1,
        takenBack: new Set(),
        incoming: new Map(),
        free: [],
        merged: new Map(),
        unconfirmed: new Map(),
        debt: 0,
        joiners: new Set(),
        refused: new Set(),
        speeds: new Map(),
        rounds: freshRounds()
      }
    },

    arenas: (state, { size }) => ({ outgoing: size, landing: state.slots * size, state: 0 }),

    step(state, event, env) {
      const effects: StrategyEffect[] = []
      if (event.type === 'group') begin(state, event.group, event.step, env, effects)
      else if (event.type === 'peers') peers(state, event.alive, env, effects)
      else if (state.phase !== 'new' && state.phase !== 'frozen') handleEvent(state, event, env, effects)
      if (state.rule.push !== undefined) advance(state, env, effects)
      return effects
    },

    settled: ({ phase, pending, incoming }) =>
      phase === 'frozen' || phase === 'left' || (phase === 'training' && pending === undefined && incoming.size === 0),

    checkpoint: ({ weight, clock, pending }) => ({ weight: weight + (pending?.weight ?? 0), clock }),

    restore(options, saved) {
      const { weight, clock } = (saved ?? {}) as { weight?: unknown; clock?: unknown }
      if (typeof weight !== 'number' || !(weight >= 0 && weight < Infinity) || !Number.isSafeInteger(clock) || (clock as number) < 0) {
        throw new MalformedError(
          `the checkpoint's state of strategy '${name}' must hold a weight and a clock, not ${JSON.stringify(saved)?.slice(0, 200)}`
        )
      }
      return Object.assign(this.create(options), { weight, clock })
    }
  }
}

function handleEvent(state: GossipState, event: StrategyEvent, env: Env, effects: StrategyEffect[]): void {
  const { rule } = state
  switch (event.type) {
    case 'gradients':
      if (state.phase !== 'training' || event.generation !== state.generation || event.step !== state.step + 1) break
      if (rule.push !== undefined) {
        onGradients(state, event.rate, env, effects)
        break
      }
      state.step++
      state.clock++
      effects.push({ type: 'apply', step: state.step }, { type: 'compute', generation: state.generation, step: state.step + 1 })
      // Skip this step's share if the previous one is still in flight.
      if (state.pending !== undefined || (rule.probability < 1 && env.random.float() >= rule.probability)) break
      sendShare(state, receiver(state, env), env, effects)
      break
    case 'idle':
      if (rule.push !== undefined) idle(state, effects)
      break
    case 'landed':
      if (!landed(state, event.id, effects)) break
      if (state.phase === 'joining') train(state, effects)
      if (state.phase === 'leaving') proceed(state, env, effects)
      break
    case 'sent':
      if (state.pending === undefined || pendingId(state, state.pending) !== event.id) break
      state.pending.sending = false
      state.speeds.set(state.pending.to, state.size / Math.max(env.now - state.pending.since, 1e-3))
      break
    case 'failed':
      failed(state, event.id, effects)
      if (state.phase === 'leaving') proceed(state, env, effects)
      break
    case 'message': {
      const message = decodeGossip(event.body)
      if (message?.type === 'join') onJoin(state, event.from, env, effects)
      else if (message !== undefined) handleMessage(state, event.from, message, env, effects)
      break
    }
    case 'timer':
      if (event.id === 'offer') offerAgain(state, effects)
      if (event.id === 'ack') acknowledgeAgain(state, effects)
      if (event.id === 'join' && state.phase === 'joining') askToJoin(state, env, effects)
      if (rule.push !== undefined) onRoundTimer(state, event.id, env, effects)
      break
    case 'freeze':
      state.phase = 'frozen'
      break
    case 'leave':
      leave(state, env, effects)
      break
    case 'drain':
      // No further rounds will start, so the shares that were held back for a later round may arrive now.
      state.rounds.over = true
      postReceives(state, effects)
  }
}

function begin(state: GossipState, group: Group, step: number, env: Env, effects: StrategyEffect[]): void {
  // The transfers of an older generation are void, so a pending share counts as not sent.
  state.weight += state.pending?.weight ?? 0
  if (state.pending !== undefined) state.takenBack.add(state.pending.share)
  state.pending = undefined
  state.incoming.clear()
  state.joiners.clear()
  state.refused.clear()
  state.free = Array.from({ length: state.slots }, (_, i) => i)
  state.self = group.self
  state.job = group.job
  state.size = group.size
  state.generation = group.generation
  state.step = step
  state.clock = Math.max(state.clock, step)
  if (!state.informed) state.neighbours = group.members.map(m => m.trainer)
  state.neighbours = state.neighbours.filter(name => name !== group.self)
  if (state.weight === 0 && group.rank >= 0) state.weight = 1 / group.members.length
  for (const { trainer } of group.members) state.rounds.heard.set(trainer, 0)
  state.mean = state.weight
  if (state.weight > 0) {
    train(state, effects)
  } else {
    state.phase = 'joining'
    askToJoin(state, env, effects)
  }
}

function train(state: GossipState, effects: StrategyEffect[]): void {
  state.phase = 'training'
  effects.push({ type: 'cancelTimer', id: 'join' })
  compute(state, effects)
}

function askToJoin(state: GossipState, env: Env, effects: StrategyEffect[]): void {
  const donor = pick(state.neighbours, env)
  if (donor !== undefined) sendMessage(donor, { type: 'join' }, effects)
  effects.push({ type: 'setTimer', id: 'join', delay: RETRY_INTERVAL_MS })
}

function onJoin(state: GossipState, from: string, env: Env, effects: StrategyEffect[]): void {
  if (state.phase !== 'training' || state.joiners.size >= MAX_TRAINERS || state.pending?.to === from) return
  state.joiners.add(from)
  proceed(state, env, effects)
}

function peers(state: GossipState, alive: string[], env: Env, effects: StrategyEffect[]): void {
  const before = state.neighbours
  const wasAlone = before.length === 0
  state.neighbours = alive
    .filter(name => name !== state.self)
    .sort()
    .slice(0, MAX_TRAINERS)
  if (state.informed) peersChanged(state, before)
  state.informed = true
  resetMeanAfterFailure(state, before)
  // Treat every trainer that is not listed as dead. Taking a share back is safe, and a live sender repeats a dropped offer.
  const gone = (name: string) => !state.neighbours.includes(name)
  for (const [from, incoming] of state.incoming) if (gone(from)) drop(state, from, incoming, effects)
  for (const name of state.joiners) if (gone(name)) state.joiners.delete(name)
  for (const name of state.refused) if (gone(name)) state.refused.delete(name)
  if (state.pending !== undefined && gone(state.pending.to)) takeBack(state, env, effects)
  else proceed(state, env, effects)
  if (state.unconfirmed.size > 0) effects.push({ type: 'setTimer', id: 'ack', delay: RETRY_INTERVAL_MS })
  if (wasAlone && state.phase === 'joining') askToJoin(state, env, effects)
}

function leave(state: GossipState, env: Env, effects: StrategyEffect[]): void {
  if (state.phase !== 'training' && state.phase !== 'joining') return
  state.phase = 'leaving'
  state.joiners.clear()
  for (const [from, incoming] of state.incoming) {
    if (incoming.slot !== undefined) continue
    state.incoming.delete(from)
    sendMessage(from, { type: 'refuse', share: incoming.share }, effects)
  }
  proceed(state, env, effects)
}
