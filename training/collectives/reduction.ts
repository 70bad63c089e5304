import { InvalidParametersError } from '../../common/index.ts'
import { codingBy, codingOptions, isPowerSgd } from '../compression/coding.ts'
import { aggregationNamed } from '../exchange/aggregation.ts'
import { booleanOption, integerOption, numberOption } from '../exchange/options.ts'
import type { AllreduceSpec, ArenaSizes, StrategyEffect, StrategyOptions } from '../exchange/strategy.ts'
import { allGatherReducer, gatherSizes } from './gather.ts'
import { powerSgdLayout, powerSgdReducer } from './power-sgd.ts'
import { type Reducer, type ReducerInit, type ReducerLayout, type ReductionOptions, sumReducer } from './reducer.ts'
import { scatterCoding, scatterReducer, scatterSizes } from './scatter.ts'
import { AUTO, algorithmNamed, algorithmNames, reductionShapeOf } from './schedules.ts'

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
  // A script's gradients can pass through a codec between the nodes. job/checks.ts refuses that for other jobs.
  const codesBetweenNodes = strategy === 'allreduce' && algorithm === 'hierarchical' && rule === undefined && momentum === 0
  const setsAlgorithm = options['algorithm'] !== undefined && !codesBetweenNodes
  if (sendsToAll(reduction) && (setsAlgorithm || options['segment'] !== undefined)) {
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
export function reducerSizes(reduction: ReductionOptions, layout: ReducerLayout, world: number): ArenaSizes {
  if (reduction.power > 0) return powerSgdLayout(reduction.power, layout).sizes
  const coding = scatterCoding(reduction, layout.size, world)
  if (coding !== undefined) return scatterSizes(coding, { ...layout, world })
  return sendsToAll(reduction) ? gatherSizes(reduction, { ...layout, world }) : { landing: 0, outgoing: 0, state: 0 }
}

/** The allreduces that a reducer asks for, if it is created with this key and this first round. */
export function reducerAllreduces(reduction: ReductionOptions, layout: ReducerLayout, key: string, round: number): AllreduceSpec[] {
  if (sendsToAll(reduction)) return []
  const { algorithm, segment, power } = reduction
  const common = { round, algorithm, segment }
  if (power === 0) return [{ ...common, id: key, range: { arena: layout.arena, offset: 0, length: layout.size + layout.tail } }]
  const { sums, qs } = powerSgdLayout(power, layout)
  return [
    { ...common, id: `${key}p`, range: sums },
    { ...common, id: `${key}q`, range: qs }
  ]
}

/** Creates the reducer that the options select, and appends the receives of its first round to `effects`. */
export function createReducer(reduction: ReductionOptions, init: ReducerInit, round: number, effects: StrategyEffect[]): Reducer {
  if (reduction.power > 0) return powerSgdReducer(reduction, init, round, effects)
  const coding = scatterCoding(reduction, init.size, init.trainers.length)
  if (coding !== undefined) return scatterReducer(coding, init, round, effects)
  return sendsToAll(reduction) ? allGatherReducer(reduction, init, round, effects) : sumReducer(init.key, round)
}
