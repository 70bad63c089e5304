import { InvalidParametersError } from '../../common/index.ts'
import { describe, float, floatAttribute, intAttribute } from '../graph/attributes.ts'
import { product } from '../graph/dims.ts'
import type { Emitter } from '../graph/emitter.ts'
import type { GraphNode } from '../graph/types.ts'
import type { Lowering } from './types.ts'

/**
 * Batch normalization with the statistics of the current batch (Ioffe & Szegedy 2015). The running statistics move towards them by 1 −
 * momentum, using the unbiased variance as in PyTorch. If a node in training mode outputs running statistics itself, those use the biased
 * variance, as ONNX specifies.
 *
 * A node that is not in training mode keeps its fixed statistics if its scale and bias are both frozen, or if they and the statistics are
 * all constants.
 */
export const lowerBatchNormalization: Lowering = ({ e, updates, portable }, node) => {
  const { graph } = e
  const [x, scale, bias, mean, variance] = node.inputs
  const training = intAttribute(node, 'training_mode', 0) !== 0
  const constant = [scale, bias].every(name => graph.constants.has(name))
  const frozen = [scale, bias].every(name => graph.frozen?.has(name))
  if (!training && constant && (frozen || !graph.states.has(mean))) return false
  const { type, shape } = e.type(x)
  if (type !== 'float32') {
    throw new InvalidParametersError(
      `operator ${describe(node)} computes in ${type}, in which it cannot be trained; convert the model to float32`
    )
  }
  const axes = shape.map((_, i) => i).filter(i => i !== 1)
  const epsilon = floatAttribute(node, 'epsilon', 1e-5)
  const { batchMean, batchVariance } = (portable ? normaliseInSteps : normaliseInOnePass)(e, node, { axes, epsilon })
  e.shortcuts.set(node.outputs[0], {
    inputs: [x, scale, bias],
    rule: g => batchNormGradients(e, g, { x, scale, batchMean, batchVariance, epsilon })
  })

  const momentum = floatAttribute(node, 'momentum', 0.9)
  const movingAverage = (old: string, now: string, name?: string) => {
    const update = e.op('Mul', [e.op('Reshape', [now, e.op('Shape', [old])]), e.scalar(1 - momentum)])
    return e.op('Add', [e.op('Mul', [old, e.scalar(momentum)]), update], {}, name)
  }
  const [, meanOutput = '', varianceOutput = ''] = node.outputs
  if (meanOutput !== '') movingAverage(mean, batchMean, meanOutput)
  if (varianceOutput !== '') movingAverage(variance, batchVariance, varianceOutput)
  if (!graph.states.has(mean) || !graph.states.has(variance)) return true
  updates.set(mean, movingAverage(mean, batchMean))
  const rest = product(axes.map(a => shape[a]))
  const count =
    typeof rest === 'number'
      ? e.scalar(rest)
      : e.op('Cast', [e.op('ReduceProd', [e.op('Gather', [e.op('Shape', [x]), e.ints(axes)])], { keepdims: 0 })], { to: 1 })
  // Bessel's correction is n/(n − 1). With a single element, keep the biased value.
  const fewer = e.op('Max', [e.op('Sub', [count, e.scalar(1)]), e.scalar(1)])
  updates.set(variance, movingAverage(variance, e.op('Mul', [batchVariance, e.op('Div', [count, fewer])])))
  return true
}

/** Normalizes with the statistics of the batch, and returns those statistics. */
type Normalise = (e: Emitter, node: GraphNode, how: { axes: number[]; epsilon: number }) => Pick<Normalised, 'batchMean' | 'batchVariance'>

/**
 * Uses ONNX Runtime's own kernel, which outputs the batch statistics if the momentum is 0. The kernel overwrites its input statistics, so
 * it gets two vectors that nothing else reads. They are computed in different ways and not from constants, so that the optimizer cannot
 * merge them.
 */
const normaliseInOnePass: Normalise = (e, { name, inputs: [x, scale, bias], outputs: [y] }, { axes, epsilon }) => {
  const vector = e.graph.constants.has(scale) ? e.op('ReduceMean', [x, e.ints(axes)], { keepdims: 0 }) : scale
  const none = e.op('Mul', [vector, e.scalar(0)], {}, e.fresh('None'))
  const still = e.op('Neg', [none], {}, e.fresh('None'))
  const batchMean = e.fresh('Mean')
  const batchVariance = e.fresh('Variance')
  e.push({
    op: 'BatchNormalization',
    domain: '',
    name,
    inputs: [x, scale, bias, none, still],
    outputs: [y, batchMean, batchVariance],
    attributes: { epsilon: float(epsilon), momentum: float(0), training_mode: 1 }
  })
  return { batchMean, batchVariance }
}

/** Uses the inference form of the operator, which every provider supports. The CUDA provider rejects training mode from opset 14 on. */
const normaliseInSteps: Normalise = (e, { name, inputs: [x, scale, bias], outputs: [y] }, { axes, epsilon }) => {
  const mean = (of: string) => e.op('ReduceMean', [of, e.ints(axes)], { keepdims: 0 })
  const batchMean = mean(x)
  const centred = e.op('Sub', [x, alongChannels(e, batchMean, e.shape(x).length)])
  const batchVariance = mean(e.op('Mul', [centred, centred]))
  const attributes = { epsilon: float(epsilon) }
  e.push({ op: 'BatchNormalization', domain: '', name, inputs: [x, scale, bias, batchMean, batchVariance], outputs: [y], attributes })
  return { batchMean, batchVariance }
}

/** Reshapes a per-channel vector so that it broadcasts over [N, channels, …]. */
function alongChannels(e: Emitter, vector: string, rank: number): string {
  return e.op('Reshape', [vector, e.ints([1, -1, ...new Array<number>(rank - 2).fill(1)])])
}

interface Normalised {
  x: string
  scale: string
  /** The statistics of the batch, each of shape [channels]. */
  batchMean: string
  batchVariance: string
  epsilon: number
}

/**
 * Emits the gradients of x, scale and bias (Ioffe & Szegedy 2015). With c = x − μ, and means taken over all axes except the channels:
 *
 * dx = γσ⁻¹·(g − mean g − c·σ⁻²·mean(g·c)), dγ = σ⁻¹·Σ g·c, dβ = Σ g
 *
 * So dx is g times a per-channel factor, plus a per-channel affine function of c. The inference form of BatchNormalization computes that
 * function in one pass.
 */
function batchNormGradients(e: Emitter, g: string, { x, scale, batchMean, batchVariance, epsilon }: Normalised): string[] {
  const rank = e.shape(x).length
  const axes = e.ints(Array.from({ length: rank }, (_, i) => i).filter(i => i !== 1))
  const broadcast = (name: string) => alongChannels(e, name, rank)
  const inverse = e.op('Reciprocal', [e.op('Sqrt', [e.op('Add', [batchVariance, e.scalar(epsilon)])])])
  const centred = e.op('Sub', [x, broadcast(batchMean)])
  const gradientTimesCentred = e.op('Mul', [g, centred])
  const gain = e.op('Mul', [scale, inverse])
  const mean = (name: string) => e.op('ReduceMean', [name, axes], { keepdims: 0 })
  const slope = e.op('Neg', [e.op('Mul', [e.op('Mul', [gain, mean(gradientTimesCentred)]), e.op('Mul', [inverse, inverse])])])
  const offset = e.op('Neg', [e.op('Mul', [gain, mean(g)])])
  const zeros = e.op('Mul', [batchMean, e.scalar(0)])
  const ones = e.op('Add', [zeros, e.scalar(1)])
  const line = e.op('BatchNormalization', [centred, slope, offset, zeros, ones], { epsilon: float(0) })
  return [
    e.op('Add', [e.op('Mul', [g, broadcast(gain)]), line]),
    e.op('Mul', [e.op('ReduceSum', [gradientTimesCentred, axes], { keepdims: 0 }), inverse]),
    e.op('ReduceSum', [g, axes], { keepdims: 0 })
  ]
}
