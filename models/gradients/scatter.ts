import { intAttribute, stringAttribute } from '../graph/attributes.ts'
import { masked, type Rule, type RuleContext } from './rule.ts'
import { zerosLike } from './shapes.ts'

/**
 * Gradients of ScatterElements and ScatterND. Without a reduction, ONNX requires the indices to be distinct. With `max` and `min`, the
 * values that attain the result share its gradient equally, as in PyTorch's `scatter_reduce`.
 */

/** Writes and reads the positions that a node's indices select. */
interface Positions {
  scatter(into: string, updates: string, reduction: string): string
  gather(from: string): string
}

/** The gradients of the data and of the updates. They are built on demand, because often only one is needed. */
type Gradients = [data: () => string, updates: () => string]

const extremum = (c: RuleContext, { scatter, gather }: Positions): Gradients => {
  const inData = c.e.castLike(c.op('Equal', c.x(), c.y), c.g)
  const inUpdates = c.e.castLike(c.op('Equal', c.x(2), gather(c.y)), c.g)
  const share = c.op('Div', c.g, scatter(inData, inUpdates, 'add'))
  return [() => c.op('Mul', share, inData), () => c.op('Mul', gather(share), inUpdates)]
}

const reductions: Record<string, (c: RuleContext, at: Positions) => Gradients> = {
  none: (c, { scatter, gather }) => [() => scatter(c.g, zerosLike(c.e, c.x(2)), 'none'), () => gather(c.g)],
  add: (c, { gather }) => [() => c.g, () => gather(c.g)],
  mul: (c, { scatter, gather }) => [
    () => scatter(c.g, c.x(2), 'mul'),
    () => {
      // An update's gradient is the product of the other factors. Zeros are counted separately, because they cannot be divided out.
      const isZero = c.e.castLike(c.op('Equal', c.x(2), c.scalar(0)), c.g)
      const nonzero = c.op('Add', c.x(2), isZero)
      const others = c.op('Div', gather(scatter(c.op('Mul', c.g, c.x()), nonzero, 'mul')), nonzero)
      return masked(c.e, others, c.op('Equal', gather(scatter(zerosLike(c.e, c.x()), isZero, 'add')), isZero))
    }
  ],
  max: extremum,
  min: extremum
}

function scatterRule(c: RuleContext, gatherOp: string, attributes: Record<string, number>): ReturnType<Rule> {
  const name = stringAttribute(c.node, 'reduction', 'none')
  if (!Object.hasOwn(reductions, name)) c.refuse(`reduction '${name}' is not supported`)
  const [data, updates] = reductions[name](c, {
    scatter: (into, values, reduction) =>
      c.e.op(c.node.op, [into, c.x(1), values], reduction === 'none' ? attributes : { ...attributes, reduction }),
    gather: from => c.e.op(gatherOp, [from, c.x(1)], attributes)
  })
  return [c.wants(0) ? data() : undefined, undefined, c.wants(2) ? updates() : undefined]
}

export const scattering: Record<string, Rule> = {
  ScatterElements: c => scatterRule(c, 'GatherElements', { axis: (intAttribute(c.node, 'axis', 0) + c.shape().length) % c.shape().length }),
  ScatterND: c => scatterRule(c, 'GatherND', {})
}
