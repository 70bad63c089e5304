import { type Env, MAX_TRAINERS } from '../../../../common/index.ts'
import { checkOptionNames, choiceOption, integerOption } from '../options.ts'
import type { ExchangeStrategy, StrategyEffect, StrategyEvent } from '../strategy.ts'
import { type AdPsgdState, askNext, average, compute, giveUp, handleMessage, release, unlock } from './ad-psgd-average.ts'
import { decodeLockMessage } from './ad-psgd-lock.ts'
import { graphNames, neighboursOf } from './topology.ts'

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
 * @see Lian et al. 2018, arXiv 1710.06952
 */
export const adPsgd: ExchangeStrategy<AdPsgdState> = {
  name: 'ad-psgd',
  synchronous: false,

  create(options) {
    checkOptionNames('ad-psgd', options, ['topology', 'patience'])
    const graph = choiceOption('ad-psgd', options, 'topology', graphNames)
    const patience = integerOption('ad-psgd', options, 'patience', 2000, 1, 3_600_000)
    const fresh = { self: '', job: '', size: 0, generation: -1, step: 0, asked: 0 }
    return { graph, patience, ...fresh, phase: 'new', neighbours: [] }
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
  const others = alive.filter(name => name !== state.self)
  state.neighbours = others.sort().slice(0, MAX_TRAINERS)
  if (state.phase !== 'training' && state.phase !== 'joining') return
  state.candidates = state.candidates?.filter(name => state.neighbours.includes(name))
  const gone = state.lock !== undefined && !state.neighbours.includes(state.lock.peer)
  if (gone || (state.phase === 'joining' && state.lock === undefined)) giveUp(state, env, effects)
}
