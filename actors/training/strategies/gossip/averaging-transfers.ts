import type { Range, StrategyEffect } from '../strategy.ts'
import { sendAveragingMessage } from './averaging-messages.ts'
import type { AveragingState, Exchange, ExchangeMember } from './averaging-state.ts'

/**
 * A missing peer is reminded after the first delay, which then doubles up to the second. The delay never exceeds a third of `patience`, so
 * a live peer has several chances to answer before the timeout.
 */
const FIRST_REMINDER_MS = 20
const MAX_REMINDER_MS = 320

const copyOf = (size: number): Range => ({ arena: 'outgoing', offset: 0, length: size })
const meanOf = (size: number): Range => ({ arena: 'outgoing', offset: size, length: size })
const slotOf = (size: number, slot: number): Range => ({ arena: 'landing', offset: slot * size, length: size })
const idOf = (round: number, from: string, to: string) => `m${round}.${from}>${to}`

/** Starts the current round's exchange with a snapshot of the parameters. */
export function startExchange(state: AveragingState, effects: StrategyEffect[]): void {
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
    exchange.members.push({ name, weight: weights.get(name) ?? own, at: name === self ? 'landed' : 'waiting', slot: -1 })
  }
  state.exchange = exchange
  effects.push({ type: 'copy', into: copyOf(size), from: { arena: 'parameters', offset: 0, length: size } })
  effects.push({ type: 'fill', into: meanOf(size), value: 0 })
  for (const to of exchange.sending) effects.push({ type: 'send', id: idOf(round, self, to), to, range: copyOf(size) })
  if (exchange.sending.size > 0) {
    effects.push(
      { type: 'setTimer', id: 'patience', delay: state.patience },
      { type: 'setTimer', id: 'nudge', delay: Math.min(FIRST_REMINDER_MS, state.patience / 3) }
    )
  }
  advanceExchange(state, effects)
}

/** Posts receives for free slots and adds the received copies in name order. @returns whether the exchange is complete */
export function advanceExchange(state: AveragingState, effects: StrategyEffect[]): boolean {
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
    if (member.at !== 'landed') break
    const from = member.name === self ? copyOf(size) : slotOf(size, member.slot)
    effects.push({ type: 'combine', into: meanOf(size), from, alpha: 1, beta: member.weight })
    member.at = 'done'
    if (member.slot >= 0) free.push(member.slot)
    if (members.some(g => g.at === 'waiting')) return advanceExchange(state, effects)
  }
  return sending.size === 0 && members.every(g => g.at === 'done')
}

export function onCopyReceived(state: AveragingState, id: string): boolean {
  const { exchange, self } = state
  const member = exchange?.members.find(g => g.at === 'named' && idOf(exchange.round, g.name, self) === id)
  if (member === undefined) return false
  member.at = 'landed'
  return true
}

/** Handles a transfer that was delivered or has failed. The exchange continues without a failed copy. */
export function onTransferEnded(state: AveragingState, id: string, sent: boolean, effects: StrategyEffect[]): void {
  const { exchange, self, donation } = state
  if (donation?.id === id && (sent || state.phase !== 'joining')) state.donation = undefined
  else if (donation?.id === id) {
    state.donation = undefined
    effects.push({ type: 'setTimer', id: 'join', delay: MAX_REMINDER_MS })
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
export function dropPeers(state: AveragingState, effects: StrategyEffect[], absent: (name: string) => boolean = () => true): void {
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
export function onTimeout(state: AveragingState, effects: StrategyEffect[]): void {
  const { exchange, patience } = state
  if (exchange === undefined) return
  const { here } = exchange
  exchange.here = new Set()
  dropPeers(state, effects, name => !here.has(name))
  effects.push({ type: 'setTimer', id: 'patience', delay: patience })
}

/** Whether `name` is a member of the current exchange. */
export function isPartner({ exchange }: AveragingState, name: string): boolean {
  return exchange?.members.some(g => g.name === name) ?? false
}

/** Reminds the missing peers of the round in which this trainer is waiting for them. */
export function remindPeers(state: AveragingState, effects: StrategyEffect[]): void {
  const { exchange, round } = state
  if (exchange === undefined) return
  for (const { name, at } of exchange.members)
    if (at === 'waiting' || at === 'named') sendAveragingMessage(name, { type: 'at', round }, effects)
  exchange.reminderDelayMs = Math.min(2 * exchange.reminderDelayMs, MAX_REMINDER_MS, state.patience / 3)
  effects.push({ type: 'setTimer', id: 'nudge', delay: exchange.reminderDelayMs })
}

/** Abandons the current exchange without using any of it. */
export function abortExchange(state: AveragingState, effects: StrategyEffect[]): void {
  if (state.exchange === undefined) return
  dropPeers(state, effects)
  state.exchange = undefined
  effects.push({ type: 'cancelTimer', id: 'patience' }, { type: 'cancelTimer', id: 'nudge' })
}
