import type { Env } from '../../../../common/index.ts'
import type { Range, StrategyEffect } from '../strategy.ts'
import { type Ask, type Locked, tellAsk } from './ad-psgd-lock.ts'
import type { GraphName } from './topology.ts'

export interface AdPsgdState {
  graph: GraphName
  patience: number
  self: string
  job: string
  size: number
  generation: number
  phase: 'new' | 'joining' | 'training' | 'left' | 'frozen'
  step: number
  neighbours: string[]
  /** The exchange this trainer is locked in. */
  lock?: Locked
  /** Number of the last exchange asked for. */
  asked: number
  /** Gradients are there and wait for the average; the neighbours not yet asked for it. */
  candidates?: string[]
  /** Averages that others asked for since the copy was read that gradients are computed at; undefined while that is still to come. */
  staleness?: number | undefined
}

/** Copies on their way may take so many times the patience for an answer: whoever breaks an exchange off says so. */
const COPYING = 60

/** Asks the next neighbour at random; with none left, the gradient is applied as it is. */
export function askNext(state: AdPsgdState, env: Env, effects: StrategyEffect[]): void {
  const joining = state.phase === 'joining'
  const candidates = joining ? [...state.neighbours] : state.candidates
  if (candidates === undefined) return
  const peer = candidates.length > 0 ? candidates.splice(env.random.int(candidates.length), 1)[0]! : undefined
  if (peer === undefined) {
    // a newcomer without neighbours will be told of some
    if (!joining) finish(state, effects)
    return
  }
  state.asked = (state.asked + 1) >>> 0
  state.lock = { peer, id: state.asked, active: true, granted: false, broken: false }
  tellAsk(peer, { type: joining ? 'join' : 'ask', id: state.asked }, effects)
  effects.push({ type: 'setTimer', id: 'ask', delay: state.patience })
}

export function heard(state: AdPsgdState, from: string, { type, id }: Ask, env: Env, effects: StrategyEffect[]): void {
  const { lock, self } = state
  const mine = lock?.active === true && lock.peer === from && !lock.granted
  const granted = lock?.granted === true && lock.peer === from && lock.id === id
  if (type === 'ask' || type === 'join') {
    // of two that ask each other, the first by name is heeded by both
    const crossed = mine && type === 'ask' && state.phase === 'training'
    if (crossed && self < from) return
    if ((lock !== undefined && !crossed) || state.phase !== 'training') {
      tellAsk(from, { type: 'refuse', id }, effects)
      return
    }
    state.lock = { peer: from, id, active: crossed, granted: true, broken: false }
    tellAsk(from, { type: 'grant', id }, effects)
    exchange(state, type === 'ask', true, from, effects)
  } else if (mine && lock.id === id) {
    if (type === 'grant') {
      lock.granted = true
      exchange(state, true, state.phase === 'training', self, effects)
    } else {
      state.lock = undefined
      effects.push(state.phase === 'joining' ? { type: 'setTimer', id: 'ask', delay: 50 } : { type: 'cancelTimer', id: 'ask' })
      if (state.phase === 'training') askNext(state, env, effects)
    }
  } else if (type === 'grant' && !granted) {
    // The answer comes too late: the other one would wait for a copy.
    tellAsk(from, { type: 'refuse', id }, effects)
  } else if (type === 'refuse' && granted) {
    giveUp(state, env, effects)
  }
}

/** Both copies go on their way; `asker` numbered the exchange. */
function exchange(state: AdPsgdState, receives: boolean, sends: boolean, asker: string, effects: StrategyEffect[]): void {
  const lock = state.lock!
  const idOf = (from: string) => `v${lock.id}.${asker}.${from === asker ? 'a' : 'b'}`
  if (sends) {
    lock.sending = idOf(state.self)
    const range: Range = { arena: 'outgoing', offset: 0, length: state.size }
    effects.push({ type: 'copy', into: range, from: parameters(state) }, { type: 'send', id: lock.sending, to: lock.peer, range })
  }
  if (receives) {
    lock.receiving = idOf(lock.peer)
    effects.push({ type: 'receive', id: lock.receiving, from: lock.peer, into: landing(state) })
  }
  effects.push({ type: 'setTimer', id: 'ask', delay: COPYING * state.patience })
}

/** Unlocks where nothing is on its way any more, and goes on with what waits. */
export function release(state: AdPsgdState, env: Env, effects: StrategyEffect[]): void {
  const { lock } = state
  if (lock === undefined || lock.sending !== undefined || lock.receiving !== undefined) return
  state.lock = undefined
  effects.push({ type: 'cancelTimer', id: 'ask' })
  if (state.phase === 'joining') {
    if (lock.broken) askNext(state, env, effects)
    else {
      state.phase = 'training'
      compute(state, effects)
    }
  } else if (lock.active) finish(state, effects)
  else askNext(state, env, effects)
}

/** The answer or the exchange does not come: the next neighbour is asked. */
export function giveUp(state: AdPsgdState, env: Env, effects: StrategyEffect[]): void {
  unlock(state, effects)
  askNext(state, env, effects)
}

/** Breaks off the exchange this trainer is locked in. */
export function unlock(state: AdPsgdState, effects: StrategyEffect[]): void {
  const { lock } = state
  if (lock !== undefined) {
    for (const id of [lock.sending, lock.receiving]) if (id !== undefined) effects.push({ type: 'cancel', id })
    state.lock = undefined
  }
  effects.push({ type: 'cancelTimer', id: 'ask' })
}

function finish(state: AdPsgdState, effects: StrategyEffect[]): void {
  if (state.candidates === undefined) return
  state.candidates = undefined
  if (state.staleness !== undefined) effects.push({ type: 'report', name: 'staleness', value: state.staleness })
  effects.push({ type: 'apply', step: ++state.step })
  compute(state, effects)
}

export function compute(state: AdPsgdState, effects: StrategyEffect[]): void {
  state.staleness = 0
  effects.push({ type: 'compute', generation: state.generation, step: state.step + 1 })
}

/** The other's copy is here. */
export function average(state: AdPsgdState, lock: Locked, env: Env, effects: StrategyEffect[]): void {
  const [into, from] = [parameters(state), landing(state)]
  effects.push(state.phase === 'joining' ? { type: 'copy', into, from } : { type: 'blend', into, from, factor: 0.5 })
  lock.receiving = undefined
  if (!lock.active && state.staleness !== undefined) state.staleness++
  release(state, env, effects)
}

const parameters = ({ size }: AdPsgdState): Range => ({ arena: 'parameters', offset: 0, length: size })
const landing = ({ size }: AdPsgdState): Range => ({ arena: 'landing', offset: 0, length: size })
