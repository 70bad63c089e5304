import { InvalidParametersError } from '../../../common/index.ts'
import { codingBy, codingOptions, isPowerSgd } from '../compression/coding.ts'
import { powerSgdReducer, powerSizes } from '../compression/power-sgd.ts'
import { aggregationNamed } from '../strategies/aggregation.ts'
import { booleanOption, integerOption, numberOption } from '../strategies/options.ts'
import type { ArenaSizes, Group, Member, StrategyEffect, StrategyOptions } from '../strategies/strategy.ts'
import {
  collective,
  collectiveLanded,
  collectiveSent,
  contribute,
  hasResult,
  nextRound,
  receiveBufferSize,
  roundOver
} from './collective.ts'
import { allGatherReducer, gatherSizes } from './gather.ts'
import { partnersOf } from './native-tcp-core.ts'
import type { Reducer, ReducerInit, ReductionOptions } from './reducer.ts'
import { scatterCoding, scatterReducer, scatterSizes } from './scatter.ts'
import { AUTO, algorithmNamed, algorithmNames, reductionShapeOf } from './schedules.ts'
import { planSharedMemorySums } from './shared-memory-core.ts'

/** The options that {@link parseReductionOptions} reads. */
export const reductionOptionNames = ['algorithm', 'segment', ...codingOptions, 'aggregate', 'trainer-momentum'] as const

/** @throws InvalidParametersError if an option is invalid or two options conflict */
export function parseReductionOptions(strategy: string, options: StrategyOptions): ReductionOptions {
  const { algorithm = AUTO, aggregate } = options
  if (typeof algorithm !== 'string') throw new InvalidParametersError(`option 'algorithm' must be one of ${algorithmNames.join(', ')}`)
  algorithmNamed(algorithm, reductionShapeOf([], 0))
  const segment = options['segment'] === undefined ? undefined : integerOption(strategy, options, 'segment', 1, 1, 2 ** 24)
  const power = powerSgdRank(options['codec'])
  const coding = codingBy(strategy, power > 0 ? { ...options, codec: undefined } : options)
  const powerFeedback = booleanOption(strategy, options, 'error-feedback', true)
  const rule = aggregate === undefined ? undefined : String(aggregate)
  if (rule !== undefined) aggregationNamed(rule)
  const momentum = numberOption(strategy, options, 'trainer-momentum', 0, { from: 0, below: 1 })
  const reduction = { algorithm, segment, coding, rule, momentum, power, powerFeedback }
  if (sendsToAll(reduction) && (options['algorithm'] !== undefined || options['segment'] !== undefined)) {
    throw new InvalidParametersError(
      `options 'algorithm' and 'segment' do not apply with this codec, 'aggregate' or 'trainer-momentum', because every rank sends to every other; remove them`
    )
  }
  if (power > 0 && sendsToAll(reduction)) {
    throw new InvalidParametersError(
      `codec powersgd sums the updates of all ranks, but 'aggregate' and 'trainer-momentum' need each rank's own update; choose one`
    )
  }
  if (momentum > 0 && coding !== undefined && coding.correction > 0) {
    throw new InvalidParametersError(`options 'trainer-momentum' and 'momentum-correction' both add momentum on each trainer; choose one`)
  }
  return reduction
}

/** Whether every rank sends directly to every other rank instead of following an allreduce algorithm. */
export const sendsToAll = ({ coding, rule, momentum }: ReductionOptions) => coding !== undefined || rule !== undefined || momentum > 0

/** @returns the PowerSGD rank, or 0 for other codecs. @throws InvalidParametersError if the rank is invalid */
function powerSgdRank(codec: unknown): number {
  if (!isPowerSgd(codec)) return 0
  const [, text = '2'] = codec.split(':')
  const rank = Number(text)
  if (Number.isInteger(rank) && rank >= 1 && rank <= 1024) return rank
  throw new InvalidParametersError(
    `codec 'powersgd' takes a rank from 1 to 1024 after the colon, such as powersgd:4, not '${text.slice(0, 20)}'`
  )
}

/** The number of floats that a reducer needs in each of the strategy's arenas. */
export function reducerSizes(
  reduction: ReductionOptions,
  {
    size,
    tail,
    members,
    shared,
    lanes,
    matrices = []
  }: Pick<Group, 'size' | 'tail' | 'shared' | 'lanes'> & Pick<ReducerInit, 'matrices'> & { members: readonly Member[] }
): ArenaSizes {
  if (reduction.power > 0) return powerSizes({ ...reduction, matrices }, { size, tail, members })
  const world = members.length
  const coding = scatterCoding(reduction, size, world)
  if (coding !== undefined) return scatterSizes(coding, { size, tail, world })
  if (sendsToAll(reduction)) return gatherSizes(reduction, { size, tail, world })
  if (shared?.length === world || lanes) return { landing: 0, outgoing: 0, state: 0 }
  const algorithm = algorithmNamed(reduction.algorithm, reductionShapeOf(members, size + tail))
  // The sizes differ slightly between ranks if the world size does not divide the length.
  const landing = Math.max(...members.map((_, rank) => receiveBufferSize({ algorithm, rank, world, length: size + tail })))
  return { landing, outgoing: 0, state: 0 }
}

/** This rank's peers in a plain allreduce. The result is undefined if the job sets `segment`, which only channels support. */
export function allreducePartners(
  reduction: ReductionOptions,
  { size, tail, members, rank, shared = [] }: Pick<Group, 'size' | 'tail' | 'members' | 'rank' | 'shared'>
): number[] | undefined {
  if (reduction.segment !== undefined) return undefined
  const length = size + tail
  const whole = algorithmNamed(reduction.algorithm, reductionShapeOf(members, length))
  const { algorithm = whole } = planSharedMemorySums({ algorithm: whole, rank, trainers: members.map(m => m.trainer), length, shared })
  return partnersOf({ algorithm, rank, world: members.length, length })
}

/** Creates the reducer that the options select, and appends the receives of its first round to `effects`. */
export function createReducer(reduction: ReductionOptions, init: ReducerInit, round: number, effects: StrategyEffect[]): Reducer {
  if (reduction.power > 0) {
    const { algorithm, segment, powerFeedback: feedback } = reduction
    return powerSgdReducer({ algorithm, segment, feedback }, reduction.power, init.matrices ?? [], init, round, effects)
  }
  const coding = scatterCoding(reduction, init.size, init.trainers.length)
  if (coding !== undefined) return scatterReducer(coding, init, round, effects)
  if (sendsToAll(reduction)) return allGatherReducer(reduction, init, round, effects)
  const { key, trainers, rank, arena, nodes, shared, lanes, buckets } = init
  const length = init.size + init.tail
  const algorithm = algorithmNamed(reduction.algorithm, reductionShapeOf(nodes, length))
  const c = collective(
    { key, trainers, rank, algorithm, arena, length, segment: reduction.segment, shared, lanes, buckets },
    round,
    effects
  )
  return {
    round: () => c.round,
    ready: () => c.ready,
    hasResult: () => hasResult(c),
    over: () => roundOver(c),
    contribute: out => contribute(c, out),
    contributeFrom: (from, out) => contribute(c, out, from),
    landed: (id, out) => collectiveLanded(c, id, out),
    sent: (id, out) => collectiveSent(c, id, out),
    next: () => nextRound(c)
  }
}
