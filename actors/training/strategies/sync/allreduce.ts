import { InvalidParametersError, MAX_TRAINERS } from '../../../../common/index.ts'
import {
  brokenOff,
  gathers,
  type Summation,
  type Summing,
  summation,
  summationPartners,
  summationSizes,
  summingBy,
  summingOptions
} from '../../collectives/reduction.ts'
import { integerOption, onlyKnown } from '../options.ts'
import type { ExchangeStrategy, Group, StrategyEffect } from '../strategy.ts'
import { type BackupRounds, backupRounds, backupSizes } from './backup-workers.ts'

export interface AllreduceState {
  summing: Summing
  generation: number
  /** Steps applied here. */
  step: number
  /** The sum of `step + 1`; absent before the first group and after a freeze. */
  sum?: Summation | undefined
  /** Of the last sum that a freeze ended. */
  brokenOff: number
  /** Step `step + 1` is applied, and only peers' receipts are missing before the next one. */
  applied: boolean
  /** Stages of the backward pass, at the most. */
  stages: number
  /** Ranks that a step does not wait for, and the generation that is made of that, where there are any. */
  backups: number
  first?: BackupRounds | undefined
}

/** Each stage is a session of its own; more have nothing left to overlap. */
const MAX_STAGES = 16
/** The index of the sample count in the tail, after the loss, its denominator and the correct predictions. */
const SAMPLE_COUNT = 3

/**
 * Synchronous SGD: every step, the gradients and the tail behind them are summed over all ranks in an order that depends on the group
 * alone, and each rank applies the same sum. A rank applies a step only with the whole sum in hand; a death freezes the generation,
 * and the next one goes on from the highest applied step. It has no state that a checkpoint must hold.
 *
 * Transfers of step k+1 are the first messages that say their sender applied step k. Once a rank applies k+1, every rank has
 * therefore applied k.
 *
 * With a codec every rank sends each other its slice, see scatter.ts; with a sparse one or an aggregation all that it has, see gather.ts.
 *
 * With `stages` the sum of the last layers' gradients begins while those of the first layers are computed.
 *
 * With `backup-workers` b the gradients of all but the last b ranks count, and nobody waits for those; see backup-workers.ts.
 *
 * Options: `backup-workers`; or those of summation.ts: `algorithm` and `segment`, with `stages`; or `codec` and what belongs to it, `aggregate`, `trainer-momentum`.
 */
export const allreduce: ExchangeStrategy<AllreduceState> = {
  name: 'allreduce',
  synchronous: true,

  create(options) {
    onlyKnown('allreduce', options, [...summingOptions, 'stages', 'backup-workers'])
    const summing = summingBy('allreduce', options)
    const stages = integerOption('allreduce', options, 'stages', 1, 1, MAX_STAGES)
    if (stages > 1 && (gathers(summing) || summing.power > 0)) {
      throw new InvalidParametersError(
        `'stages' sends gradients before all of them are there, and codecs, 'aggregate' and 'trainer-momentum' begin with the whole; choose one`
      )
    }
    const backups = integerOption('allreduce', options, 'backup-workers', 0, 0, MAX_TRAINERS - 1)
    const other = Object.keys(options).find(key => key !== 'backup-workers' && options[key] !== undefined)
    if (backups > 0 && other !== undefined) {
      throw new InvalidParametersError(
        `'backup-workers' adds the first gradients up in a way of its own, and goes with no '${other}'; choose one`
      )
    }
    return { summing, generation: -1, step: 0, brokenOff: 0, applied: false, stages, backups }
  },

  stages: ({ stages }) => stages,
  backups: ({ backups }) => backups,

  sums: ({ summing, backups }) => !gathers(summing) && summing.power === 0 && backups === 0,
  partners: ({ summing }, group) => summationPartners(summing, group),
  arenas: ({ summing, backups }, group) =>
    backups > 0 ? backupSizes(backups, { ...group, world: group.members.length }) : summationSizes(summing, { ...group, ...coded(group) }),

  step(state, event) {
    const effects: StrategyEffect[] = []
    const { sum } = state
    if (state.backups > 0) {
      if (event.type === 'group') {
        checkRank(event.group)
        state.first = backupRounds(state.backups, event.group, event.step, effects)
      } else if (event.type === 'freeze') state.first = undefined
      else state.first?.step(event, effects)
      return effects
    }
    switch (event.type) {
      case 'group':
        begin(state, event.group, event.step, effects)
        break
      case 'gradients':
        if (sum === undefined || event.generation !== state.generation || event.step !== sum.round() || sum.ready()) break
        sum.contribute(effects, event.samples)
        progress(state, sum, effects)
        break
      case 'ready':
        if (sum === undefined || event.generation !== state.generation || event.step !== sum.round() || sum.ready()) break
        sum.contributeFrom?.(event.from, effects)
        break
      case 'landed':
        if (sum?.landed(event.id, effects)) progress(state, sum, effects)
        break
      case 'sent':
        if (sum?.sent(event.id, effects)) progress(state, sum, effects)
        break
      case 'freeze':
        if (sum !== undefined) state.brokenOff = brokenOff(sum)
        state.sum = undefined
        break
    }
    return effects
  },

  // a rank that applied a step may still owe a peer its part of the sum
  settled: ({ sum, applied, first }) => first?.settled() ?? (sum === undefined || (!applied && !sum.ready())),
  checkpoint: () => ({}),
  restore: options => allreduce.create(options)
}

function checkRank({ self, rank, generation, members }: Group): void {
  if (members[rank]?.trainer === self) return
  throw new InvalidParametersError(
    `trainer ${self} is not rank ${rank} of generation ${generation}; a synchronous job's trainers are its ranks`
  )
}

function begin(state: AllreduceState, group: Group, step: number, effects: StrategyEffect[]): void {
  checkRank(group)
  const trainers = group.members.map(m => m.trainer)
  state.generation = group.generation
  state.step = step
  state.applied = false
  const init = { key: `a${group.generation}`, trainers, nodes: group.members, rank: group.rank, arena: 'gradients' as const }
  state.sum = summation(
    state.summing,
    {
      ...init,
      ...coded(group),
      samples: (group.statistics ?? 0) + 1,
      counts: Math.max(0, group.tail - SAMPLE_COUNT),
      outgoing: 0,
      state: 0,
      brokenOff: state.brokenOff,
      shared: group.shared,
      lanes: group.lanes,
      matrices: group.matrices,
      buckets: group.buckets
    },
    step + 1,
    effects
  )
  effects.push({ type: 'compute', generation: group.generation, step: step + 1 })
}

/** Running statistics and the tail are no update: what a codec left out of them would be wrong, not late. */
function coded({ size, tail, statistics = 0 }: Pick<Group, 'size' | 'tail' | 'statistics'>): { size: number; tail: number } {
  return { size: size - statistics, tail: statistics + tail }
}

function progress(state: AllreduceState, sum: Summation, effects: StrategyEffect[]): void {
  if (!state.applied && sum.inHand()) {
    state.applied = true
    state.step = sum.round()
    effects.push({ type: 'apply', step: state.step })
  }
  // peers still read from the gradients until they have said that they got them
  if (!sum.over()) return
  sum.next(effects)
  state.applied = false
  effects.push({ type: 'compute', generation: state.generation, step: sum.round() })
}
