import { InvalidParametersError, MAX_TRAINERS } from '../../../common/index.ts'
import { interruptedRound, type Reducer, type ReducerLayout, type ReductionOptions } from '../../collectives/reducer.ts'
import {
  createReducer,
  parseReductionOptions,
  reducerAllreduces,
  reducerSizes,
  reductionOptionNames,
  sendsToAll
} from '../../collectives/reduction.ts'
import { codecNamed } from '../../compression/codecs.ts'
import { rankedTrainers } from '../../exchange/members.ts'
import { checkOptionNames, integerOption } from '../../exchange/options.ts'
import type { ExchangeStrategy, Group, GroupLayout, StrategyEffect, StrategyOptions } from '../../exchange/strategy.ts'
import { isPlugin } from '../../names/plugins.ts'
import { type BackupRounds, backupRounds, backupSizes } from './backup-workers.ts'

export interface AllreduceState {
  reduction: ReductionOptions
  generation: number
  /** Reduces the gradients of the current step. It is absent before the first group and after a freeze. */
  reducer?: Reducer | undefined
  /** The {@link interruptedRound} at the last freeze. */
  interruptedRound: number
  /** Whether the current step is applied and only waits for the peers' acknowledgements. */
  applied: boolean
  /** The maximum number of gradient buckets. */
  stages: number
  /** Whether the job leaves that number to the engines. */
  acceptsBuckets: boolean
  /** The number of backup workers and, if there are any, the protocol state of the current generation. */
  backups: number
  backupRounds?: BackupRounds | undefined
}

/** Each stage needs an ONNX Runtime session of its own, and more stages would add no useful overlap. */
const MAX_STAGES = 16
/** The index of the sample count in the tail, after the loss, its denominator and the correct predictions. */
const SAMPLE_COUNT = 3

/**
 * Synchronous SGD. In every step, the gradients and the tail are summed over all ranks in an order that depends only on the group, and each
 * rank applies the same sum. A rank applies a step only when it has the complete sum. A failure freezes the generation, and the next
 * generation continues from the highest applied step. The strategy has no state of its own to checkpoint.
 *
 * A rank sends data for step k+1 only after it has applied step k. So once any rank applies step k+1, every rank has applied step k.
 *
 * - With a dense codec, every rank sends each peer that peer's slice (collectives/scatter.ts). With a sparse codec or an aggregation rule,
 *   it sends its whole update (collectives/gather.ts).
 * - With `stages`, the allreduce of the last layers' gradients starts while those of the first layers are still being computed.
 * - With `backup-workers` b, a step does not wait for the slowest b ranks (backup-workers.ts).
 *
 * There are three exclusive sets of options: `backup-workers`; `algorithm`, `segment` and `stages`; or the codec options, `aggregate` and
 * `trainer-momentum`. Only a script can combine a codec with the algorithm `hierarchical` (collectives/tensors).
 */
export const allreduce: ExchangeStrategy<AllreduceState> = {
  name: 'allreduce',
  synchronous: true,

  create(options) {
    checkOptionNames('allreduce', options, [...reductionOptionNames, 'stages', 'backup-workers'])
    const reduction = parseReductionOptions('allreduce', options)
    const stages = integerOption('allreduce', options, 'stages', 1, 1, MAX_STAGES)
    const needsAll = sendsToAll(reduction) || reduction.power > 0
    if (stages > 1 && needsAll) {
      throw new InvalidParametersError(
        `option 'stages' sends gradients before all are computed, but codecs, 'aggregate' and 'trainer-momentum' need them all; choose one`
      )
    }
    const backups = integerOption('allreduce', options, 'backup-workers', 0, 0, MAX_TRAINERS - 1)
    const other = Object.keys(options).find(key => key !== 'backup-workers' && options[key] !== undefined)
    if (backups > 0 && other !== undefined) {
      throw new InvalidParametersError(`option 'backup-workers' cannot be combined with '${other}'; choose one`)
    }
    const acceptsBuckets = options['stages'] === undefined && !needsAll && backups === 0
    return { reduction, generation: -1, interruptedRound: 0, applied: false, stages, acceptsBuckets, backups }
  },

  stages: ({ stages }) => stages,
  acceptsBuckets: ({ acceptsBuckets }) => acceptsBuckets,
  backups: ({ backups }) => backups,

  allreduces: ({ reduction, backups }, group, generation, step) =>
    backups > 0 ? [] : reducerAllreduces(reductionIn(group, reduction), layoutOf(group), `a${generation}`, step + 1),
  arenas: ({ reduction, backups }, group) =>
    backups > 0
      ? backupSizes(backups, { ...group, world: group.members.length })
      : reducerSizes(reductionIn(group, reduction), layoutOf(group), group.members.length),

  step(state, event) {
    const effects: StrategyEffect[] = []
    const { reducer } = state
    if (state.backups > 0) {
      if (event.type === 'group') state.backupRounds = backupRounds(state.backups, event.group, event.step, effects)
      else if (event.type === 'freeze') state.backupRounds = undefined
      else state.backupRounds?.step(event, effects)
      return effects
    }
    switch (event.type) {
      case 'group':
        begin(state, event.group, event.step, effects)
        break
      case 'gradients':
      case 'ready':
        if (reducer === undefined || event.generation !== state.generation || event.step !== reducer.round() || reducer.ready()) break
        if (event.type === 'ready') reducer.contributeFrom?.(event.from, effects)
        else reducer.contribute(effects, event.samples)
        progress(state, reducer, effects)
        break
      case 'landed':
      case 'sent':
        if (reducer?.[event.type](event.id, effects)) progress(state, reducer, effects)
        break
      case 'freeze':
        if (reducer !== undefined) state.interruptedRound = interruptedRound(reducer)
        state.reducer = undefined
        break
    }
    return effects
  },

  // A rank that has applied a step may still owe a peer its part of the sum.
  settled: ({ reducer, applied, backupRounds }) => backupRounds?.settled() ?? (reducer === undefined || (!applied && !reducer.ready())),
  checkpoint: () => ({}),
  restore: options => allreduce.create(options)
}

/** Whether these options allow collectives/tensors to sum the gradients. The others need all gradients at once, or fix their route. */
export function allowsSumsByTensor(options: StrategyOptions): boolean {
  const { reduction, backups } = allreduce.create(options)
  const { coding, rule, momentum, power, segment } = reduction
  if (backups > 0 || rule !== undefined || momentum > 0 || power > 0 || segment !== undefined) return false
  return coding === undefined || !(isPlugin(coding.codec) || codecNamed(coding.codec).feedback)
}

function reductionIn({ encodes }: GroupLayout, reduction: ReductionOptions): ReductionOptions {
  return encodes ? { ...reduction, coding: undefined } : reduction
}

function begin(state: AllreduceState, group: Group, step: number, effects: StrategyEffect[]): void {
  const trainers = rankedTrainers(group)
  state.generation = group.generation
  state.applied = false
  const init = { ...layoutOf(group), key: `a${group.generation}`, trainers, rank: group.rank, interruptedRound: state.interruptedRound }
  const inTail = { samples: (group.statistics ?? 0) + 1, counts: Math.max(0, group.tail - SAMPLE_COUNT) }
  state.reducer = createReducer(reductionIn(group, state.reduction), { ...init, ...inTail, state: 0 }, step + 1, effects)
  effects.push({ type: 'compute', generation: group.generation, step: step + 1 })
}

/** Moves the running statistics into the uncompressed tail. They are not gradients, so a compression error could not be corrected later. */
function layoutOf({ size, tail, statistics = 0, matrices = [] }: GroupLayout): ReducerLayout {
  return { arena: 'gradients', size: size - statistics, tail: statistics + tail, outgoing: 0, matrices }
}

function progress(state: AllreduceState, reducer: Reducer, effects: StrategyEffect[]): void {
  if (!state.applied && reducer.hasResult()) {
    state.applied = true
    effects.push({ type: 'apply', step: reducer.round() })
  }
  // Peers may still be reading the gradients until they have acknowledged them.
  if (!reducer.over()) return
  reducer.next()
  state.applied = false
  effects.push({ type: 'compute', generation: state.generation, step: reducer.round() })
}
