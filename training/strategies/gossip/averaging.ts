import { type Env, invariant, MAX_TRAINERS } from '../../../common/index.ts'
import { otherTrainers } from '../../exchange/members.ts'
import { checkOptionNames, integerOption } from '../../exchange/options.ts'
import type { ExchangeStrategy, Group, Range, StrategyEffect, StrategyOptions } from '../../exchange/strategy.ts'
import { type AveragingMessage, decodeAveragingMessage, sendAveragingMessage } from './averaging-messages.ts'

/** Defines a neighbour-averaging strategy: its options, its partners in each round, and what it does with the mean. */
export interface AveragingVariant<O> {
  name: string
  /** The option names other than `patience` and `slots`. */
  known: readonly string[]
  options(options: StrategyOptions): O
  /** Whether the exchange runs while the gradients are computed and ends before they are applied. Otherwise it follows the local steps. */
  overlap: boolean
  /** The number of local steps per round. */
  h(options: O): number
  /** A trainer that is this many rounds behind a peer that is waiting for it skips to that peer's round. */
  lead: number
  /** The number of model-sized arrays in arena `state`. */
  kept: number
  /** The partners of `self` in `round`, with their weights. `self` gets the remainder of 1. `names` is sorted and includes `self`. */
  weights(options: O, names: readonly string[], self: string, round: number, key: string): Map<string, number>
  /** Initializes arena `state` before the first step. */
  begin?(size: number): StrategyEffect[]
  /**
   * Uses the weighted mean, which by default replaces the parameters. The last `statistics` of the `size` floats are running statistics.
   * `hasTrained` is false if this trainer has taken no step since its last round.
   */
  update?(options: O, mean: Range, size: number, statistics: number, hasTrained: boolean): StrategyEffect[]
}

/** One trainer in an exchange. */
export interface ExchangeMember {
  name: string
  weight: number
  /** `named`: a receive is posted in `slot`. `received`: its copy is there. `done`: its copy has been added or will not arrive. */
  at: 'waiting' | 'named' | 'received' | 'done'
  slot: number
}

/** The exchange of parameter copies in one averaging round. */
export interface Exchange {
  round: number
  /** All members, including this trainer, sorted by name. Their copies are added in this order. */
  members: ExchangeMember[]
  /** The peers that are still reading this trainer's copy. */
  sending: Set<string>
  free: number[]
  /** The total weight of the members whose copy did not arrive. */
  missingWeight: number
  /** The current delay between reminders, in ms. */
  reminderDelayMs: number
  /** The latest round that an absent member has reported. */
  ahead: number
  /** The members that have confirmed this round since the last timeout. Their copies are waited for, however slow. */
  here: Set<string>
}

export class AveragingState<O = unknown> {
  options: O
  variant: AveragingVariant<O>
  timeoutMs: number
  slots: number
  self = ''
  job = ''
  size = 0
  statistics = 0
  generation = -1
  phase: 'new' | 'joining' | 'training' | 'left' | 'frozen' = 'new'
  /** The number of local steps applied. */
  step = 0
  /** Whether a step has been applied since the last round. */
  hasTrained = false
  /** The number of the current or next round. */
  round = 0
  /** The other live trainers, sorted, and the trainers that are known to participate. */
  neighbours: string[] = []
  participants = new Set<string>()
  exchange?: Exchange
  /** The result of the last `compute`, while it waits for an exchange to finish. */
  ready?: 'gradients' | 'idle'
  /** Whether training is over, so that no new round starts. */
  over = false
  /** A pending copy of the parameters, either to a joining trainer or to this one while it joins. */
  donation?: { id: string; peer: string }
  attempts = 0

  constructor(variant: AveragingVariant<O>, options: StrategyOptions) {
    checkOptionNames(variant.name, options, ['patience', 'slots', ...variant.known])
    this.options = variant.options(options)
    this.variant = variant
    this.timeoutMs = integerOption(variant.name, options, 'patience', 5000, 1, 3_600_000)
    this.slots = integerOption(variant.name, options, 'slots', 2, 1, 64)
  }
}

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
 *
 * The partners follow from the round number and the names of the live trainers, so trainers with the same view agree without messages. A
 * partner that confirms that it is in the round is waited for, however slow its transfer is.
 */
export function neighbourAveraging<O>(variant: AveragingVariant<O>): ExchangeStrategy<AveragingState<O>> {
  const { name, kept } = variant
  return {
    name,
    synchronous: false,
    localUpdates: true,
    localSteps: ({ options }) => variant.h(options),

    create: options => new AveragingState(variant, options),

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
    restore: options => new AveragingState(variant, options)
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
  if (state.ready === 'gradients') {
    effects.push({ type: 'apply', step: ++state.step })
    state.hasTrained = true
  }
  state.ready = undefined
}

function finishExchange(state: AveragingState, effects: StrategyEffect[]): void {
  const { size, statistics, variant, options, exchange, hasTrained } = state
  invariant(exchange, 'an exchange starts before it finishes')
  state.hasTrained = false
  state.exchange = undefined
  // A trainer that was behind skips to the round that the others are in.
  state.round = Math.max(state.round + 1, exchange.ahead)
  effects.push({ type: 'cancelTimer', id: 'timeout' }, { type: 'cancelTimer', id: 'nudge' })
  const mean = meanOf(size)
  // The weight of the missing peers goes to this trainer's own copy.
  if (exchange.missingWeight !== 0)
    effects.push({ type: 'combine', into: mean, from: copyOf(size), alpha: 1, beta: exchange.missingWeight })
  effects.push(
    ...(variant.update?.(options, mean, size, statistics, hasTrained) ?? [{ type: 'copy', into: parametersOf(size), from: mean }])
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
  if (id === 'timeout') onTimeout(state, effects)
}

function peers(state: AveragingState, alive: string[], env: Env, effects: StrategyEffect[]): void {
  const before = state.neighbours.length
  state.neighbours = otherTrainers(alive, state.self)
  for (const name of state.participants) if (name !== state.self && !state.neighbours.includes(name)) state.participants.delete(name)
  if (state.exchange !== undefined) dropPeers(state, effects, name => !state.neighbours.includes(name))
  const lost = state.donation !== undefined && !state.neighbours.includes(state.donation.peer)
  if (lost) cancelDonation(state, effects)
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

// --- The exchange of one round ---

/**
 * A missing peer is reminded after the first delay, which then doubles up to the second. The delay never exceeds a third of `patience`, so
 * a live peer has several chances to answer before the timeout.
 */
const FIRST_REMINDER_MS = 20
const MAX_REMINDER_MS = 320

const parametersOf = (size: number): Range => ({ arena: 'parameters', offset: 0, length: size })
const copyOf = (size: number): Range => ({ arena: 'outgoing', offset: 0, length: size })
const meanOf = (size: number): Range => ({ arena: 'outgoing', offset: size, length: size })
const slotOf = (size: number, slot: number): Range => ({ arena: 'landing', offset: slot * size, length: size })
const idOf = (round: number, from: string, to: string) => `m${round}.${from}>${to}`

/** Starts the current round's exchange with a snapshot of the parameters. */
function startExchange(state: AveragingState, effects: StrategyEffect[]): void {
  const { size, self, round, options, variant, job } = state
  const names = [...state.neighbours.filter(name => state.participants.has(name)), self].sort()
  const weights = variant.weights(options, names, self, round, job)
  const exchange: Exchange = {
    round,
    members: [],
    sending: new Set(weights.keys()),
    free: Array.from({ length: state.slots }, (_, i) => i),
    missingWeight: 0,
    reminderDelayMs: FIRST_REMINDER_MS,
    ahead: 0,
    here: new Set()
  }
  let own = 1
  for (const weight of weights.values()) own -= weight
  for (const name of [...weights.keys(), self].sort()) {
    exchange.members.push({ name, weight: weights.get(name) ?? own, at: name === self ? 'received' : 'waiting', slot: -1 })
  }
  state.exchange = exchange
  effects.push({ type: 'copy', into: copyOf(size), from: parametersOf(size) })
  effects.push({ type: 'fill', into: meanOf(size), value: 0 })
  for (const to of exchange.sending) effects.push({ type: 'send', id: idOf(round, self, to), to, range: copyOf(size) })
  if (exchange.sending.size > 0) {
    effects.push(
      { type: 'setTimer', id: 'timeout', delay: state.timeoutMs, awaitsTransfers: true },
      { type: 'setTimer', id: 'nudge', delay: Math.min(FIRST_REMINDER_MS, state.timeoutMs / 3) }
    )
  }
  advanceExchange(state, effects)
}

/** Posts receives for free slots and adds the received copies in name order. @returns whether the exchange is complete */
function advanceExchange(state: AveragingState, effects: StrategyEffect[]): boolean {
  const { size, self } = state
  const { members, free, round, sending } = state.exchange!
  for (const member of members) {
    if (member.at === 'waiting' && free.length > 0) {
      member.slot = free.shift()!
      member.at = 'named'
      effects.push({ type: 'receive', id: idOf(round, member.name, self), from: member.name, into: slotOf(size, member.slot) })
    }
  }
  for (const member of members) {
    if (member.at === 'done') continue
    if (member.at !== 'received') break
    const from = member.name === self ? copyOf(size) : slotOf(size, member.slot)
    effects.push({ type: 'combine', into: meanOf(size), from, alpha: 1, beta: member.weight })
    member.at = 'done'
    if (member.slot >= 0) free.push(member.slot)
    if (members.some(g => g.at === 'waiting')) return advanceExchange(state, effects)
  }
  return sending.size === 0 && members.every(g => g.at === 'done')
}

function onCopyReceived(state: AveragingState, id: string): boolean {
  const { exchange, self } = state
  const member = exchange?.members.find(g => g.at === 'named' && idOf(exchange.round, g.name, self) === id)
  if (member === undefined) return false
  member.at = 'received'
  return true
}

/** Handles a transfer that was delivered or has failed. The exchange continues without a failed copy. */
function onTransferEnded(state: AveragingState, id: string, sent: boolean, effects: StrategyEffect[]): void {
  const { exchange, self, donation } = state
  if (donation?.id === id) {
    state.donation = undefined
    if (!sent && state.phase === 'joining') effects.push({ type: 'setTimer', id: 'join', delay: MAX_REMINDER_MS })
  }
  if (exchange === undefined) return
  for (const name of exchange.sending) if (idOf(exchange.round, self, name) === id) exchange.sending.delete(name)
  if (sent) return
  for (const member of exchange.members) if (member.at === 'named' && idOf(exchange.round, member.name, self) === id) miss(exchange, member)
}

function miss(exchange: Exchange, member: ExchangeMember): void {
  if (member.slot >= 0) exchange.free.push(member.slot)
  member.at = 'done'
  exchange.missingWeight += member.weight
}

/** Continues the exchange without the peers that `absent` selects. */
function dropPeers(state: AveragingState, effects: StrategyEffect[], absent: (name: string) => boolean = () => true): void {
  const { exchange, self } = state
  if (exchange === undefined) return
  for (const member of exchange.members) {
    if (member.name === self || !absent(member.name) || (member.at !== 'waiting' && member.at !== 'named')) continue
    if (member.at === 'named') effects.push({ type: 'cancel', id: idOf(exchange.round, member.name, self) })
    miss(exchange, member)
  }
  for (const name of exchange.sending) {
    if (!absent(name)) continue
    effects.push({ type: 'cancel', id: idOf(exchange.round, self, name) })
    exchange.sending.delete(name)
  }
}

/** Drops the peers that have not answered since the previous timeout. */
function onTimeout(state: AveragingState, effects: StrategyEffect[]): void {
  const { exchange, timeoutMs } = state
  if (exchange === undefined) return
  const { here } = exchange
  exchange.here = new Set()
  dropPeers(state, effects, name => !here.has(name))
  effects.push({ type: 'setTimer', id: 'timeout', delay: timeoutMs, awaitsTransfers: true })
}

/** Whether `name` is a member of the current exchange. */
function isPartner({ exchange }: AveragingState, name: string): boolean {
  return exchange?.members.some(g => g.name === name) ?? false
}

/** Reminds the missing peers of the round in which this trainer is waiting for them. */
function remindPeers(state: AveragingState, effects: StrategyEffect[]): void {
  const { exchange, round } = state
  if (exchange === undefined) return
  for (const { name, at } of exchange.members)
    if (at === 'waiting' || at === 'named') sendAveragingMessage(name, { type: 'at', round }, effects)
  exchange.reminderDelayMs = Math.min(2 * exchange.reminderDelayMs, MAX_REMINDER_MS, state.timeoutMs / 3)
  effects.push({ type: 'setTimer', id: 'nudge', delay: exchange.reminderDelayMs })
}

/** Abandons the current exchange without using any of it. */
function abortExchange(state: AveragingState, effects: StrategyEffect[]): void {
  if (state.exchange === undefined) return
  dropPeers(state, effects)
  state.exchange = undefined
  effects.push({ type: 'cancelTimer', id: 'timeout' }, { type: 'cancelTimer', id: 'nudge' })
}

// --- Joining ---

/** How long a joining trainer waits before it asks another peer. The first one may be joining too. */
const JOIN_RETRY_MS = 200
/** How often an unanswered `hello` is repeated. */
const HELLO_INTERVAL_MS = 500

const transferId = (attempt: number, donor: string, joiner: string) => `d${attempt}.${donor}>${joiner}`

function cancelDonation(state: AveragingState, effects: StrategyEffect[]): void {
  if (state.donation !== undefined) effects.push({ type: 'cancel', id: state.donation.id })
  state.donation = undefined
}

/** Asks a random neighbour for its parameters. */
function requestParameters(state: AveragingState, env: Env, effects: StrategyEffect[]): void {
  const { neighbours } = state
  cancelDonation(state, effects)
  if (neighbours.length > 0) sendAveragingMessage(neighbours[env.random.int(neighbours.length)]!, { type: 'join', round: 0 }, effects)
  effects.push({ type: 'setTimer', id: 'join', delay: JOIN_RETRY_MS })
}

/** Sends a copy of the parameters to a joining trainer. Only one is served at a time, and the others ask again. */
function sendParameters(state: AveragingState, to: string, effects: StrategyEffect[]): void {
  const { donation, self, size, round } = state
  if (donation !== undefined && donation.peer !== to) return
  cancelDonation(state, effects)
  const attempt = ++state.attempts
  const id = transferId(attempt, self, to)
  const copy = { arena: 'outgoing', offset: 2 * size, length: size } as const
  effects.push({ type: 'copy', into: copy, from: parametersOf(size) }, { type: 'send', id, to, range: copy })
  state.donation = { id, peer: to }
  sendAveragingMessage(to, { type: 'welcome', round, attempt }, effects)
}

function onWelcome(state: AveragingState, from: string, message: AveragingMessage, effects: StrategyEffect[]): void {
  const { donation } = state
  if (state.phase !== 'joining' || (donation !== undefined && donation.peer !== from)) return
  // If it was asked twice before its first answer arrived, the donor has restarted the transfer.
  cancelDonation(state, effects)
  const id = transferId(message.attempt!, from, state.self)
  state.round = message.round
  state.donation = { id, peer: from }
  effects.push({ type: 'receive', id, from, into: parametersOf(state.size) })
  // A slow transfer is no reason to ask another peer.
  effects.push({ type: 'cancelTimer', id: 'join' })
}

/** Handles a completed transfer. @returns whether it delivered this joining trainer's parameters */
function onParametersReceived(state: AveragingState, id: string, effects: StrategyEffect[]): boolean {
  if (state.phase !== 'joining' || state.donation?.id !== id) return false
  state.donation = undefined
  state.phase = 'training'
  effects.push({ type: 'cancelTimer', id: 'join' }, ...(state.variant.begin?.(state.size) ?? []))
  announceHello(state, effects)
  return true
}

/** Sends `hello` to every neighbour that is not known to participate, and repeats it until they answer. */
function announceHello(state: AveragingState, effects: StrategyEffect[]): void {
  if (state.phase !== 'training' || state.over) return
  const unheard = state.neighbours.filter(name => !state.participants.has(name))
  for (const name of unheard) sendAveragingMessage(name, { type: 'hello', round: state.round }, effects)
  if (unheard.length > 0) effects.push({ type: 'setTimer', id: 'greet', delay: HELLO_INTERVAL_MS })
}

/** Records that a peer participates, which also means that it no longer needs a copy of the parameters. */
function addParticipant(state: AveragingState, from: string, { type, round }: AveragingMessage, effects: StrategyEffect[]): void {
  if (state.participants.size < MAX_TRAINERS) state.participants.add(from)
  if (state.phase !== 'training') return
  if (state.donation?.peer === from) cancelDonation(state, effects)
  if (type === 'hello') sendAveragingMessage(from, { type: 'taking', round }, effects)
}
