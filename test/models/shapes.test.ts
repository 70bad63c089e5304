import t from 'tap'
import type { GraphNode, ValueType } from '../../models/graph/types.ts'
import { inferNode } from '../../models/shapes/index.ts'

const node = (op: string, inputs: string[], attributes: GraphNode['attributes'] = {}): GraphNode => ({
  op,
  domain: '',
  name: op,
  inputs,
  outputs: ['y'],
  attributes
})

t.test('static content is kept only if it matches its shape and the shape is small', t => {
  const ints = (shape: number[], content: number[]): ValueType => ({ type: 'int64', shape, content })
  const types = new Map<string, ValueType>([
    ['none', ints([0], [])],
    ['long', ints([2], [0, 1e9])],
    ['wide', ints([9], [...new Array(8).fill(200), 0])],
    ['row', ints([1, 2], [1, 2])],
    ['column', ints([2, 1], [1, 2])],
    ['square', { type: 'bool', shape: [2, 2] }]
  ])
  const infer = (op: string, inputs: string[], attributes?: GraphNode['attributes']) => inferNode(node(op, inputs, attributes), types)[0]!
  for (const to of ['long', 'wide']) {
    types.set('empty', infer('Reshape', ['none', to], { allowzero: 1 }))
    t.equal(infer('Transpose', ['empty']).content, undefined, to)
  }
  const equal = infer('Equal', ['row', 'column'])
  t.same(equal.shape, [2, 2])
  t.equal(equal.content, undefined)
  types.set('same', infer('Equal', ['row', 'row']))
  t.same(types.get('same')?.content, [1, 1])
  t.same(infer('Where', ['same', 'row', 'row']).content, [1, 2])
  t.equal(infer('Where', ['same', 'row', 'column']).content, undefined)
  t.end()
})

t.test('scales and biases of a layer normalisation have to broadcast to its input', async t => {
  const shapes = { x: ['N', 4], fit: [4], one: [1], long: [5], deep: [2, 1, 4] }
  const types = new Map<string, ValueType>(Object.entries(shapes).map(([name, shape]) => [name, { type: 'float32', shape }]))
  const infer = (...inputs: string[]) => inferNode(node('LayerNormalization', ['x', ...inputs]), types)[0]!.shape
  for (const inputs of [['fit'], ['fit', ''], ['one', 'fit']]) t.same(infer(...inputs), ['N', 4])
  for (const wrong of ['long', 'deep']) {
    t.throws(() => infer(wrong, 'fit'), { name: 'MalformedError', message: /its scales .* do not match \[N, 4\]/ })
    t.throws(() => infer('fit', wrong), { name: 'MalformedError', message: /its biases/ })
  }
})

t.test('strides and pads are rejected if they are too few, too small or wider than 31 bits', async t => {
  const shapes = { x: ['N', 2, 5, 5], w: [2, 2, 3, 3] }
  const types = new Map<string, ValueType>(Object.entries(shapes).map(([name, shape]) => [name, { type: 'float32', shape }]))
  const wrong: Record<string, number[]>[] = [{ strides: [1] }, { strides: [1, 0] }, { strides: [1, 2 ** 31] }, { pads: [0, 0, 0, -1] }]
  for (const op of ['Conv', 'ConvTranspose']) {
    for (const attributes of wrong) {
      t.throws(() => inferNode({ ...node(op, ['x', 'w']), attributes }, types), {
        name: 'MalformedError',
        message: /do not match the input/
      })
    }
  }
})
