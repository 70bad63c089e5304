/*
 * The papers' defaults suit runs of many thousand steps. In a short job, their rounds leave the replicas apart for most of the time, and their
 * outer optimizers overshoot and have no time to settle. DiLoCo's first step is 1.33 times the trainers' mean.
 *
 * A script's later stages keep the options that are chosen here. Plug-ins keep their defaults, and so do the built-in models of
 * `mesh compare`.
 */
import type { ResolvedSpec } from '../spec/spec.ts'
import { type StrategyOptions, strategies } from '../strategies/index.ts'

const MIN_ROUNDS = 20

type Options = Record<string, number | boolean>

interface ShortJob {
  /** The option that sets the steps of a round. @default 'h' */
  interval?: string
  /** Returns the number of which those steps must be a multiple, and the fewest that are possible. */
  limits?(given: StrategyOptions): { unit: number; least: number }
  /** The options with which the strategy takes the plain mean. */
  plainMean?: Options
  /** Those of an outer optimizer that settles in {@link MIN_ROUNDS} rounds, and then learns faster than the plain mean. */
  outer?: Options
  others?: Options
}

const NO_OUTER_STEP = { 'outer-lr': 1, 'outer-momentum': 0 }
/** On a quadratic loss, these are stable wherever the plain mean is. */
const DILOCO = { plainMean: NO_OUTER_STEP, outer: { 'outer-lr': 0.7, 'outer-momentum': 0.6 } }

const SHORT_JOBS = new Map<string, ShortJob>([
  ['local-sgd', {}],
  ['sparseloco', {}],
  ['easgd', { interval: 't' }],
  ['eamsgd', { interval: 't' }],
  ['bmuf', { plainMean: { 'block-rate': 1, 'block-momentum': 0 } }],
  ['slowmo', { plainMean: { alpha: 1, beta: 0 } }],
  ['noloco', { plainMean: NO_OUTER_STEP }],
  ['diloco', DILOCO],
  ['streaming-diloco', { ...DILOCO, limits: ({ fragments = 4, delay = 0 }) => inFragments(fragments, Number(delay) + 1) }],
  ['decoupled-diloco', { ...DILOCO, limits: ({ fragments = 8 }) => inFragments(fragments, 1) }],
  // A slow trainer's first push must not come near the end. Its small pushes lower the mean, and more momentum would then settle late.
  ['async-diloco', { plainMean: NO_OUTER_STEP, outer: { 'outer-lr': 1, 'outer-momentum': 0.3 }, others: { dynamic: true } }]
])

const inFragments = (fragments: unknown, steps: number) => ({ unit: Number(fragments), least: Number(fragments) * steps })

interface Fitted {
  spec: ResolvedSpec
  warnings: string[]
}

/**
 * Shortens the rounds of a job that would have too few, unless the user has set their length. It also changes the outer optimizer, unless
 * the user has set one of its options.
 *
 * @param epochSize - the samples of an epoch
 * @param stepSize - the samples of a step, over all trainers
 */
export function withShortJobDefaults(spec: ResolvedSpec, epochSize: number, stepSize = spec.globalBatch!): Fitted {
  const { strategy: name, strategyOptions: given } = spec
  const { interval = 'h', limits, plainMean = {}, outer = plainMean, others } = SHORT_JOBS.get(name) ?? {}
  const steps = stepsOf(spec, epochSize, stepSize)
  if (!SHORT_JOBS.has(name) || interval in given || steps >= MIN_ROUNDS * roundOf(name)) return { spec, warnings: [] }
  const { unit, least } = limits?.(given) ?? { unit: 1, least: 1 }
  const shorter = Math.max(least, unit * Math.floor(steps / MIN_ROUNDS / unit))
  const hasOwnOuter = Object.keys(plainMean).some(key => key in given)
  const chosen = { [interval]: shorter, ...(!hasOwnOuter && (steps >= MIN_ROUNDS * shorter ? outer : plainMean)), ...others }
  const subject = Object.keys(plainMean).length === 0 ? name : `the outer optimizer of ${name}`
  return withOptions(
    spec,
    chosen,
    options =>
      `${subject} needs about ${MIN_ROUNDS} rounds, but the job has only ${steps} steps, so it uses ${options}; ` +
      `to keep the usual options, pass --strategy-option ${interval}=${roundOf(name)}`
  )
}

/** Returns options with which a job keeps its strategy's usual rounds, however short it is. */
export function withUsualRounds(strategy: string, strategyOptions: ResolvedSpec['strategyOptions'] = {}): ResolvedSpec['strategyOptions'] {
  const shortJob = SHORT_JOBS.get(strategy)
  return { ...(shortJob && { [shortJob.interval ?? 'h']: roundOf(strategy) }), ...strategyOptions }
}

function stepsOf({ steps = Number.POSITIVE_INFINITY, epochs }: ResolvedSpec, epochSize: number, stepSize: number): number {
  return Math.min(steps, epochs * Math.ceil(epochSize / stepSize))
}

/** Returns the default. The job's options may name a plug-in, which a node does not load. */
function roundOf(name: string): number {
  const strategy = strategies.get(name)!
  return strategy.localSteps!(strategy.create({}))
}

function withOptions(spec: ResolvedSpec, chosen: Options, describe: (options: string) => string): Fitted {
  const added = Object.entries(chosen).filter(([key]) => !(key in spec.strategyOptions))
  const strategyOptions = { ...spec.strategyOptions, ...Object.fromEntries(added) }
  return { spec: { ...spec, strategyOptions }, warnings: [describe(added.map(option => option.join('=')).join(', '))] }
}
