import { InvalidParametersError } from '../../../common/index.ts'
import { type Coding, codingBy, codingOptions, isPower } from '../compression/coding.ts'
import type { Matrix } from '../compression/matrices.ts'
import { power, powerSizes } from '../compression/power-sgd.ts'
import { aggregationNamed } from '../strategies/aggregation.ts'
import { booleanOption, integerOption, numberOption } from '../strategies/options.ts'
import type { Arena, ArenaSizes, Group, Member, StrategyEffect, StrategyOptions } from '../strategies/strategy.ts'
import { collective, collectiveLanded, collectiveSent, contribute, inHand, landingOf, nextRound, roundOver } from './collective.ts'
import { gather, gatherSizes } from './gather.ts'
import { partnersOf } from './native-tcp-core.ts'
import { scatter, scattered, scatterSizes } from './scatter.ts'
import { algorithmNamed, algorithmNames, byGroup, reductionOf } from './schedules.ts'
import { hostSums } from './shared-memory-core.ts'

/**
 * What all ranks make of one array each, round after round: the sum, over whatever algorithm; or what codecs and robust rules make of it. The
 * one seam under `allreduce` and the strategies of rounds. Whatever it is, all ranks hold the same bits of it.
 */
export interface Summation {
  round(): number
  /** The own contribution of this round is in. */
  ready(): boolean
  /** The array holds the result. */
  inHand(): boolean
  /** And every peer has what this rank owed it: the array is free. */
  over(): boolean
  /** The own contribution lies in the array: a sum over `samples`, zeros where there are none. */
  contribute(effects: StrategyEffect[], samples: number): void
  /** It does from float `from` on; the rest follows. Absent where only a whole one is of use. */
  contributeFrom?(from: number, effects: StrategyEffect[]): void
  /** @returns whether the transfer was one of this summation's */
  landed(id: string, effects: StrategyEffect[]): boolean
  sent(id: string, effects: StrategyEffect[]): boolean
  /** Goes on to the next round; the present one is over. */
  next(effects: StrategyEffect[]): void
}

/** The round that a freeze finds with the own contribution and without its result, which others may have; 0 where there is none. */
export const brokenOff = (sum: Summation): number => (sum.ready() && !sum.inHand() ? sum.round() : 0)

/** How a job wants its sums made. */
export interface Summing {
  algorithm: string
  /** Floats of a transfer, where the job says it. */
  segment: number | undefined
  /** Updates are encoded. */
  coding: Coding | undefined
  /** A rule in the place of the mean. */
  rule: string | undefined
  /** β of a momentum that each rank keeps of its own updates. */
  momentum: number
  /** Rank of PowerSGD's factors, and whether what they leave out is kept; 0 without it. */
  power: number
  powerFeedback: boolean
}

/** What is summed: floats [0, size) of an arena, which codecs and rules see, and behind them `tail` floats, which travel as they are. */
export interface SummationInit {
  /** Prefix of every transfer's id. */
  key: string
  trainers: string[]
  nodes: readonly Member[]
  rank: number
  arena: Arena
  size: number
  tail: number
  /** Which float of the tail holds what a rank's update was multiplied by: its samples. */
  samples: number
  /** The number of floats at the end of the tail that count samples. They are summed even under a robust rule. @default 0 */
  counts?: number
  /** First floats of arenas `outgoing` and `state` that are the summation's; it needs {@link summationSizes} from there. */
  outgoing: number
  state: number
  /** See {@link brokenOff}, of the generation before: where this one begins later, what the rank kept by that round counts. */
  brokenOff: number
  /** Ranks that share memory with this one; see {@link Group.shared}. */
  shared?: readonly number[] | undefined
  /** See {@link Group.lanes}. */
  lanes?: boolean | undefined
  matrices?: readonly Matrix[] | undefined
  /** See {@link Group.buckets}. */
  buckets?: readonly number[] | undefined
}

/** Options that {@link summingBy} takes. */
export const summingOptions = ['algorithm', 'segment', ...codingOptions, 'aggregate', 'trainer-momentum'] as const

/** @throws InvalidParametersError that names a wrong option, or says why two exclude each other */
export function summingBy(strategy: string, options: StrategyOptions): Summing {
  const { algorithm = byGroup, aggregate } = options
  if (typeof algorithm !== 'string') throw new InvalidParametersError(`option 'algorithm' must be one of ${algorithmNames.join(', ')}`)
  algorithmNamed(algorithm, reductionOf([], 0))
  const segment = options['segment'] === undefined ? undefined : integerOption(strategy, options, 'segment', 1, 1, 2 ** 24)
  const power = powerOf(options['codec'])
  const coding = codingBy(strategy, power > 0 ? { ...options, codec: undefined } : options)
  const powerFeedback = booleanOption(strategy, options, 'error-feedback', true)
  const rule = aggregate === undefined ? undefined : String(aggregate)
  if (rule !== undefined) aggregationNamed(rule)
  const momentum = numberOption(strategy, options, 'trainer-momentum', 0, { from: 0, below: 1 })
  const summing = { algorithm, segment, coding, rule, momentum, power, powerFeedback }
  if (gathers(summing) && (options['algorithm'] !== undefined || options['segment'] !== undefined)) {
    throw new InvalidParametersError(
      `'algorithm' and 'segment' are of sums made on the way; with a codec, an aggregation or a trainer-momentum every rank sends to every other`
    )
  }
  if (power > 0 && gathers(summing)) {
    throw new InvalidParametersError(
      `codec powersgd makes a sum of all ranks' updates, and 'aggregate' and 'trainer-momentum' need each rank's own; choose one of them`
    )
  }
  if (momentum > 0 && coding !== undefined && coding.correction > 0) {
    throw new InvalidParametersError(`'trainer-momentum' and 'momentum-correction' are both a momentum of the trainers; choose one`)
  }
  return summing
}

/** Whether every rank sends to every other, and no algorithm says how. */
export const gathers = ({ coding, rule, momentum }: Summing) => coding !== undefined || rule !== undefined || momentum > 0

/** @returns 0 for other codecs. @throws InvalidParametersError for a rank that is none */
function powerOf(codec: unknown): number {
  if (!isPower(codec)) return 0
  const [, text = '2'] = codec.split(':')
  const rank = Number(text)
  if (Number.isInteger(rank) && rank >= 1 && rank <= 1024) return rank
  throw new InvalidParametersError(
    `codec 'powersgd' takes a rank from 1 to 1024 behind its colon, such as powersgd:4, not '${text.slice(0, 20)}'`
  )
}

/** Floats that a summation needs of the scratch and of what is kept. */
export function summationSizes(
  summing: Summing,
  {
    size,
    tail,
    members,
    shared,
    lanes,
    matrices = []
  }: Pick<Group, 'size' | 'tail' | 'shared' | 'lanes'> & Pick<SummationInit, 'matrices'> & { members: readonly Member[] }
): ArenaSizes {
  if (summing.power > 0) return powerSizes({ ...summing, matrices }, { size, tail, members })
  const world = members.length
  const coding = scattered(summing, size, world)
  if (coding !== undefined) return scatterSizes(coding, { size, tail, world })
  if (gathers(summing)) return gatherSizes(summing, { size, tail, world })
  if (shared?.length === world || lanes) return { landing: 0, outgoing: 0, state: 0 }
  const algorithm = algorithmNamed(summing.algorithm, reductionOf(members, size + tail))
  // ranks differ by a float or so where p does not divide n
  const landing = Math.max(...members.map((_, rank) => landingOf({ algorithm, rank, world, length: size + tail })))
  return { landing, outgoing: 0, state: 0 }
}

/** The ranks that one exchanges with in a plain sum; undefined where the job names a segment, which only transfers over channels have. */
export function summationPartners(
  summing: Summing,
  { size, tail, members, rank, shared = [] }: Pick<Group, 'size' | 'tail' | 'members' | 'rank' | 'shared'>
): number[] | undefined {
  if (summing.segment !== undefined) return undefined
  const length = size + tail
  const whole = algorithmNamed(summing.algorithm, reductionOf(members, length))
  const { algorithm = whole } = hostSums({ algorithm: whole, rank, trainers: members.map(m => m.trainer), length, shared })
  return partnersOf({ algorithm, rank, world: members.length, length })
}

/** A summation before its first round; `effects` receives the naming of the first landings. */
export function summation(summing: Summing, init: SummationInit, round: number, effects: StrategyEffect[]): Summation {
  if (summing.power > 0) {
    const { algorithm, segment, powerFeedback: feedback } = summing
    return power({ algorithm, segment, feedback }, summing.power, init.matrices ?? [], init, round, effects)
  }
  const coding = scattered(summing, init.size, init.trainers.length)
  if (coding !== undefined) return scatter(coding, init, round, effects)
  if (gathers(summing)) return gather(summing, init, round, effects)
  const { key, trainers, rank, arena, nodes, shared, lanes, buckets } = init
  const length = init.size + init.tail
  const algorithm = algorithmNamed(summing.algorithm, reductionOf(nodes, length))
  const c = collective({ key, trainers, rank, algorithm, arena, length, segment: summing.segment, shared, lanes, buckets }, round, effects)
  return {
    round: () => c.round,
    ready: () => c.ready,
    inHand: () => inHand(c),
    over: () => roundOver(c),
    contribute: out => contribute(c, out),
    contributeFrom: (from, out) => contribute(c, out, from),
    landed: (id, out) => collectiveLanded(c, id, out),
    sent: (id, out) => collectiveSent(c, id, out),
    next: () => nextRound(c)
  }
}
