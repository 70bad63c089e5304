import { type Env, invariant } from '../../../common/index.ts'
import { otherTrainers } from '../../exchange/members.ts'
import { checkOptionNames, choiceOption, integerOption } from '../../exchange/options.ts'
import type { ExchangeStrategy, Range, StrategyEffect, StrategyEvent } from '../../exchange/strategy.ts'
import { type GraphName, graphNames, neighboursOf } from './topology.ts'

/**
 * AD-PSGD. A trainer computes a gradient on its own, possibly stale copy, averages with one random neighbour, and then applies the
 * gradient. Averages are atomic: both sides are locked from the moment they send their copy until they have the mean (x_i + x_j)/2. A
 * locked trainer refuses, and the next neighbour is asked. If all refuse, the gradient is applied without an average. If two trainers ask
 * each other, the request of the one whose name sorts first wins. A trainer answers requests while it computes.
 *
 * - Traffic: n floats each way to one neighbour per step, and the 5-byte messages `ask`, `grant` and `refuse`.
 * - State: only the parameters.
 * - Join: the new trainer asks as it would for an average, and adopts the neighbour's parameters.
 * - Leave or failure: the trainer's parameters are lost, but there is no push-sum weight to lose. An interrupted average may have reached
 *   only one side, which moves the mean over all trainers by 1/p of half the distance between the two.
 *
 * Options: `topology`; `patience`, the time in ms after which a missing answer counts as a refusal.
 *
 * The baseline in facebookresearch/stochastic_gradient_push averages continuously in the background, and not once per step.
 *
 * @see Lian et al. 2018, arXiv 1710.06952
 */
export const adPsgd: ExchangeStrategy<AdPsgdState> = {
  name: 'ad-psgd',
  synchronous: false,
  localUpdates: true,

  create(options) {
    checkOptionNames('ad-psgd', options, ['topology', 'patience'])
    const graph = choiceOption('ad-psgd', options, 'topology', graphNames)
    const timeoutMs = integerOption('ad-psgd', options, 'patience', 2000, 1, 3_600_000)
    const fresh = { self: '', job: '', size: 0, generation: -1, step: 0, asked: 0 }
    return { graph, timeoutMs, ...fresh, phase: 'new', neighbours: [] }
  },

  arenas: (_, { size }) => ({ outgoing: size, landing: size, state: 0 }),

  step(state, event, env) {
    const effects: StrategyEffect[] = []
    if (event.type === 'group') {
      const { self, job, size, generation, members, rank } = event.group
      if (state.neighbours.length === 0) state.neighbours = members.map(m => m.trainer).filter(name => name !== self)
      Object.assign(state, { self, job, size, generation, step: event.step, lock: undefined, candidates: undefined })
      state.phase = rank >= 0 ? 'training' : 'joining'
      if (rank >= 0) compute(state, effects)
      else askNext(state, env, effects)
    } else if (event.type === 'peers') peers(state, event.alive, env, effects)
    else if (state.phase === 'training' || state.phase === 'joining') handleEvent(state, event, env, effects)
    return effects
  },

  settled: ({ phase, lock, candidates }) =>
    phase === 'frozen' || phase === 'left' || (phase === 'training' && lock === undefined && candidates === undefined),
  checkpoint: () => ({}),
  restore: options => adPsgd.create(options)
}

function handleEvent(state: AdPsgdState, event: StrategyEvent, env: Env, effects: StrategyEffect[]): void {
  const { lock } = state
  if (event.type === 'gradients') {
    if (state.phase !== 'training' || event.generation !== state.generation || event.step !== state.step + 1) return
    state.candidates = neighboursOf(state.graph, [...state.neighbours, state.self].sort(), state.self, state.job)
    if (lock === undefined) askNext(state, env, effects)
  } else if (event.type === 'message') {
    const ask = decodeLockMessage(event.body)
    if (ask !== undefined) handleMessage(state, event.from, ask, env, effects)
  } else if (event.type === 'landed' && lock?.receiving === event.id) {
    average(state, lock, env, effects)
  } else if ((event.type === 'sent' || event.type === 'failed') && lock !== undefined) {
    if (lock.sending === event.id) lock.sending = undefined
    else if (lock.receiving === event.id) lock.broken = true
    else return
    if (lock.broken) lock.receiving = undefined
    release(state, env, effects)
  } else if (event.type === 'timer' && event.id === 'ask') giveUp(state, env, effects)
  // The parameters are read only when samples become available.
  else if (event.type === 'idle') state.staleness = undefined
  else if (event.type === 'freeze') state.phase = 'frozen'
  else if (event.type === 'leave') {
    unlock(state, effects)
    state.phase = 'left'
  }
}

function peers(state: AdPsgdState, alive: string[], env: Env, effects: StrategyEffect[]): void {
  state.neighbours = otherTrainers(alive, state.self)
  if (state.phase !== 'training' && state.phase !== 'joining') return
  state.candidates = state.candidates?.filter(name => state.neighbours.includes(name))
  const gone = state.lock !== undefined && !state.neighbours.includes(state.lock.peer)
  if (gone || (state.phase === 'joining' && state.lock === undefined)) giveUp(state, env, effects)
}

// --- Averaging with one neighbour ---

export interface AdPsgdState {
  graph: GraphName
  timeoutMs: number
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
function askNext(state: AdPsgdState, env: Env, effects: StrategyEffect[]): void {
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
  effects.push({ type: 'setTimer', id: 'ask', delay: state.timeoutMs, awaitsTransfers: true })
}

function handleMessage(state: AdPsgdState, from: string, { type, id }: LockMessage, env: Env, effects: StrategyEffect[]): void {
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
  effects.push({ type: 'setTimer', id: 'ask', delay: TRANSFER_TIMEOUT_FACTOR * state.timeoutMs, awaitsTransfers: true })
}

/** Releases the lock once no transfer is pending, and continues with whatever was waiting for it. */
function release(state: AdPsgdState, env: Env, effects: StrategyEffect[]): void {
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
function giveUp(state: AdPsgdState, env: Env, effects: StrategyEffect[]): void {
  unlock(state, effects)
  askNext(state, env, effects)
}

/** Aborts the exchange that locks this trainer. */
function unlock(state: AdPsgdState, effects: StrategyEffect[]): void {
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

function compute(state: AdPsgdState, effects: StrategyEffect[]): void {
  state.staleness = 0
  effects.push({ type: 'compute', generation: state.generation, step: state.step + 1 })
}

/** Averages with the peer's copy, which has just arrived. A joining trainer adopts the copy instead. */
function average(state: AdPsgdState, lock: Lock, env: Env, effects: StrategyEffect[]): void {
  const [into, from] = [parameters(state), landing(state)]
  effects.push(state.phase === 'joining' ? { type: 'copy', into, from } : { type: 'blend', into, from, factor: 0.5 })
  lock.receiving = undefined
  if (!lock.active && state.staleness !== undefined) state.staleness++
  release(state, env, effects)
}

const parameters = ({ size }: AdPsgdState): Range => ({ arena: 'parameters', offset: 0, length: size })
const landing = ({ size }: AdPsgdState): Range => ({ arena: 'landing', offset: 0, length: size })

// --- Locks and their messages ---

/** An exchange that locks its two trainers. */
export interface Lock {
  peer: string
  /** The number that the requesting trainer gave the exchange. */
  id: number
  /** Whether this trainer's own gradients are waiting for this average. */
  active: boolean
  granted: boolean
  /** Whether the transfer of the peer's copy failed. */
  broken: boolean
  /** The ids of the pending transfers. */
  sending?: string | undefined
  receiving?: string | undefined
}

/**
 * The control messages of AD-PSGD.
 *
 * - `ask` requests an average, and `join` requests a copy of the parameters.
 * - `grant`: the sender is now locked and its copy follows. `refuse`: it is locked in another exchange.
 */
export interface LockMessage {
  type: 'ask' | 'join' | 'grant' | 'refuse'
  id: number
}

const kinds = ['ask', 'join', 'grant', 'refuse'] as const

/** The encoding is one byte for the type, followed by the id as a little-endian u32. */
function sendLockMessage(to: string, { type, id }: LockMessage, effects: StrategyEffect[]): void {
  const body = new Uint8Array(5)
  body[0] = kinds.indexOf(type)
  new DataView(body.buffer).setUint32(1, id, true)
  effects.push({ type: 'message', to, body })
}

/** @returns undefined if the message is malformed */
function decodeLockMessage(body: Uint8Array): LockMessage | undefined {
  const type = kinds[body[0] ?? 255]
  if (type === undefined || body.length !== 5) return undefined
  return { type, id: new DataView(body.buffer, body.byteOffset).getUint32(1, true) }
}
