import { type Env, invariant, MAX_TRAINERS } from '../../../../common/index.ts'
import { checkOptionNames, integerOption } from '../options.ts'
import type { ExchangeStrategy, Group, Range, StrategyEffect } from '../strategy.ts'
import { addParticipant, announceHello, onParametersReceived, onWelcome, requestParameters, sendParameters } from './averaging-joins.ts'
import { decodeAveragingMessage, sendAveragingMessage } from './averaging-messages.ts'
import type { AveragingState, AveragingVariant } from './averaging-state.ts'
import {
  abortExchange,
  advanceExchange,
  dropPeers,
  isPartner,
  onCopyReceived,
  onTimeout,
  onTransferEnded,
  remindPeers,
  startExchange
} from './averaging-transfers.ts'

/** A trainer with nothing to train enters the next round after this delay. */
const IDLE_DELAY_MS = 20
/** A peer's claim to be more rounds ahead than this is ignored. */
const MAX_LEAD = 1000

/**
 * Builds a strategy that averages with neighbours, such as D-PSGD, Moshpit or NoLoCo. In each round, a trainer and its partners exchange
 * copies of their parameters and take a weighted mean. The weights are symmetric and doubly stochastic, so the mean over all trainers is
 * preserved. averaging-messages.ts lists the control messages.
 *
 * - Join: a random neighbour sends a copy of its parameters and its round. The new trainer then sends `hello` to all, and two trainers
 *   average from the round in which both know of each other.
 * - Leave or failure: trainers that wait for the missing peer drop it and give its weight to their own copy. If an exchange broke on one
 *   side only, the overall mean moves by that weight times the distance between the two. There is no push-sum weight to lose.
 * - Membership views may differ, so a silent peer is dropped after `patience`. A trainer without data still takes part in the rounds.
 */
export function neighbourAveraging<O>(variant: AveragingVariant<O>): ExchangeStrategy<AveragingState<O>> {
  const { name, kept } = variant
  return {
    name,
    synchronous: false,

    create(options) {
      checkOptionNames(name, options, ['patience', 'slots', ...variant.known])
      return {
        options: variant.options(options),
        variant,
        patience: integerOption(name, options, 'patience', 5000, 1, 3_600_000),
        slots: integerOption(name, options, 'slots', 2, 1, 64),
        self: '',
        job: '',
        size: 0,
        statistics: 0,
        generation: -1,
        phase: 'new',
        step: 0,
        round: 0,
        neighbours: [],
        participants: new Set(),
        over: false,
        attempts: 0
      }
    },

    // `outgoing` holds the snapshot that peers read, the mean, and a copy for a joining trainer.
    arenas: ({ slots }, { size }) => ({ outgoing: 3 * size, landing: slots * size, state: kept * size }),

    step(state, event, env) {
      const s = state as AveragingState
      const effects: StrategyEffect[] = []
      if (event.type === 'group') begin(s, event.group, event.step, env, effects)
      else if (event.type === 'peers') peers(s, event.alive, env, effects)
      else if (s.phase === 'new' || s.phase === 'frozen') return effects
      else if (event.type === 'gradients') gradients(s, event.generation, event.step, effects)
      else if (event.type === 'idle' && s.phase === 'training' && !s.over)
        effects.push({ type: 'setTimer', id: 'idle', delay: IDLE_DELAY_MS })
      else if (event.type === 'landed' && !onCopyReceived(s, event.id) && onParametersReceived(s, event.id, effects)) startStep(s, effects)
      else if (event.type === 'sent' || event.type === 'failed') onTransferEnded(s, event.id, event.type === 'sent', effects)
      else if (event.type === 'message') handleMessage(s, event.from, event.body, effects)
      else if (event.type === 'timer') timer(s, event.id, env, effects)
      else if (event.type === 'freeze') s.phase = 'frozen'
      else if (event.type === 'drain' || event.type === 'leave') over(s, event.type === 'leave', effects)
      if (s.phase === 'training' && !s.over) proceed(s, effects)
      return effects
    },

    settled: ({ phase, exchange, donation, over }) =>
      phase === 'frozen' || phase === 'left' || (phase === 'training' && (over || (exchange === undefined && donation === undefined))),
    checkpoint: () => ({}),
    restore(options) {
      return this.create(options)
    }
  }
}

function begin(state: AveragingState, group: Group, step: number, env: Env, effects: StrategyEffect[]): void {
  const { self, job, size, statistics = 0, generation } = group
  const neighbours = (state.neighbours.length > 0 ? state.neighbours : group.members.map(m => m.trainer)).filter(name => name !== self)
  Object.assign(state, { self, job, size, statistics, generation, step, neighbours })
  Object.assign(state, { exchange: undefined, donation: undefined, ready: undefined })
  for (const { trainer } of group.members) state.participants.add(trainer)
  if (group.rank >= 0) {
    state.phase = 'training'
    effects.push(...(state.variant.begin?.(size) ?? []))
    startStep(state, effects)
  } else {
    state.phase = 'joining'
    requestParameters(state, env, effects)
  }
}

function startStep(state: AveragingState, effects: StrategyEffect[]): void {
  if (state.variant.overlap) startExchange(state, effects)
  effects.push({ type: 'compute', generation: state.generation, step: state.step + 1 })
}

function gradients(state: AveragingState, generation: number, step: number, effects: StrategyEffect[]): void {
  if (state.phase !== 'training' || generation !== state.generation || step !== state.step + 1) return
  effects.push({ type: 'cancelTimer', id: 'idle' })
  state.ready = 'gradients'
}

/** Advances as far as the exchange and the gradients allow. */
function proceed(state: AveragingState, effects: StrategyEffect[]): void {
  const { variant } = state
  for (;;) {
    if (state.exchange !== undefined && !advanceExchange(state, effects)) return
    if (variant.overlap) {
      // The engine reads the parameters until the gradients are ready.
      if (state.ready === undefined) return
      finishExchange(state, effects)
      apply(state, effects)
      startStep(state, effects)
    } else if (state.exchange !== undefined) {
      finishExchange(state, effects)
      if (state.ready === undefined) effects.push({ type: 'compute', generation: state.generation, step: state.step + 1 })
    } else if (state.ready !== undefined) {
      const idle = state.ready === 'idle'
      apply(state, effects)
      if (idle || state.step % variant.h(state.options) === 0) startExchange(state, effects)
      else effects.push({ type: 'compute', generation: state.generation, step: state.step + 1 })
    } else return
  }
}

function apply(state: AveragingState, effects: StrategyEffect[]): void {
  if (state.ready === 'gradients') effects.push({ type: 'apply', step: ++state.step })
  state.ready = undefined
}

function finishExchange(state: AveragingState, effects: StrategyEffect[]): void {
  const { size, statistics, variant, options, exchange } = state
  invariant(exchange, 'an exchange starts before it finishes')
  state.exchange = undefined
  // A trainer that was behind skips to the round that the others are in.
  state.round = Math.max(state.round + 1, exchange.ahead)
  effects.push({ type: 'cancelTimer', id: 'patience' }, { type: 'cancelTimer', id: 'nudge' })
  const mean: Range = { arena: 'outgoing', offset: size, length: size }
  const own: Range = { arena: 'outgoing', offset: 0, length: size }
  // The weight of the missing peers goes to this trainer's own copy.
  if (exchange.missingWeight !== 0) effects.push({ type: 'combine', into: mean, from: own, alpha: 1, beta: exchange.missingWeight })
  effects.push(
    ...(variant.update?.(options, mean, size, statistics) ?? [{ type: 'copy', into: { ...own, arena: 'parameters' as const }, from: mean }])
  )
}

function handleMessage(state: AveragingState, from: string, body: Uint8Array, effects: StrategyEffect[]): void {
  const message = decodeAveragingMessage(body)
  if (message === undefined) return
  switch (message.type) {
    case 'at':
      if (state.phase === 'training' && !state.over) onReminder(state, from, message.round, effects)
      break
    case 'absent':
      if (state.exchange?.round !== message.round || message.attempt! - message.round > MAX_LEAD) break
      state.exchange.ahead = Math.max(state.exchange.ahead, message.attempt!)
      dropPeers(state, effects, name => name === from)
      break
    case 'here':
      if (state.exchange?.round === message.round) state.exchange.here.add(from)
      break
    case 'join':
      if (state.phase === 'training' && !state.over) sendParameters(state, from, effects)
      break
    case 'welcome':
      onWelcome(state, from, message, effects)
      break
    default:
      addParticipant(state, from, message, effects)
  }
}

/** Handles a peer's reminder that it is waiting for this trainer in `round`. */
function onReminder(state: AveragingState, from: string, round: number, effects: StrategyEffect[]): void {
  const { lead } = state.variant
  if (state.exchange?.round === round && isPartner(state, from)) state.exchange.here.add(from)
  // Answer from an earlier round too: a trainer that is waiting for slow transfers there will still come.
  if (state.exchange !== undefined && (state.round < round || state.exchange.here.has(from)))
    sendAveragingMessage(from, { type: 'here', round }, effects)
  if (state.round >= round + lead) sendAveragingMessage(from, { type: 'at', round: state.round }, effects)
  // Partners of a finished round already have the copy. Any other peer has a different membership view and would wait in vain.
  else if (state.round > round || (state.round === round && state.exchange !== undefined && !isPartner(state, from))) {
    sendAveragingMessage(from, { type: 'absent', round, attempt: state.round }, effects)
  }
  if (round < state.round + lead) return
  const held = state.exchange !== undefined
  abortExchange(state, effects)
  state.round = round
  if (held) startExchange(state, effects)
}

function timer(state: AveragingState, id: string, env: Env, effects: StrategyEffect[]): void {
  if (id === 'join' && state.phase === 'joining') requestParameters(state, env, effects)
  if (state.phase !== 'training' || state.over) return
  if (id === 'idle' && state.ready === undefined) state.ready = 'idle'
  if (id === 'nudge') remindPeers(state, effects)
  if (id === 'greet') announceHello(state, effects)
  if (id === 'patience') onTimeout(state, effects)
}

function peers(state: AveragingState, alive: string[], env: Env, effects: StrategyEffect[]): void {
  const before = state.neighbours.length
  state.neighbours = alive
    .filter(name => name !== state.self)
    .sort()
    .slice(0, MAX_TRAINERS)
  for (const name of state.participants) if (name !== state.self && !state.neighbours.includes(name)) state.participants.delete(name)
  if (state.exchange !== undefined) dropPeers(state, effects, name => !state.neighbours.includes(name))
  const lost = state.donation !== undefined && !state.neighbours.includes(state.donation.peer)
  if (state.donation !== undefined && lost) {
    effects.push({ type: 'cancel', id: state.donation.id })
    state.donation = undefined
  }
  if (state.phase === 'joining' && (before === 0 || lost)) requestParameters(state, env, effects)
  announceHello(state, effects)
}

/** Stops starting rounds and abandons the current exchange, as the peers will too. */
function over(state: AveragingState, leaves: boolean, effects: StrategyEffect[]): void {
  abortExchange(state, effects)
  effects.push({ type: 'cancelTimer', id: 'idle' })
  state.over = true
  if (leaves) state.phase = 'left'
}
