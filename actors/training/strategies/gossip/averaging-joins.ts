import { type Env, MAX_TRAINERS } from '../../../../common/index.ts'
import type { StrategyEffect } from '../strategy.ts'
import type { MeetingsState } from './averaging.ts'
import { type MeetingMessage, tellMeeting } from './averaging-messages.ts'

/** A newcomer asks another trainer after this long, ms: the one that was asked may be new itself. */
const RETRY = 200
/** A hello that is not answered is said again after this long, ms. */
const GREET = 500

const transferOf = (attempt: number, donor: string, newcomer: string) => `d${attempt}.${donor}>${newcomer}`

/** Asks a random neighbour for its parameters. */
export function joinAgain(state: MeetingsState, env: Env, effects: StrategyEffect[]): void {
  const { neighbours, donation } = state
  if (donation !== undefined) effects.push({ type: 'cancel', id: donation.id })
  state.donation = undefined
  if (neighbours.length > 0) tellMeeting(neighbours[env.random.int(neighbours.length)]!, { type: 'join', round: 0 }, effects)
  effects.push({ type: 'setTimer', id: 'join', delay: RETRY })
}

/** Sends a copy of the parameters to a newcomer; one at a time, the others ask again. */
export function donate(state: MeetingsState, to: string, effects: StrategyEffect[]): void {
  const { donation, self, size, round } = state
  if (donation !== undefined && donation.peer !== to) return
  if (donation !== undefined) effects.push({ type: 'cancel', id: donation.id })
  const attempt = ++state.attempts
  const id = transferOf(attempt, self, to)
  const copy = { arena: 'outgoing', offset: 2 * size, length: size } as const
  effects.push({ type: 'copy', into: copy, from: { arena: 'parameters', offset: 0, length: size } }, { type: 'send', id, to, range: copy })
  state.donation = { id, peer: to }
  tellMeeting(to, { type: 'welcome', round, attempt }, effects)
}

export function welcomed(state: MeetingsState, from: string, message: MeetingMessage, effects: StrategyEffect[]): void {
  const { donation } = state
  if (state.phase !== 'joining' || (donation !== undefined && donation.peer !== from)) return
  // asked twice before the first answer was here, the donor has begun anew
  if (donation !== undefined) effects.push({ type: 'cancel', id: donation.id })
  const id = transferOf(message.attempt!, from, state.self)
  state.round = message.round
  state.donation = { id, peer: from }
  effects.push({ type: 'receive', id, from, into: { arena: 'parameters', offset: 0, length: state.size } })
  // a slow transfer is no reason to ask another
  effects.push({ type: 'cancelTimer', id: 'join' })
}

/** A transfer is whole. @returns whether this newcomer now has parameters */
export function donated(state: MeetingsState, id: string, effects: StrategyEffect[]): boolean {
  if (state.phase !== 'joining' || state.donation?.id !== id) return false
  state.donation = undefined
  state.phase = 'training'
  effects.push({ type: 'cancelTimer', id: 'join' }, ...(state.variant.begin?.(state.size) ?? []))
  greet(state, effects)
  return true
}

/** Tells those of whom it is not known that they take part that this trainer does, until they say so. */
export function greet(state: MeetingsState, effects: StrategyEffect[]): void {
  if (state.phase !== 'training' || state.over) return
  const unheard = state.neighbours.filter(name => !state.taking.has(name))
  for (const name of unheard) tellMeeting(name, { type: 'hello', round: state.round }, effects)
  if (unheard.length > 0) effects.push({ type: 'setTimer', id: 'greet', delay: GREET })
}

/** Somebody takes part: it needs no copy of the parameters any more. */
export function takesPart(state: MeetingsState, from: string, { type, round }: MeetingMessage, effects: StrategyEffect[]): void {
  if (state.taking.size < MAX_TRAINERS) state.taking.add(from)
  const { donation } = state
  if (state.phase !== 'training') return
  if (donation?.peer === from) {
    effects.push({ type: 'cancel', id: donation.id })
    state.donation = undefined
  }
  if (type === 'hello') tellMeeting(from, { type: 'taking', round }, effects)
}
