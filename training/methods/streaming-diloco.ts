import { InvalidParametersError } from '../../common/index.ts'
import {
  checkOptionNames,
  createReducer,
  type ExchangeStrategy,
  type Group,
  type GroupLayout,
  integerOption,
  numberOption,
  parseReductionOptions,
  type Range,
  type Reducer,
  type ReducerLayout,
  type ReductionOptions,
  rankedTrainers,
  reducerAllreduces,
  reducerSizes,
  type StrategyEffect,
  type StrategyOptions
} from '../toolkit/api.ts'

const NAME = 'streaming-diloco'

interface Options {
  fragments: number
  /** The number of steps between the exchanges of two consecutive fragments. */
  period: number
  delay: number
  alpha: number
  lr: number
  momentum: number
  reduction: ReductionOptions
}

/** A rank's progress in one generation. */
interface Session {
  group: Group
  reducer: Reducer
  /** The number of local steps applied, now and at the last commit. */
  step: number
  committed: number
  /** For each fragment, the samples that this rank has trained since it last sent that fragment. */
  samples: number[]
  computing: boolean
  /** The number of fragments that have been merged after a step that merges all of them. It is undefined in other steps. */
  flushed?: number | undefined
  /** Whether those merges take the plain mean instead of an outer step. */
  takesMean?: boolean
}

/**
 * Streaming DiLoCo. The weights are divided into equal fragments. Each fragment takes DiLoCo's outer step once in `h` steps, and the
 * fragments take turns at even intervals. A fragment's exchange runs during the next `delay` local steps. Then, with its global
 * parameters W and its outer gradient d = W − mean θ:
 *
 *     m ← μm + d;  W ← W − lr·(d + μm);  θ ← αθ + (1 − α)W
 *
 * The replicas therefore differ at every commit but the last. After the job's last step, all fragments are merged with α = 0. Before
 * the group changes, they all take the plain mean.
 *
 * Arena `state` holds W, then m, then a flag that says whether W has been initialized. Arena `outgoing` starts with the array that is
 * summed: the deltas of a fragment and of the running statistics, both multiplied by the rank's samples, and then that sample count.
 *
 * Fragments need not end where a layer ends, and the paper's 4-bit format is not available.
 *
 * @see Douillard et al. 2025, arXiv 2501.18512
 */
export const streamingDiloco: ExchangeStrategy<{ options: Options; session?: Session | undefined }> = {
  name: NAME,
  synchronous: true,
  rounds: true,
  endsRounds: true,
  mergesPartly: true,
  privateState: true,

  create: options => ({ options: parseOptions(options) }),
  localSteps: ({ options }) => options.period * options.fragments,
  roundEnd: ({ options }, committed) => (roundsBefore(options, committed) + 1) * options.period,

  arenas({ options }, group) {
    const layout = layoutOf(options, group)
    const { landing, outgoing } = reducerSizes(options.reduction, layout, group.members.length)
    return { landing, outgoing: layout.outgoing + outgoing, state: stateSize(group) }
  },

  allreduces: ({ options }, group, generation, step) =>
    reducerAllreduces(options.reduction, layoutOf(options, group), `f${generation}`, roundsBefore(options, step) + 1),

  step(state, event) {
    const { options, session } = state
    const effects: StrategyEffect[] = []
    if (event.type === 'group') state.session = begin(options, event.group, event.step, effects)
    else if (event.type === 'freeze' || session === undefined) state.session = undefined
    else if (event.type === 'landed' || event.type === 'sent') {
      if (session.reducer[event.type](event.id, effects) && !session.computing) advance(options, session, effects)
    } else if (event.type === 'gradients' && event.generation === session.group.generation && event.step === session.step + 1) {
      session.computing = false
      session.samples = session.samples.map(samples => samples + event.samples)
      session.flushed = event.last || event.endsRound ? 0 : undefined
      session.takesMean = event.endsRound === true && !event.last
      effects.push({ type: 'apply', step: ++session.step })
      advance(options, session, effects)
    }
    return effects
  },

  settled: ({ session }) => session === undefined || session.step === session.committed,
  checkpoint: () => ({}),
  restore: options => streamingDiloco.create(options)
}

function parseOptions(options: StrategyOptions): Options {
  checkOptionNames(NAME, options, ['h', 'fragments', 'delay', 'alpha', 'outer-lr', 'outer-momentum', 'algorithm', 'codec'])
  const h = integerOption(NAME, options, 'h', 100, 1, 1_000_000)
  const fragments = integerOption(NAME, options, 'fragments', 4, 1, 10_000)
  if (h % fragments !== 0) {
    throw new InvalidParametersError(`option 'h' of strategy '${NAME}' must be a multiple of 'fragments', which is ${fragments}, not ${h}`)
  }
  const period = h / fragments
  const reduction = parseReductionOptions(NAME, options)
  // All fragments share one reducer, so the residual of one fragment would be added to the next.
  if (reduction.coding?.feedback || reduction.power > 0) {
    throw new InvalidParametersError(
      `strategy '${NAME}' does not support codec ${String(options['codec'])}, which needs error feedback; use fp16, bf16, int8 or qsgd`
    )
  }
  return {
    fragments,
    period,
    delay: integerOption(NAME, options, 'delay', Math.min(1, period - 1), 0, period - 1),
    alpha: numberOption(NAME, options, 'alpha', 0.5, { from: 0, to: 1 }),
    lr: numberOption(NAME, options, 'outer-lr', 0.7, { above: 0, to: 10 }),
    momentum: numberOption(NAME, options, 'outer-momentum', 0.9, { from: 0, below: 1 }),
    reduction
  }
}

const stateSize = ({ size }: GroupLayout) => 2 * size + 1

/** The schedule follows from the step alone, so it continues across generations and checkpoints. */
const roundsBefore = ({ period }: Options, step: number) => Math.floor(step / period)

function layoutOf({ fragments }: Options, { size, statistics = 0 }: GroupLayout): ReducerLayout {
  const fragmentSize = Math.ceil((size - statistics) / fragments)
  return { arena: 'outgoing', size: fragmentSize, tail: statistics + 1, outgoing: fragmentSize + statistics + 1 }
}

function begin(options: Options, group: Group, step: number, effects: StrategyEffect[]): Session {
  const { generation, rank, size, statistics = 0 } = group
  effects.push({
    type: 'kernel',
    into: { arena: 'state', offset: 0, length: stateSize(group) },
    inputs: [{ arena: 'parameters', offset: 0, length: size }],
    run(state, parameters) {
      if (state[2 * size] === 0) state.set(parameters)
      state[2 * size] = 1
    }
  })
  const ranks = { key: `f${generation}`, trainers: rankedTrainers(group), rank }
  const init = { ...layoutOf(options, group), ...ranks, samples: statistics, state: stateSize(group), interruptedRound: 0 }
  const reducer = createReducer(options.reduction, init, roundsBefore(options, step) + 1, effects)
  effects.push({ type: 'compute', generation, step: step + 1 })
  return { group, reducer, step, committed: step, samples: new Array(options.fragments).fill(0), computing: true }
}

/** Sends and merges the fragments that are due. It then requests the next step, unless it has to wait for an exchange. */
function advance(options: Options, session: Session, effects: StrategyEffect[]): void {
  const { reducer, step } = session
  const round = roundsBefore(options, session.committed)
  const stepsLeft = session.flushed === undefined ? (round + 1) * options.period - step : 0
  while (session.committed < step) {
    const fragment = (round + (session.flushed ?? 0)) % options.fragments
    if (stepsLeft <= options.delay && !reducer.ready()) send(options, session, fragment, effects)
    if (stepsLeft > 0) break
    if (!reducer.over()) return
    merge(options, session, fragment, effects)
    reducer.next()
    if (session.flushed === undefined || ++session.flushed === options.fragments) {
      session.committed = step
      effects.push({ type: 'commit', step })
    }
  }
  session.computing = true
  effects.push({ type: 'compute', generation: session.group.generation, step: step + 1 })
}

/** Returns the ranges that one exchange works on. The running statistics travel with every fragment. */
function rangesOf(options: Options, group: Group, fragment: number) {
  const { size, statistics = 0 } = group
  const layout = layoutOf(options, group)
  const part = (offset: number, length: number, summedAt: number): Record<'local' | 'global' | 'momentum' | 'delta', Range> => ({
    local: { arena: 'parameters', offset, length },
    global: { arena: 'state', offset, length },
    momentum: { arena: 'state', offset: size + offset, length },
    delta: { arena: 'outgoing', offset: summedAt, length }
  })
  const weights = size - statistics
  const start = Math.min(fragment * layout.size, weights)
  const deltas: Range = { arena: 'outgoing', offset: 0, length: layout.size + statistics }
  const samples: Range = { arena: 'outgoing', offset: deltas.length, length: 1 }
  return {
    weights: part(start, Math.min(layout.size, weights - start), 0),
    statistics: part(weights, statistics, layout.size),
    deltas,
    samples
  }
}

function send(options: Options, session: Session, fragment: number, effects: StrategyEffect[]): void {
  const { weights, statistics, deltas, samples } = rangesOf(options, session.group, fragment)
  const count = session.samples[fragment]
  session.samples[fragment] = 0
  // The last fragment may be shorter than the summed array.
  effects.push({ type: 'fill', into: deltas, value: 0 })
  for (const { local, global, delta } of [weights, statistics]) {
    effects.push({ type: 'copy', into: delta, from: local }, { type: 'combine', into: delta, from: global, alpha: 1, beta: -1 })
  }
  effects.push({ type: 'fill', into: samples, value: count }, { type: 'multiply', into: deltas, from: deltas, by: samples })
  session.reducer.contribute(effects, count)
}

function merge(options: Options, session: Session, fragment: number, effects: StrategyEffect[]): void {
  const { weights, statistics, deltas, samples } = rangesOf(options, session.group, fragment)
  const { lr, momentum } = options
  const alpha = session.flushed === undefined ? options.alpha : 0
  const outerStep: StrategyEffect[] = [
    // The mean delta is −d.
    { type: 'combine', into: weights.momentum, from: weights.delta, alpha: momentum, beta: -1 },
    { type: 'combine', into: weights.global, from: weights.delta, alpha: 1, beta: lr },
    { type: 'combine', into: weights.global, from: weights.momentum, alpha: 1, beta: -lr * momentum }
  ]
  const plainMean: StrategyEffect = { type: 'reduce', into: weights.global, from: weights.delta }
  effects.push(
    { type: 'divide', into: deltas, from: deltas, by: samples },
    ...(session.takesMean ? [plainMean] : outerStep),
    { type: 'combine', into: weights.local, from: weights.global, alpha, beta: 1 - alpha },
    // Running statistics take the plain mean, because a momentum could make a variance negative.
    { type: 'reduce', into: statistics.global, from: statistics.delta },
    { type: 'copy', into: statistics.local, from: statistics.global }
  )
}
