import {
  type ExchangeStrategy,
  type Group,
  type GroupLayout,
  integerOption,
  numberOption,
  type Range,
  type StrategyEffect
} from '../toolkit/api.ts'
import { type ChunkSettings, UNQUANTIZED } from './chunk-codec.ts'
import { checkSparseOptionNames, SparseGather } from './sparse-gather.ts'

const NAME = 'demo'
/** The index of the loss denominator in the step statistics. */
const DENOMINATOR = 1

interface Options {
  chunks: ChunkSettings
  beta: number
  decay: number
}

/** A rank's progress in one generation. */
interface Session {
  group: Group
  gather: SparseGather
  /** The number of steps applied. */
  step: number
  /** The learning rate of the step that is being exchanged. */
  rate: number
}

/**
 * DeMo, decoupled momentum. Each rank keeps its own momentum m, and sends only the `top-k` largest DCT coefficients of each chunk of it.
 * With the learning rate α, the sent part q, and the mean Q of each coefficient over the ranks that sent it:
 *
 *     m ← βm + α·g;  m ← m − q;  θ ← (1 − α·decay)·θ − α·sign(Q)
 *
 * Arena `state` holds m. A step works on a copy in arena `outgoing` until it is applied, so a step that a freeze interrupts leaves no trace.
 *
 * The transforms take up to 384 multiplications per weight and step, which the metrics count as exchange time.
 *
 * @see Peng, Quesnelle & Kingma 2024, arXiv 2411.19870
 */
export const demo: ExchangeStrategy<{ options: Options; session?: Session | undefined }> = {
  name: NAME,
  synchronous: true,
  ownRules: true,
  privateState: true,
  needsShapes: true,

  create(options) {
    checkSparseOptionNames(NAME, options, ['top-k', 'chunk', 'beta', 'decoupled-decay'])
    const chunk = integerOption(NAME, options, 'chunk', 64, 1, 256)
    const k = integerOption(NAME, options, 'top-k', Math.min(32, chunk * chunk), 1, chunk * chunk)
    const beta = numberOption(NAME, options, 'beta', 0.999, { from: 0, below: 1 })
    const decay = numberOption(NAME, options, 'decoupled-decay', 0, { from: 0 })
    return { options: { chunks: { chunk, count: () => k, dct: true, bits: UNQUANTIZED, average: 'senders' }, beta, decay } }
  },

  arenas({ options }, group) {
    const length = SparseGather.length(options.chunks, group, uncompressedOf(group).length)
    const weights = weightsOf(group)
    return { outgoing: length + weights, landing: group.members.length * length, state: weights }
  },

  step(state, event) {
    const { options, session } = state
    const effects: StrategyEffect[] = []
    if (event.type === 'group') {
      const { group, step } = event
      state.session = { group, step, rate: 0, gather: new SparseGather(options.chunks, group, uncompressedOf(group).length, effects) }
      effects.push({ type: 'compute', generation: group.generation, step: step + 1 })
    } else if (event.type === 'freeze' || session === undefined) state.session = undefined
    else if (event.type === 'landed' || event.type === 'sent') session.gather.transferred(event.id)
    else if (event.type === 'gradients' && event.generation === session.group.generation && event.step === session.step + 1) {
      session.rate = event.rate
      send(options, session, event.samples, effects)
    }
    if (state.session?.gather.complete) update(options, state.session, effects)
    return effects
  },

  settled: ({ session }) => session === undefined || !session.gather.sending,
  checkpoint: () => ({}),
  restore: options => demo.create(options)
}

const weightsOf = ({ size, statistics = 0 }: GroupLayout) => size - statistics

/** The part of arena `gradients` that is summed as it is: the changes to the running statistics, and the step statistics. */
function uncompressedOf({ size, statistics = 0, tail }: GroupLayout): Range {
  return { arena: 'gradients', offset: size - statistics, length: statistics + tail }
}

function rangesOf({ group, gather }: Session): Record<'parameters' | 'gradients' | 'tail' | 'momentum' | 'nextMomentum', Range> {
  const length = weightsOf(group)
  return {
    parameters: { arena: 'parameters', offset: 0, length },
    gradients: { arena: 'gradients', offset: 0, length },
    tail: { arena: 'gradients', offset: group.size, length: group.tail },
    momentum: { arena: 'state', offset: 0, length },
    nextMomentum: { arena: 'outgoing', offset: gather.length, length }
  }
}

function send({ beta }: Options, session: Session, samples: number, effects: StrategyEffect[]): void {
  const { group, gather, rate } = session
  const { gradients, momentum, nextMomentum } = rangesOf(session)
  effects.push({ type: 'copy', into: nextMomentum, from: momentum }, { type: 'copy', into: gather.extra, from: uncompressedOf(group) })
  if (samples > 0) effects.push({ type: 'combine', into: nextMomentum, from: gradients, alpha: beta, beta: rate / samples })
  gather.send(nextMomentum, samples, effects)
}

/** A step has no effect if it had no samples, or if a rank's loss was not finite or its float16 gradients overflowed. */
const takesEffect = (tail: Float32Array) => tail[DENOMINATOR] !== 0 && tail.every(Number.isFinite)

function update({ decay }: Options, session: Session, effects: StrategyEffect[]): void {
  const { group, gather, rate } = session
  const { parameters, gradients: mean, tail, momentum, nextMomentum } = rangesOf(session)
  const keep = 1 - rate * decay
  const descend = (weights: Float32Array, mean: Float32Array, tail: Float32Array) => {
    if (takesEffect(tail)) for (let i = 0; i < weights.length; i++) weights[i] = keep * weights[i] - rate * Math.sign(mean[i])
  }
  const adopt = (momentum: Float32Array, next: Float32Array, tail: Float32Array) => {
    if (takesEffect(tail)) momentum.set(next)
  }
  effects.push({ type: 'fill', into: mean, value: 0 })
  gather.finish(mean, 1, effects)
  session.step++
  effects.push(
    { type: 'copy', into: uncompressedOf(group), from: gather.extra },
    { type: 'kernel', into: parameters, inputs: [mean, tail], run: descend },
    { type: 'kernel', into: momentum, inputs: [nextMomentum, tail], run: adopt },
    // With a scale of 0, this only counts the step and updates the running statistics.
    { type: 'apply', step: session.step, scale: 0 },
    { type: 'compute', generation: group.generation, step: session.step + 1 }
  )
}
