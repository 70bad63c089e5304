import { has, intAttribute, stringAttribute } from '../graph/attributes.ts'
import type { Lowering } from './types.ts'

/**
 * Lowers the losses that a model exported from PyTorch may end in. NegativeLogLikelihoodLoss takes log probabilities x, and
 * SoftmaxCrossEntropyLoss computes them from scores first. With class weights w, the loss for label t is −w[t]·x[t], or 0 if t is
 * `ignore_index` or negative, as the labels that pad a short sample are. The mean divides by Σ w[t] over the labels that are not ignored.
 *
 * @see the ONNX specification of both operators
 */
export const lowerLikelihood: Lowering = ({ e }, node) => {
  const [x, labels, weights = ''] = node.inputs
  const [loss, given = ''] = node.outputs
  const logProbabilities =
    node.op === 'NegativeLogLikelihoodLoss' ? x : e.op('LogSoftmax', [x], { axis: 1 }, given === '' ? undefined : given)
  const classes = e.type(labels).type === 'int64' ? labels : e.op('Cast', [labels], { to: 7 })
  const valid = e.op('GreaterOrEqual', [classes, e.int(0)])
  const counted = has(node, 'ignore_index')
    ? e.op('And', [valid, e.op('Not', [e.op('Equal', [classes, e.int(intAttribute(node, 'ignore_index', 0))])])])
    : valid
  const safeLabels = e.op('Where', [counted, classes, e.int(0)])
  const column = e.op('GatherElements', [logProbabilities, e.op('Unsqueeze', [safeLabels, e.ints([1])])], { axis: 1 })
  const costs = e.op('Neg', [e.op('Squeeze', [column, e.ints([1])])])

  const mask = e.castLike(counted, x)
  const factor = weights === '' ? mask : e.op('Mul', [e.op('Gather', [weights, safeLabels]), mask])
  const reduction = stringAttribute(node, 'reduction', 'mean')
  const scaled = (name?: string) => e.op('Mul', [costs, factor], {}, name)
  if (reduction === 'none') scaled(loss)
  else if (reduction === 'sum') e.op('ReduceSum', [scaled()], { keepdims: 0 }, loss)
  else {
    const sum = e.op('ReduceSum', [scaled()], { keepdims: 0 })
    const count = e.op('ReduceSum', [factor], { keepdims: 0 })
    e.op('Div', [sum, count], {}, loss)
    e.means.set(loss, { sum, count })
  }
  return true
}
