import { InvalidParametersError } from '../../common/index.ts'
import {
  choiceOption,
  type ExchangeStrategy,
  type Group,
  type GroupLayout,
  integerOption,
  numberOption,
  type Range,
  type StrategyEffect,
  type StrategyOptions
} from '../toolkit/api.ts'
import { type ChunkSettings, UNQUANTIZED } from './chunk-codec.ts'
import { roundHalfEven } from './quantization.ts'
import { checkSparseOptionNames, SparseGather } from './sparse-gather.ts'

const NAME = 'sparseloco'

interface Options {
  h: number
  chunks: ChunkSettings
  beta: number
  lr: number
}

/** A rank's progress in one generation. */
interface Session {
  group: Group
  gather: SparseGather
  /** The number of local steps applied. */
  step: number
  /** The sum of the loss denominators of the steps since the last commit, and the batch size of each. */
  samples: number
  counts: number[]
}

/**
 * SparseLoCo. Each rank takes `h` local steps from the common anchor W, and adds its outer gradient to its own error buffer e, which takes
 * the place of DiLoCo's outer momentum. It sends q, the largest values of each chunk of e, quantized to a few bits:
 *
 *     e ← βe + (W − θ);  e ← e − q;  W ← W − lr·mean q
 *
 * Arena `state` holds W and then e.
 *
 * The defaults are those of the authors' configuration for a model of 512 million parameters.
 *
 * A round that ends early, because the trainers change, takes the usual update and not the plain mean.
 *
 * @see Sarfi, Thérien, Lidin & Belilovsky 2025, arXiv 2508.15706
 */
export const sparseloco: ExchangeStrategy<{ options: Options; session?: Session | undefined }> = {
  name: NAME,
  synchronous: true,
  rounds: true,
  endsRounds: true,
  localSteps: ({ options }) => options.h,
  roundEnd: ({ options }, committed) => committed + options.h,
  privateState: true,
  needsShapes: true,

  create: options => ({ options: parseOptions(options) }),

  arenas({ options }, group) {
    const length = SparseGather.length(options.chunks, group, extraSize(options, group))
    return { outgoing: length, landing: group.members.length * length, state: 2 * group.size - (group.statistics ?? 0) }
  },

  counts: ({ session }) => (session?.group.counts ? rangesOf(session).counts : undefined),

  step(state, event) {
    const { options, session } = state
    const effects: StrategyEffect[] = []
    if (event.type === 'group') {
      const { group, step } = event
      const gather = new SparseGather(options.chunks, group, extraSize(options, group), effects)
      state.session = { group, gather, step, samples: 0, counts: [] }
      effects.push(saveAnchor(group), compute(state.session))
    } else if (event.type === 'freeze' || session === undefined) state.session = undefined
    else if (event.type === 'landed' || event.type === 'sent') session.gather.transferred(event.id)
    else if (event.type === 'gradients' && event.generation === session.group.generation && event.step === session.step + 1) {
      session.samples += event.samples
      session.counts.push(event.count ?? event.samples)
      effects.push({ type: 'apply', step: ++session.step })
      if (session.counts.length === options.h || event.last || event.endsRound) send(options, session, effects)
      else effects.push(compute(session))
    }
    if (state.session?.gather.complete) update(options, state.session, effects)
    return effects
  },

  settled: ({ session }) => session === undefined || session.counts.length === 0,
  checkpoint: () => ({}),
  restore: options => sparseloco.create(options)
}

function parseOptions(options: StrategyOptions): Options {
  checkSparseOptionNames(NAME, options, ['h', 'density', 'chunk', 'bits', 'beta', 'outer-lr', 'average'])
  const density = numberOption(NAME, options, 'density', 1 / 32, { above: 0, to: 1 })
  const bits = options['bits'] ?? 2
  if (typeof bits !== 'number' || ![2, 3, 4, 5, 6, 7, 8, UNQUANTIZED].includes(bits)) {
    throw new InvalidParametersError(
      `option 'bits' of strategy '${NAME}' must be an integer from 2 to 8, or 32 for no quantization, not ${String(bits).slice(0, 100)}`
    )
  }
  return {
    h: integerOption(NAME, options, 'h', 15, 1, 1_000_000),
    chunks: {
      chunk: integerOption(NAME, options, 'chunk', 64, 1, 256),
      count: area => roundHalfEven(area * density),
      dct: false,
      bits,
      average: choiceOption(NAME, options, 'average', ['senders', 'all'])
    },
    beta: numberOption(NAME, options, 'beta', 0.95, { from: 0, to: 1 }),
    lr: numberOption(NAME, options, 'outer-lr', 1, { above: 0, to: 10 })
  }
}

/** The uncompressed floats are the delta of the running statistics, multiplied by the samples, and the batch size of each local step. */
const extraSize = ({ h }: Options, { statistics = 0, counts }: GroupLayout) => statistics + (counts ? h : 0)

function rangesOf({ group: { size, statistics = 0 }, gather: { extra } }: Session) {
  const part = (offset: number, length: number): Record<'local' | 'anchor', Range> => ({
    local: { arena: 'parameters', offset, length },
    anchor: { arena: 'state', offset, length }
  })
  const error: Range = { arena: 'state', offset: size, length: size - statistics }
  return {
    error,
    weights: part(0, error.length),
    statistics: { ...part(error.length, statistics), delta: { ...extra, length: statistics } },
    counts: { ...extra, offset: extra.offset + statistics, length: extra.length - statistics }
  }
}

function saveAnchor({ size }: Group): StrategyEffect {
  return { type: 'copy', into: { arena: 'state', offset: 0, length: size }, from: { arena: 'parameters', offset: 0, length: size } }
}

const compute = ({ group, step }: Session): StrategyEffect => ({ type: 'compute', generation: group.generation, step: step + 1 })

function send({ beta }: Options, session: Session, effects: StrategyEffect[]): void {
  const { group, gather, samples, counts } = session
  const { error, weights, statistics, counts: countsRange } = rangesOf(session)
  const accumulate = (error: Float32Array, anchor: Float32Array, local: Float32Array) => {
    for (let i = 0; i < error.length; i++) error[i] = beta * error[i] + (anchor[i] - local[i])
  }
  if (samples > 0) effects.push({ type: 'kernel', into: error, inputs: [weights.anchor, weights.local], run: accumulate })
  effects.push(
    { type: 'copy', into: statistics.delta, from: statistics.local },
    { type: 'combine', into: statistics.delta, from: statistics.anchor, alpha: samples, beta: -samples }
  )
  // A round may end early.
  if (group.counts) effects.push({ type: 'kernel', into: countsRange, inputs: [], run: into => into.fill(0).set(counts) })
  gather.send(error, samples, effects)
}

function update({ lr }: Options, session: Session, effects: StrategyEffect[]): void {
  const { group, gather, step } = session
  const { weights, statistics } = rangesOf(session)
  effects.push({ type: 'copy', into: weights.local, from: weights.anchor })
  gather.finish(weights.local, -lr, effects)
  effects.push(
    { type: 'divide', into: statistics.local, from: statistics.delta, by: gather.samples },
    { type: 'reduce', into: statistics.local, from: statistics.anchor },
    saveAnchor(group),
    { type: 'commit', step },
    compute(session)
  )
  session.samples = 0
  session.counts = []
}
