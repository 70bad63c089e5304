import { InvalidParametersError } from '../../../../common/index.ts'
import {
  brokenOff,
  type Summation,
  type Summing,
  summation,
  summationSizes,
  summingBy,
  summingOptions
} from '../../collectives/reduction.ts'
import { integerOption, onlyKnown } from '../options.ts'
import type { ExchangeStrategy, Group, Range, StrategyEffect, StrategyOptions } from '../strategy.ts'

/** What an outer update works on, between the mean of a round and the next round. */
export interface Round {
  /** Where the round began, W: equal on all ranks. */
  anchor: Range
  /** G: the mean over ranks of (parameters after the local steps − anchor), weighted by the samples that each rank trained. */
  mean: Range
  /** Kept from round to round; zeros at first. Of length 0 where the strategy keeps none. */
  momentum: Range
  /** Where the next round begins; the update writes it. */
  parameters: Range
  /** Learning rate of the round's last local step. */
  rate: number
  ranks: number
  /** No round follows. */
  last: boolean
}

/** What tells one strategy of rounds from another: its options, and its outer update as arithmetic. */
export interface Outer<O> {
  name: string
  /** Default of option `h`. */
  h: number
  /** Options beside `h` and those of sums. */
  known: readonly string[]
  options(options: StrategyOptions): O
  /** Whether {@link Round.momentum} is kept. */
  momentum: boolean
  /** Whether the mean is also taken of the local optimizers' state. */
  averagesOptimizer?(options: O): boolean
  update(options: O, round: Round): StrategyEffect[]
}

export interface RoundsState<O> {
  options: O
  h: number
  summing: Summing
  size: number
  optimizer: number
  statistics: number
  generation: number
  /** Local steps applied, and the number of them at the last commit. */
  step: number
  committed: number
  /** Samples trained here since then. */
  samples: number
  /** The batch size of each local step since then. It is undefined if the group does not send counts. */
  counts?: number[] | undefined
  rate: number
  last: boolean
  ranks: number
  sum?: Summation | undefined
  /** Of the last sum that a freeze ended. */
  brokenOff: number
}

/**
 * Local steps and a mean: the frame of local SGD, BMUF, SlowMo and DiLoCo. Every rank takes `h` local steps with its own optimizer,
 * then all ranks take the mean of how far they moved by an allreduce, and {@link Outer.update} says where the next round begins.
 *
 * - Sent: once a round, what the allreduce of `size` floats and one more sends. The last float is the rank's samples, so that the
 *   mean is Σ n_r·Δ_r / Σ n_r and a rank that had nothing to train moves nobody. With a codec or an aggregation: what those send of n_r·Δ_r.
 *   With {@link Group.counts}, `h` more floats follow: the batch size of each local step. A round may span several epochs, and their sum
 *   says how many samples it applied in each.
 * - State: the anchor, and the outer momentum where there is one, in arena `state`: equal on all ranks, and part of a checkpoint.
 *   The local optimizers' state stays with its rank, unless it is averaged too.
 * - A death, a leave or a join freezes the generation: local steps since the last commit are undone and their samples trained anew in
 *   the next one; the outer momentum is kept. A newcomer takes parameters, optimizer and state of a rank that holds the commit.
 */
export function rounds<O>(outer: Outer<O>): ExchangeStrategy<RoundsState<O>> {
  const averages = (state: RoundsState<O>) => outer.averagesOptimizer?.(state.options) ?? false
  /** What is summed: what moved, and behind it what travels as it is: running statistics, the optimizer's state, the samples, the counts. */
  const parts = (
    state: RoundsState<O>,
    { size, optimizer, statistics = 0, counts }: Pick<Group, 'size' | 'optimizer' | 'statistics' | 'counts'>
  ) => ({
    size: size - statistics,
    tail: statistics + (averages(state) ? optimizer : 0) + 1 + (counts ? state.h : 0)
  })

  function begin(state: RoundsState<O>, group: Group, step: number, effects: StrategyEffect[]): void {
    const trainers = group.members.map(m => m.trainer)
    if (trainers[group.rank] !== group.self) {
      throw new InvalidParametersError(`trainer ${group.self} is not rank ${group.rank} of generation ${group.generation}`)
    }
    Object.assign(state, {
      generation: group.generation,
      size: group.size,
      optimizer: group.optimizer,
      statistics: group.statistics ?? 0,
      ranks: trainers.length
    })
    Object.assign(state, { step, committed: step, samples: 0, counts: group.counts ? [] : undefined, last: false })
    effects.push({ type: 'copy', into: anchorOf(state), from: parametersOf(state) })
    const { size, tail } = parts(state, group)
    const init = { key: `r${group.generation}`, trainers, nodes: group.members, rank: group.rank, arena: 'outgoing' as const, size, tail }
    const counts = group.counts ? state.h : 0
    const own = {
      samples: tail - counts - 1,
      counts,
      outgoing: size + tail,
      state: group.size * (outer.momentum ? 2 : 1),
      matrices: group.matrices,
      brokenOff: state.brokenOff
    }
    // numbered by steps, so that a codec's warm-up goes on where it was
    state.sum = summation(state.summing, { ...init, ...own }, Math.floor(step / state.h) + 1, effects)
    effects.push({ type: 'compute', generation: group.generation, step: step + 1 })
  }

  /** outgoing ← [n·(parameters − anchor), n·optimizer, n, counts] */
  function offer(state: RoundsState<O>, sum: Summation, effects: StrategyEffect[]): void {
    const moved: Range = { arena: 'outgoing', offset: 0, length: state.size }
    const samples = samplesOf(state)
    effects.push(
      { type: 'copy', into: moved, from: parametersOf(state) },
      { type: 'combine', into: moved, from: anchorOf(state), alpha: 1, beta: -1 }
    )
    if (averages(state)) effects.push({ type: 'copy', into: optimizerPart(state), from: optimizerOf(state) })
    const whole: Range = { arena: 'outgoing', offset: 0, length: samples.offset }
    effects.push({ type: 'fill', into: samples, value: state.samples }, { type: 'multiply', into: whole, from: whole, by: samples })
    const counts = countsOf(state)
    if (counts !== undefined) {
      // The last round of a run may be short.
      effects.push({ type: 'fill', into: counts, value: 0 })
      for (const [i, value] of state.counts!.entries())
        effects.push({ type: 'fill', into: { ...counts, offset: counts.offset + i, length: 1 }, value })
    }
    sum.contribute(effects, state.samples)
    progress(state, sum, effects)
  }

  function samplesOf(state: RoundsState<O>): Range {
    return { arena: 'outgoing', offset: state.size + (averages(state) ? state.optimizer : 0), length: 1 }
  }

  function countsOf(state: RoundsState<O>): Range | undefined {
    return state.counts && { arena: 'outgoing', offset: samplesOf(state).offset + 1, length: state.h }
  }

  function progress(state: RoundsState<O>, sum: Summation, effects: StrategyEffect[]): void {
    if (sum.inHand() && state.committed < state.step) {
      // peers still read what was summed; the gradients were applied and are free
      const mean: Range = { arena: 'gradients', offset: 0, length: state.size }
      const samples = samplesOf(state)
      effects.push({ type: 'divide', into: mean, from: { arena: 'outgoing', offset: 0, length: state.size }, by: samples })
      if (averages(state)) effects.push({ type: 'divide', into: optimizerOf(state), from: optimizerPart(state), by: samples })
      const momentum: Range = { arena: 'state', offset: state.size, length: outer.momentum ? state.size : 0 }
      const { rate, ranks, last } = state
      const round: Round = { anchor: anchorOf(state), mean, momentum, parameters: parametersOf(state), rate, ranks, last }
      // Running statistics take the mean itself: seen from where it leads there is nothing left to add momentum to.
      const statistics = (of: Range): Range => ({
        arena: of.arena,
        offset: of.offset + state.size - state.statistics,
        length: state.statistics
      })
      if (state.statistics > 0) {
        effects.push({ type: 'combine', into: statistics(round.anchor), from: statistics(mean), alpha: 1, beta: 1 })
        effects.push({ type: 'fill', into: statistics(mean), value: 0 })
      }
      effects.push(...outer.update(state.options, round))
      effects.push({ type: 'copy', into: anchorOf(state), from: parametersOf(state) }, { type: 'commit', step: state.step })
      state.committed = state.step
      state.samples = 0
      state.counts &&= []
    }
    if (sum.over()) {
      sum.next(effects)
      effects.push({ type: 'compute', generation: state.generation, step: state.step + 1 })
    }
  }

  return {
    name: outer.name,
    synchronous: true,
    rounds: true,
    counts: countsOf,

    create(options) {
      onlyKnown(outer.name, options, ['h', ...summingOptions, ...outer.known])
      const summing = summingBy(outer.name, options)
      const h = integerOption(outer.name, options, 'h', outer.h, 1, 1_000_000)
      const fresh = {
        size: 0,
        optimizer: 0,
        statistics: 0,
        generation: -1,
        step: 0,
        committed: 0,
        samples: 0,
        rate: 0,
        last: false,
        ranks: 1,
        brokenOff: 0
      }
      const state = { options: outer.options(options), h, summing, ...fresh }
      if (averages(state) && (summing.coding !== undefined || summing.rule !== undefined || summing.power > 0)) {
        throw new InvalidParametersError(
          `strategy '${outer.name}' averages the optimizer's state with its updates, and that is none to encode or to aggregate by a rule`
        )
      }
      return state
    },

    arenas(state, group) {
      const { size, tail } = parts(state, group)
      const sums = summationSizes(state.summing, { size, tail, members: group.members, matrices: group.matrices })
      return {
        landing: sums.landing,
        outgoing: size + tail + sums.outgoing,
        state: group.size * (outer.momentum ? 2 : 1) + sums.state
      }
    },

    step(state, event) {
      const effects: StrategyEffect[] = []
      const { sum } = state
      if (event.type === 'group') begin(state, event.group, event.step, effects)
      else if (event.type === 'freeze') {
        if (sum !== undefined) state.brokenOff = brokenOff(sum)
        state.sum = undefined
      } else if (sum === undefined) return effects
      else if (event.type === 'landed') {
        if (sum.landed(event.id, effects)) progress(state, sum, effects)
      } else if (event.type === 'sent') {
        if (sum.sent(event.id, effects)) progress(state, sum, effects)
      } else if (event.type === 'gradients' && event.generation === state.generation && event.step === state.step + 1 && !sum.ready()) {
        state.step++
        state.samples += event.samples
        state.counts?.push(event.count ?? event.samples)
        state.rate = event.rate
        state.last = event.last ?? false
        effects.push({ type: 'apply', step: state.step })
        if (state.step - state.committed >= state.h || state.last) offer(state, sum, effects)
        else effects.push({ type: 'compute', generation: state.generation, step: state.step + 1 })
      }
      return effects
    },

    // a rank that committed may still owe a peer its part of the sum
    settled: ({ sum, step, committed }) => sum === undefined || (step === committed && !sum.ready()),
    checkpoint: () => ({}),
    restore(options) {
      return this.create(options)
    }
  }
}

const parametersOf = ({ size }: { size: number }): Range => ({ arena: 'parameters', offset: 0, length: size })
const anchorOf = ({ size }: { size: number }): Range => ({ arena: 'state', offset: 0, length: size })
const optimizerOf = ({ optimizer }: { optimizer: number }): Range => ({ arena: 'optimizer', offset: 0, length: optimizer })
const optimizerPart = ({ size, optimizer }: { size: number; optimizer: number }): Range => ({
  arena: 'outgoing',
  offset: size,
  length: optimizer
})
