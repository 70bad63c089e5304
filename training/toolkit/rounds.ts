import { InvalidParametersError } from '../../common/index.ts'
import { interruptedRound, type Reducer, type ReducerLayout, type ReductionOptions } from '../collectives/reducer.ts'
import { createReducer, parseReductionOptions, reducerAllreduces, reducerSizes, reductionOptionNames } from '../collectives/reduction.ts'
import { rankedTrainers } from '../exchange/members.ts'
import { checkOptionNames, integerOption } from '../exchange/options.ts'
import type { ExchangeStrategy, Group, GroupLayout, Range, StrategyEffect, StrategyOptions } from '../exchange/strategy.ts'

/** The inputs and the output of an outer update, which runs after the averaging at the end of a round. */
export interface Round {
  /** W: the parameters at the start of the round, which are equal on all ranks. */
  anchor: Range
  /** G: the mean over ranks of (parameters after the local steps − anchor), weighted by the samples that each rank trained. */
  mean: Range
  /** The outer momentum, which starts as zeros. Its length is 0 if the strategy keeps none, and several arrays follow each other. */
  momentum: Range
  /** The update writes the starting point of the next round here. */
  parameters: Range
  /** The learning rate of the round's last local step. */
  rate: number
  ranks: number
  /** The number of this round, from 1. */
  number: number
  /** Whether this is the job's last round. */
  last: boolean
}

/** Defines a strategy for {@link rounds}: its options and its outer update. */
export interface Outer<O> {
  name: string
  /** The default of the option `h`. */
  h: number
  /** The option names other than `h` and the reduction options. */
  known: readonly string[]
  options(options: StrategyOptions): O
  /** Whether {@link Round.momentum} is kept, or the number of such arrays. */
  momentum: boolean | number
  /** Whether the local optimizers' state is averaged too. */
  averagesOptimizer?(options: O): boolean
  update(options: O, round: Round): StrategyEffect[]
}

export class RoundsState<O> {
  options: O
  h: number
  reduction: ReductionOptions
  size = 0
  optimizer = 0
  statistics = 0
  generation = -1
  /** The number of local steps applied, now and at the last commit. */
  step = 0
  committed = 0
  /** The number of samples that this rank has trained since the last commit. */
  samples = 0
  /** The batch size of each local step since then. It is undefined if the group does not send counts. */
  counts?: number[] | undefined
  rate = 0
  last = false
  ranks = 1
  reducer?: Reducer | undefined
  /** The {@link interruptedRound} at the last freeze. */
  interruptedRound = 0

  constructor(outer: Outer<O>, options: StrategyOptions) {
    checkOptionNames(outer.name, options, ['h', ...reductionOptionNames, ...outer.known])
    this.reduction = parseReductionOptions(outer.name, options)
    this.h = integerOption(outer.name, options, 'h', outer.h, 1, 1_000_000)
    this.options = outer.options(options)
  }
}

/**
 * Builds a synchronous strategy with periodic averaging, such as local SGD, BMUF, SlowMo or DiLoCo. Every rank takes `h` local steps with
 * its own optimizer. The ranks then average their parameter deltas with an allreduce, and {@link Outer.update} computes the starting point
 * of the next round.
 *
 * - Traffic: one allreduce of `size` + 1 floats per round. The extra float is the rank's sample count n_r, so the mean is
 *   Σ n_r·Δ_r / Σ n_r and a rank that had nothing to train has no influence. A codec or an aggregation rule applies to n_r·Δ_r.
 *   With {@link Group.counts}, `h` more floats follow: the batch size of each local step. A round may span several epochs, and their sum
 *   says how many samples it applied in each.
 * - State: arena `state` holds the anchor and any outer momentum. Both are equal on all ranks and are checkpointed. Each rank keeps its own
 *   optimizer state, unless that is averaged too.
 * - A failure, leave, join or stop ends the round early, with the plain mean in the place of the outer update, whose momentum is sized for
 *   whole rounds. A joining trainer copies the parameters, the optimizer state and arena `state` from a rank that holds the commit.
 */
export function rounds<O>(outer: Outer<O>): ExchangeStrategy<RoundsState<O>> {
  const stateArrays = 1 + Number(outer.momentum)
  const averages = (state: RoundsState<O>) => outer.averagesOptimizer?.(state.options) ?? false
  /** The summed array is the parameter delta, then an uncompressed tail: running statistics, optimizer state, samples and counts. */
  function layoutOf(state: RoundsState<O>, { size, optimizer, statistics = 0, counts, matrices = [] }: GroupLayout): ReducerLayout {
    const summed = { size: size - statistics, tail: statistics + (averages(state) ? optimizer : 0) + 1 + (counts ? state.h : 0) }
    return { arena: 'outgoing', ...summed, outgoing: summed.size + summed.tail, matrices }
  }
  /** The round number follows from the step, so that a codec's warm-up continues across generations. */
  const roundAfter = (state: RoundsState<O>, step: number) => Math.floor(step / state.h) + 1

  function begin(state: RoundsState<O>, group: Group, step: number, effects: StrategyEffect[]): void {
    const trainers = rankedTrainers(group)
    const { generation, size, optimizer, statistics = 0 } = group
    Object.assign(state, { generation, size, optimizer, statistics, ranks: trainers.length })
    Object.assign(state, { step, committed: step, samples: 0, counts: group.counts ? [] : undefined, last: false })
    effects.push({ type: 'copy', into: anchorOf(state), from: parametersOf(state) })
    const layout = layoutOf(state, group)
    const init = { ...layout, key: `r${group.generation}`, trainers, rank: group.rank, interruptedRound: state.interruptedRound }
    const counts = group.counts ? state.h : 0
    const own = { samples: layout.tail - counts - 1, counts, state: group.size * stateArrays }
    state.reducer = createReducer(state.reduction, { ...init, ...own }, roundAfter(state, step), effects)
    effects.push({ type: 'compute', generation: group.generation, step: step + 1 })
  }

  /** outgoing ← [n·(parameters − anchor), n·optimizer, n, counts] */
  function contributeDelta(state: RoundsState<O>, reducer: Reducer, effects: StrategyEffect[]): void {
    const delta: Range = { arena: 'outgoing', offset: 0, length: state.size }
    const samples = samplesOf(state)
    effects.push(
      { type: 'fill', into: samples, value: state.samples },
      { type: 'copy', into: delta, from: parametersOf(state) },
      { type: 'combine', into: delta, from: anchorOf(state), alpha: 1, beta: -1 }
    )
    if (averages(state)) effects.push({ type: 'copy', into: optimizerPart(state), from: optimizerOf(state) })
    const whole: Range = { arena: 'outgoing', offset: 0, length: samples.offset }
    effects.push({ type: 'multiply', into: whole, from: whole, by: samples })
    const counts = countsOf(state)
    if (counts !== undefined) {
      // A round may end early.
      effects.push({ type: 'fill', into: counts, value: 0 })
      for (const [i, value] of state.counts!.entries())
        effects.push({ type: 'fill', into: { ...counts, offset: counts.offset + i, length: 1 }, value })
    }
    reducer.contribute(effects, state.samples)
    progress(state, reducer, effects)
  }

  function samplesOf(state: RoundsState<O>): Range {
    return { arena: 'outgoing', offset: state.size + (averages(state) ? state.optimizer : 0), length: 1 }
  }

  function countsOf(state: RoundsState<O>): Range | undefined {
    return state.counts && { arena: 'outgoing', offset: samplesOf(state).offset + 1, length: state.h }
  }

  function progress(state: RoundsState<O>, reducer: Reducer, effects: StrategyEffect[]): void {
    if (reducer.hasResult() && state.committed < state.step) {
      // Peers may still be reading arena `outgoing`. The gradients have been applied, so their arena is free to hold the mean.
      const mean: Range = { arena: 'gradients', offset: 0, length: state.size }
      const samples = samplesOf(state)
      const sum: Range = { arena: 'outgoing', offset: 0, length: state.size }
      if (averages(state)) effects.push({ type: 'divide', into: optimizerOf(state), from: optimizerPart(state), by: samples })
      const momentum: Range = { arena: 'state', offset: state.size, length: state.size * (stateArrays - 1) }
      const { rate, ranks, last } = state
      const number = roundAfter(state, state.committed)
      const round: Round = { anchor: anchorOf(state), mean, momentum, parameters: parametersOf(state), rate, ranks, number, last }
      // Running statistics take the plain mean. Adding it to the anchor and zeroing the delta keeps the outer momentum away from them.
      const statistics = (of: Range): Range => ({ ...of, offset: of.offset + state.size - state.statistics, length: state.statistics })
      if (state.statistics > 0) {
        effects.push({ type: 'divide', into: statistics(mean), from: statistics(sum), by: samples })
        effects.push({ type: 'combine', into: statistics(round.anchor), from: statistics(mean), alpha: 1, beta: 1 })
        effects.push({ type: 'fill', into: statistics(mean), value: 0 })
      }
      // This comes last, so that it can share a pass over memory with the update.
      const weights = { length: state.size - state.statistics }
      effects.push({ type: 'divide', into: { ...mean, ...weights }, from: { ...sum, ...weights }, by: samples })
      const isCutShort = !last && state.step - state.committed < state.h
      effects.push(...(isCutShort ? plainMean(round) : outer.update(state.options, round)))
      effects.push({ type: 'copy', into: anchorOf(state), from: parametersOf(state) }, { type: 'commit', step: state.step })
      state.committed = state.step
      state.samples = 0
      state.counts &&= []
    }
    if (reducer.over()) {
      reducer.next()
      effects.push({ type: 'compute', generation: state.generation, step: state.step + 1 })
    }
  }

  return {
    name: outer.name,
    synchronous: true,
    rounds: true,
    endsRounds: true,
    stateArrays,
    counts: countsOf,
    localSteps: ({ h }) => h,
    roundEnd: ({ h }, committed) => committed + h,

    create(options) {
      const state = new RoundsState(outer, options)
      const { reduction } = state
      if (averages(state) && (reduction.coding !== undefined || reduction.rule !== undefined || reduction.power > 0)) {
        throw new InvalidParametersError(
          `strategy '${outer.name}' cannot combine 'average-optimizer' with a codec or 'aggregate', which apply only to updates; choose one`
        )
      }
      return state
    },

    arenas(state, group) {
      const layout = layoutOf(state, group)
      const sums = reducerSizes(state.reduction, layout, group.members.length)
      return { landing: sums.landing, outgoing: layout.outgoing + sums.outgoing, state: group.size * stateArrays + sums.state }
    },

    allreduces: (state, group, generation, step) =>
      reducerAllreduces(state.reduction, layoutOf(state, group), `r${generation}`, roundAfter(state, step)),

    step(state, event) {
      const effects: StrategyEffect[] = []
      const { reducer } = state
      if (event.type === 'group') begin(state, event.group, event.step, effects)
      else if (event.type === 'freeze') {
        if (reducer !== undefined) state.interruptedRound = interruptedRound(reducer)
        state.reducer = undefined
      } else if (reducer === undefined) return effects
      else if (event.type === 'landed' || event.type === 'sent') {
        if (reducer[event.type](event.id, effects)) progress(state, reducer, effects)
      } else if (event.type === 'gradients' && event.generation === state.generation && event.step === state.step + 1 && !reducer.ready()) {
        state.step++
        state.samples += event.samples
        state.counts?.push(event.count ?? event.samples)
        state.rate = event.rate
        state.last = event.last ?? false
        effects.push({ type: 'apply', step: state.step })
        if (state.step - state.committed >= state.h || state.last || event.endsRound) contributeDelta(state, reducer, effects)
        else effects.push({ type: 'compute', generation: state.generation, step: state.step + 1 })
      }
      return effects
    },

    // A rank that has committed may still owe a peer its part of the sum.
    settled: ({ reducer, step, committed }) => reducer === undefined || (step === committed && !reducer.ready()),
    checkpoint: () => ({}),
    restore(options) {
      return this.create(options)
    }
  }
}

/** W ← W + G */
export function plainMean({ anchor, mean, parameters }: Round): StrategyEffect[] {
  return [
    { type: 'copy', into: parameters, from: anchor },
    { type: 'reduce', into: parameters, from: mean }
  ]
}

const parametersOf = ({ size }: { size: number }): Range => ({ arena: 'parameters', offset: 0, length: size })
const anchorOf = ({ size }: { size: number }): Range => ({ arena: 'state', offset: 0, length: size })
const optimizerOf = ({ optimizer }: { optimizer: number }): Range => ({ arena: 'optimizer', offset: 0, length: optimizer })
const optimizerPart = (state: RoundsState<unknown>): Range => ({ arena: 'outgoing', offset: state.size, length: state.optimizer })
