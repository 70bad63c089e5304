import t from 'tap'
import { Emitter } from '../../models/graph/emitter.ts'
import { int64s } from '../../models/graph/tensors.ts'
import { createGraph } from '../../models/graph/types.ts'
import { checkGradient, distinct, normal } from './reference/check.ts'
import { between, property, sizes } from './reference/property.ts'

for (const op of ['Softmax', 'LogSoftmax']) {
  property(t, `${op} over any axis`, 8, async (rng, seed) => {
    const shape = sizes(rng, between(rng, 1, 4))
    const axis = rng.int(2 * shape.length) - shape.length
    await checkGradient(seed, [{ value: normal(rng, shape, 3) }], (e, x) => e.op(op, x, { axis }))
  })
}

for (const op of ['ReduceSum', 'ReduceMean']) {
  property(t, `${op} over any axes, sizes known or not`, 10, async (rng, seed) => {
    const shape = sizes(rng, between(rng, 1, 4))
    const axes = shape.map((_, i) => (rng.int(2) === 0 ? i : i - shape.length)).filter(() => rng.int(2) === 0)
    const keepdims = rng.int(2)
    const declared = rng.int(2) === 0 ? shape.map((_, i) => `D${i}`) : undefined
    await checkGradient(seed, [{ value: normal(rng, shape), declared }], (e, [x]) =>
      e.op(op, axes.length === 0 ? [x] : [x, e.ints(axes)], { keepdims })
    )
  })
}

for (const op of ['ReduceMax', 'ReduceMin', 'ReduceL1', 'ReduceL2', 'ReduceSumSquare', 'ReduceLogSumExp']) {
  property(t, `${op} over any axes`, 6, async (rng, seed) => {
    const shape = sizes(rng, between(rng, 1, 4))
    const axes = shape.map((_, i) => i).filter(() => rng.int(2) === 0)
    const keepdims = rng.int(2)
    const value = distinct(rng, shape)
    // Keep every element and norm away from 0.
    value.data.forEach((v, i) => {
      value.data[i] = Math.fround(v + (v < 0 ? -0.1 : 0.1))
    })
    await checkGradient(seed, [{ value }], (e, [x]) => e.op(op, axes.length === 0 ? [x] : [x, e.ints(axes)], { keepdims }))
  })
}

for (const op of ['GlobalAveragePool', 'GlobalMaxPool']) {
  property(t, op, 5, async (rng, seed) => {
    const shape = sizes(rng, between(rng, 3, 5))
    const declared = rng.int(2) === 0 ? shape.map((_, i) => `D${i}`) : undefined
    await checkGradient(seed, [{ value: distinct(rng, shape), declared }], (e, x) => e.op(op, x))
  })
}

property(t, 'Flatten, Reshape, Squeeze, Unsqueeze', 8, async (rng, seed) => {
  const [a, b, c] = sizes(rng, 3)
  await checkGradient(seed, [{ value: normal(rng, [a, 1, b, c]), declared: ['N', 1, b, c] }], (e, [x]) => {
    const flat = e.op('Flatten', [x], { axis: between(rng, 1, 2) })
    const thin = e.op('Squeeze', [x, e.ints([1])])
    const thick = e.op('Unsqueeze', [e.op('Reshape', [thin, e.ints([0, b * c])]), e.ints([0, -1])])
    return e.op('Mul', [e.op('Reshape', [flat, e.ints([1, -1, b * c, 1])]), thick])
  })
})

t.test('size division rounds towards 0, like integer division in ONNX Runtime', t => {
  const e = new Emitter(createGraph('divided'))
  t.strictSame(e.known(e.op('Div', [e.ints([-7, 7, -1]), e.int(2)])), [-3, 3, 0])
  t.end()
})

t.test('a dimension that expand() keeps, written as −1 in PyTorch exports, has a known size', async t => {
  const graph = createGraph('expand')
  graph.types.set('data', { type: 'float32', shape: ['N', 3, 4] })
  graph.types.set('token', { type: 'float32', shape: [1, 1, 4] })
  const e = new Emitter(graph)
  const size = e.op('Concat', [e.op('Shape', ['data'], { end: 1 }), e.ints([-1, -1])], { axis: 0 })
  const ones = e.op('ConstantOfShape', [e.op('Shape', [size])], { value: { tensor: int64s([1]) } })
  const kept = e.op('Equal', [size, e.op('Mul', [ones, e.int(-1)])])
  const token = e.op('Expand', ['token', e.op('Where', [kept, ones, size])])
  t.strictSame(e.shape(e.op('Concat', [token, 'data'], { axis: 1 })), ['N', 4, 4])
})
