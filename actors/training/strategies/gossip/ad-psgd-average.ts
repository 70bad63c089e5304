import { type Env, invariant } from '../../../../common/index.ts'
import type { Range, StrategyEffect } from '../strategy.ts'
import { type Lock, type LockMessage, sendLockMessage } from './ad-psgd-lock.ts'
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
  /** The exchange that currently locks this trainer. */
  lock?: Lock
  /** The number of this trainer's last request. */
  asked: number
  /** While gradients wait for their average: the neighbours that have not been asked yet. */
  candidates?: string[]
  /**
   * The number of averages that peers have requested since the parameters were read for the current gradients. It is undefined while idle.
   */
  staleness?: number | undefined
}

/** Transfers may take this many times `patience`. The limit can be generous, because a peer that has given up refuses a late grant. */
const TRANSFER_TIMEOUT_FACTOR = 60

/** Asks a random remaining neighbour. If none is left, the gradient is applied without an average. */
export function askNext(state: AdPsgdState, env: Env, effects: StrategyEffect[]): void {
  const joining = state.phase === 'joining'
  const candidates = joining ? [...state.neighbours] : state.candidates
  if (candidates === undefined) return
  const peer = candidates.length > 0 ? candidates.splice(env.random.int(candidates.length), 1)[0]! : undefined
  if (peer === undefined) {
    // A joining trainer without neighbours tries again on the next `peers` event.
    if (!joining) finish(state, effects)
    return
  }
  state.asked = (state.asked + 1) >>> 0
  state.lock = { peer, id: state.asked, active: true, granted: false, broken: false }
  sendLockMessage(peer, { type: joining ? 'join' : 'ask', id: state.asked }, effects)
  effects.push({ type: 'setTimer', id: 'ask', delay: state.patience })
}

export function handleMessage(state: AdPsgdState, from: string, { type, id }: LockMessage, env: Env, effects: StrategyEffect[]): void {
  const { lock, self } = state
  const mine = lock?.active === true && lock.peer === from && !lock.granted
  const granted = lock?.granted === true && lock.peer === from && lock.id === id
  if (type === 'ask' || type === 'join') {
    // If two trainers ask each other, both follow the request of the one whose name sorts first.
    const crossed = mine && type === 'ask' && state.phase === 'training'
    if (crossed && self < from) return
    if ((lock !== undefined && !crossed) || state.phase !== 'training') {
      sendLockMessage(from, { type: 'refuse', id }, effects)
      return
    }
    state.lock = { peer: from, id, active: crossed, granted: true, broken: false }
    sendLockMessage(from, { type: 'grant', id }, effects)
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
    // The grant came too late. Refuse it, or the peer would wait for a copy.
    sendLockMessage(from, { type: 'refuse', id }, effects)
  } else if (type === 'refuse' && granted) {
    giveUp(state, env, effects)
  }
}

/** Starts the transfers of an exchange. `asker` is the trainer that numbered it. */
function exchange(state: AdPsgdState, receives: boolean, sends: boolean, asker: string, effects: StrategyEffect[]): void {
  const { lock } = state
  invariant(lock, 'a trainer is locked before it exchanges parameters')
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
  effects.push({ type: 'setTimer', id: 'ask', delay: TRANSFER_TIMEOUT_FACTOR * state.patience })
}

/** Releases the lock once no transfer is pending, and continues with whatever was waiting for it. */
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

/** Abandons the current request or exchange and asks the next neighbour. */
export function giveUp(state: AdPsgdState, env: Env, effects: StrategyEffect[]): void {
  unlock(state, effects)
  askNext(state, env, effects)
}

/** Aborts the exchange that locks this trainer. */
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

/** Averages with the peer's copy, which has just arrived. A joining trainer adopts the copy instead. */
export function average(state: AdPsgdState, lock: Lock, env: Env, effects: StrategyEffect[]): void {
  const [into, from] = [parameters(state), landing(state)]
  effects.push(state.phase === 'joining' ? { type: 'copy', into, from } : { type: 'blend', into, from, factor: 0.5 })
  lock.receiving = undefined
  if (!lock.active && state.staleness !== undefined) state.staleness++
  release(state, env, effects)
}

const parameters = ({ size }: AdPsgdState): Range => ({ arena: 'parameters', offset: 0, length: size })
const landing = ({ size }: AdPsgdState): Range => ({ arena: 'landing', offset: 0, length: size })
