/**
 * The types and building blocks for strategies, codecs and optimizers. The package exports all of them. Together with the error classes,
 * they are what a plug-in gets when it imports `gradmesh`. This file must not import the registry of strategies, so that a built-in
 * strategy can be written against it.
 */
export { createRng, type Env, type Rng } from '../../common/index.ts'
export { topK } from '../../native/index.ts'
export { interruptedRound, type Reducer, type ReducerInit, type ReducerLayout, type ReductionOptions } from '../collectives/reducer.ts'
export { createReducer, parseReductionOptions, reducerAllreduces, reducerSizes, reductionOptionNames } from '../collectives/reduction.ts'
export { type Codec, codecNamed, type Encoding } from '../compression/codecs.ts'
export { type Matrix, matricesOf, type ProductShape } from '../exchange/matrices.ts'
export { otherTrainers, rankedTrainers } from '../exchange/members.ts'
export { booleanOption, checkOptionNames, choiceOption, type Interval, integerOption, numberOption } from '../exchange/options.ts'
export type {
  AllreduceSpec,
  Arena,
  ArenaSizes,
  ExchangeStrategy,
  Group,
  GroupLayout,
  Member,
  Range,
  StrategyEffect,
  StrategyEvent,
  StrategyOptions
} from '../exchange/strategy.ts'
export { matmul } from './matmul.ts'
export type { OptimizerLayout, StatePart, Update } from './optimizer.ts'
export { type OptimizerPlugin, type OptimizerSettings, segmentOptimizer } from './optimizer-plugin.ts'
export { type Outer, type Round, rounds } from './rounds.ts'
export { power as integerPower, type Segment, type SegmentUpdate } from './segments.ts'
