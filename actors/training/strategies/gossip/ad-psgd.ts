import { type Env, MAX_TRAINERS } from '../../../../common/index.ts'
import { choiceOption, integerOption, onlyKnown } from '../options.ts'
import type { ExchangeStrategy, StrategyEffect, StrategyEvent } from '../strategy.ts'
import { type AdPsgdState, askNext, average, compute, giveUp, heard, release, unlock } from './ad-psgd-average.ts'
import { decodeAsk } from './ad-psgd-lock.ts'
import { graphNames, neighboursOf } from './topology.ts'

/**
 * AD-PSGD: a trainer computes a gradient at its own, possibly stale copy, takes the average with one random neighbour, then applies the
 * gradient. Averages are atomic: both sides are locked from the copy they send until both have the mean, (x_i + x_j)/2. One that is
 * locked refuses, and the next neighbour is asked; where all refuse the gradient is applied without an average. Of two that ask each
 * other the one whose name sorts first is heeded. A neighbour answers while it computes.
 *
 * - Sends: n floats each way to one neighbour a step; messages `ask`, `grant`, `refuse` of 5 bytes.
 * - State: none but the parameters; a checkpoint holds nothing more.
 * - A join: the newcomer asks as for an average, and takes the neighbour's parameters as they are. A leave or a death: its parameters go
 *   with it; there is no mass to lose. An average that broke half-way may have reached one side only: the mean over trainers then moves
 *   by 1/p of half their distance.
 *
 * Options: `topology`; `patience`, ms, after which an answer that does not come counts as a refusal.
 *
 * @see Lian et al. 2018, arXiv 1710.06952
 */
export const adPsgd: ExchangeStrategy<AdPsgdState> = {
  name: 'ad-psgd',
  synchronous: false,

  create(options) {
    onlyKnown('ad-psgd', options, ['topology', 'patience'])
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
    else if (state.phase === 'training' || state.phase === 'joining') happened(state, event, env, effects)
    return effects
  },

  settled: ({ phase, lock, candidates }) =>
    phase === 'frozen' || phase === 'left' || (phase === 'training' && lock === undefined && candidates === undefined),
  checkpoint: () => ({}),
  restore: options => adPsgd.create(options)
}

function happened(state: AdPsgdState, event: StrategyEvent, env: Env, effects: StrategyEffect[]): void {
  const { lock } = state
  if (event.type === 'gradients') {
    if (state.phase !== 'training' || event.generation !== state.generation || event.step !== state.step + 1) return
    state.candidates = neighboursOf(state.graph, [...state.neighbours, state.self].sort(), state.self, state.job)
    if (lock === undefined) askNext(state, env, effects)
  } else if (event.type === 'message') {
    const ask = decodeAsk(event.body)
    if (ask !== undefined) heard(state, event.from, ask, env, effects)
  } else if (event.type === 'landed' && lock?.receiving === event.id) {
    average(state, lock, env, effects)
  } else if ((event.type === 'sent' || event.type === 'failed') && lock !== undefined) {
    if (lock.sending === event.id) lock.sending = undefined
    else if (lock.receiving === event.id) lock.broken = true
    else return
    if (lock.broken) lock.receiving = undefined
    release(state, env, effects)
  } else if (event.type === 'timer' && event.id === 'ask') giveUp(state, env, effects)
  // the copy is read once there are samples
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
