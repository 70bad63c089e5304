import { type Env, MAX_TRAINERS } from '../../../../common/index.ts'
import type { StrategyEffect } from '../strategy.ts'
import { type AveragingMessage, sendAveragingMessage } from './averaging-messages.ts'
import type { AveragingState } from './averaging-state.ts'

/** How long a joining trainer waits before it asks another peer. The first one may be joining too. */
const JOIN_RETRY_MS = 200
/** How often an unanswered `hello` is repeated. */
const HELLO_INTERVAL_MS = 500

const transferId = (attempt: number, donor: string, joiner: string) => `d${attempt}.${donor}>${joiner}`

/** Asks a random neighbour for its parameters. */
export function requestParameters(state: AveragingState, env: Env, effects: StrategyEffect[]): void {
  const { neighbours, donation } = state
  if (donation !== undefined) effects.push({ type: 'cancel', id: donation.id })
  state.donation = undefined
  if (neighbours.length > 0) sendAveragingMessage(neighbours[env.random.int(neighbours.length)]!, { type: 'join', round: 0 }, effects)
  effects.push({ type: 'setTimer', id: 'join', delay: JOIN_RETRY_MS })
}

/** Sends a copy of the parameters to a joining trainer. Only one is served at a time, and the others ask again. */
export function sendParameters(state: AveragingState, to: string, effects: StrategyEffect[]): void {
  const { donation, self, size, round } = state
  if (donation !== undefined && donation.peer !== to) return
  if (donation !== undefined) effects.push({ type: 'cancel', id: donation.id })
  const attempt = ++state.attempts
  const id = transferId(attempt, self, to)
  const copy = { arena: 'outgoing', offset: 2 * size, length: size } as const
  effects.push({ type: 'copy', into: copy, from: { arena: 'parameters', offset: 0, length: size } }, { type: 'send', id, to, range: copy })
  state.donation = { id, peer: to }
  sendAveragingMessage(to, { type: 'welcome', round, attempt }, effects)
}

export function onWelcome(state: AveragingState, from: string, message: AveragingMessage, effects: StrategyEffect[]): void {
  const { donation } = state
  if (state.phase !== 'joining' || (donation !== undefined && donation.peer !== from)) return
  // If it was asked twice before its first answer arrived, the donor has restarted the transfer.
  if (donation !== undefined) effects.push({ type: 'cancel', id: donation.id })
  const id = transferId(message.attempt!, from, state.self)
  state.round = message.round
  state.donation = { id, peer: from }
  effects.push({ type: 'receive', id, from, into: { arena: 'parameters', offset: 0, length: state.size } })
  // A slow transfer is no reason to ask another peer.
  effects.push({ type: 'cancelTimer', id: 'join' })
}

/** Handles a completed transfer. @returns whether it delivered this joining trainer's parameters */
export function onParametersReceived(state: AveragingState, id: string, effects: StrategyEffect[]): boolean {
  if (state.phase !== 'joining' || state.donation?.id !== id) return false
  state.donation = undefined
  state.phase = 'training'
  effects.push({ type: 'cancelTimer', id: 'join' }, ...(state.variant.begin?.(state.size) ?? []))
  announceHello(state, effects)
  return true
}

/** Sends `hello` to every neighbour that is not known to participate, and repeats it until they answer. */
export function announceHello(state: AveragingState, effects: StrategyEffect[]): void {
  if (state.phase !== 'training' || state.over) return
  const unheard = state.neighbours.filter(name => !state.participants.has(name))
  for (const name of unheard) sendAveragingMessage(name, { type: 'hello', round: state.round }, effects)
  if (unheard.length > 0) effects.push({ type: 'setTimer', id: 'greet', delay: HELLO_INTERVAL_MS })
}

/** Records that a peer participates, which also means that it no longer needs a copy of the parameters. */
export function addParticipant(state: AveragingState, from: string, { type, round }: AveragingMessage, effects: StrategyEffect[]): void {
  if (state.participants.size < MAX_TRAINERS) state.participants.add(from)
  const { donation } = state
  if (state.phase !== 'training') return
  if (donation?.peer === from) {
    effects.push({ type: 'cancel', id: donation.id })
    state.donation = undefined
  }
  if (type === 'hello') sendAveragingMessage(from, { type: 'taking', round }, effects)
}
