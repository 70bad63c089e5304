import { intAttribute } from '../graph/attributes.ts'
import { along, type Decomposition, dimension, iota } from './decompose.ts'
import type { Rule, RuleContext } from './rule.ts'

/**
 * Gradients of Fourier transforms. The last axis of a signal holds the real part and, if there is one, the imaginary part. A transform is
 * linear, and its adjoint is the transform in the other direction, without the inverse's factor of 1/n.
 */

/** Pads `x` with zeros at the end of `axis`, or cuts it there, so that the axis has the size of the scalar `length`. */
function withLength(c: RuleContext, x: string, axis: number, length: string): string {
  const { e } = c
  const missing = c.op('Reshape', c.op('Sub', length, dimension(c, x, axis)), e.ints([1]))
  if (e.known(missing)?.[0] === 0) return x
  return c.op('Pad', x, e.op('Concat', [e.ints([0]), missing], { axis: 0 }), '', e.ints([axis]))
}

const dft: Rule = c => {
  const { e } = c
  const rank = c.shape().length
  const given = c.has(2) ? e.known(c.x(2))?.[0] : -2
  if (typeof given !== 'number') return c.refuse('its axis is not a constant')
  const axis = (given + rank) % rank
  const inverse = intAttribute(c.node, 'inverse', 0) !== 0
  const onesided = intAttribute(c.node, 'onesided', 0) !== 0
  const length = c.has(1) ? e.castLike(c.x(1), e.int(0)) : dimension(c, inverse ? c.y : c.x(), axis)
  const adjoint = e.op('DFT', [withLength(c, c.g, axis, length), '', e.int(axis)], { inverse: inverse ? 0 : 1 })
  let g = c.op(inverse ? 'Div' : 'Mul', adjoint, e.castLike(length, c.g))
  if (inverse && onesided) {
    // Each frequency between 0 and n/2 also stands for its mirror image, and those above n/2 are not read.
    const twice = c.op('Mul', iota(c, length), e.int(2))
    const uses = [c.op('LessOrEqual', twice, length), c.op('And', c.op('Greater', twice, e.int(0)), c.op('Less', twice, length))]
    g = c.op('Mul', g, along(c, c.op('Add', ...uses.map(used => e.castLike(used, g))), axis, rank))
  }
  return [withLength(c, withLength(c, g, axis, dimension(c, c.x(), axis)), rank - 1, dimension(c, c.x(), rank - 1))]
}

const stft: Decomposition = (c, [signal, step, window, frameLength]) => {
  const { e } = c
  const scalar = (x: string) => e.castLike(c.op('Reshape', x, e.ints([])), e.int(0))
  const length = c.has(2) ? dimension(c, window, 0) : scalar(frameLength)
  const starts = c.op('Mul', iota(c, dimension(c, c.y, 1)), scalar(step))
  const samples = c.shape().length === 2 ? c.op('Unsqueeze', signal, e.ints([2])) : signal
  const frames = e.op('Gather', [samples, c.op('Add', along(c, starts, 0, 2), iota(c, length))], { axis: 1 })
  const windowed = c.has(2) ? c.op('Mul', frames, along(c, window, 0, 2)) : frames
  return e.op('DFT', [windowed, '', e.int(2)], { onesided: intAttribute(c.node, 'onesided', 1) })
}

export const signal: Record<string, Rule> = { DFT: dft }

export const signalDecompositions: Record<string, Decomposition> = { STFT: stft }
