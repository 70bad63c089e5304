import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Emitter } from '../../../models/graph/emitter.ts'
import { createGraph, type Dim } from '../../../models/graph/types.ts'
import { buildModel, exportModel, initialise, loadOnnx, parameterLayout } from '../../../models/index.ts'
import { openModel } from '../../../training/model/index.ts'
import { trainable } from '../../../training/model/trainable.ts'
import { InferenceSession, Tensor } from '../../../training/platform/onnx-runtime.ts'

const [words, vocabulary, classes] = [5, 7, 3]

/** Sums the embeddings of the unmasked tokens, and classifies by that sum and two more features. */
function sentences(length: Dim = words): Uint8Array {
  const graph = createGraph('sentences')
  const input = (name: string, type: 'int64' | 'float32', shape: Dim[]) => {
    graph.inputs.push(name)
    graph.types.set(name, { type, shape: ['N', ...shape] })
  }
  input('tokens', 'int64', [length])
  input('mask', 'float32', [length])
  input('extra', 'float32', [1, 2])
  const parameter = (name: string, shape: number[]) => {
    graph.parameters.set(name, { name, shape, lrMult: 1, decayMult: 1, filler: { type: 'gaussian', std: 1 } })
    graph.types.set(name, { type: 'float32', shape })
    return name
  }
  const e = new Emitter(graph)
  const embedded = e.op('Gather', [parameter('table', [vocabulary, 4]), 'tokens'])
  const masked = e.op('Mul', [embedded, e.op('Unsqueeze', ['mask', e.ints([2])])])
  const sum = e.op('ReduceSum', [masked, e.ints([1])], { keepdims: 0 })
  const all = e.op('Concat', [sum, e.op('Flatten', ['extra'])], { axis: 1 })
  graph.outputs = [e.op('MatMul', [all, parameter('weight', [6, classes])], {}, 'scores')]
  const layout = parameterLayout(graph)
  const arena = new Float32Array(layout.total)
  initialise(layout, 1, arena)
  return exportModel(graph, layout, arena)
}

t.test('a model with several inputs trains on rows that concatenate all of them', async t => {
  const bytes = sentences()
  const size = 2 * words + 2
  const { graph, training } = trainable(loadOnnx(bytes), { spec: { model: 'x.onnx' }, data: { shape: [size], classes } }, 'x.onnx')
  t.same(training.inputs.data, { name: training.inputs.data.name, type: 'float32', shape: [size] })
  t.same(graph.inputs, ['tokens', 'mask', 'extra'], 'what is exported has its own inputs')

  const samples = [
    { tokens: [1, 6, 0, 2, 2], mask: [1, 1, 0, 1, 0], extra: [0.5, -1] },
    { tokens: [3, 3, 5, 0, 4], mask: [0, 1, 1, 1, 1], extra: [2, 0.25] }
  ]
  const labels = [2, 0]
  const rows = Float32Array.from(samples.flatMap(({ tokens, mask, extra }) => [...tokens, ...mask, ...extra]))
  const values = new Map(training.layout.parameters.map(p => [p.name, new Float32Array(p.size)]))
  const arena = new Float32Array(training.layout.total)
  initialise(training.layout, 1, arena)
  const feeds: Record<string, Tensor> = {
    [training.inputs.data.name]: new Tensor('float32', rows, [2, size]),
    [training.inputs.labels.name]: new Tensor('int32', Int32Array.from(labels), [2])
  }
  for (const p of training.layout.parameters) {
    values.set(p.name, arena.slice(p.offset, p.offset + p.size))
    feeds[p.name] = new Tensor('float32', values.get(p.name)!, p.shape)
  }
  const trained = await (await InferenceSession.create(training.train)).run(feeds)

  const whole = await InferenceSession.create(exportModel(graph, training.layout, arena))
  const { scores } = await whole.run({
    tokens: new Tensor('int64', BigInt64Array.from(samples.flatMap(s => s.tokens).map(BigInt)), [2, words]),
    mask: new Tensor('float32', Float32Array.from(samples.flatMap(s => s.mask)), [2, words]),
    extra: new Tensor('float32', Float32Array.from(samples.flatMap(s => s.extra)), [2, 1, 2])
  })
  const table = scores!.data as Float32Array
  const loss = labels.reduce((sum, label, i) => {
    const row = table.subarray(i * classes, (i + 1) * classes)
    return sum + Math.log(row.reduce((total, x) => total + Math.exp(x), 0)) - row[label]!
  }, 0)
  t.ok(Math.abs(Number(trained[training.outputs.lossSum]!.data[0]) - loss) < 1e-5)
  const gradient = trained[training.outputs.gradients[training.layout.parameters.findIndex(p => p.name === 'table')]!]!.data as Float32Array
  t.ok(
    gradient.subarray(4, 8).some(x => x !== 0),
    'token 1 is learnt'
  )
  t.ok(
    gradient.subarray(0, 4).some(x => x !== 0),
    'and token 0, of the second sample'
  )
})

t.test('rows of the wrong length and inputs without a size are refused by name', async t => {
  const context = (size: number) => ({ spec: { model: 'x.onnx' }, data: { shape: [size], classes } })
  t.throws(() => trainable(loadOnnx(sentences()), context(11), 'x.onnx'), {
    name: 'InvalidParametersError',
    message: /\[12\] \(the concatenation of its inputs tokens, mask, extra; .*output:NAME\)/
  })
  const open = loadOnnx(sentences())
  open.types.set('mask', { type: 'float32', shape: ['N', 'words'] })
  t.throws(() => trainable(open, context(12), 'x.onnx'), {
    name: 'InvalidParametersError',
    message: /input 'mask' has the shape \[N, words\]/
  })
})

t.test('a dynamic length that several inputs share is inferred from the row length', async t => {
  const size = 2 * words + 2
  const lengths = (bytes: Uint8Array, sample: number) => {
    const { types } = loadOnnx(bytes, { sample: [sample] })
    return ['tokens', 'mask', 'extra'].map(name => types.get(name)!.shape.slice(1))
  }
  t.same(lengths(sentences('words'), size), [[words], [words], [1, 2]])
  t.same(lengths(sentences('words'), size + 1), [['words'], ['words'], [1, 2]], 'no length goes with such rows')
  const open = loadOnnx(sentences('words'), { sample: [size] })
  t.ok(trainable(open, { spec: { model: 'x.onnx' }, data: { shape: [size], classes } }, 'x.onnx'))
})

t.test('an integer input receives the original bytes of an image dataset', async t => {
  const bytes = [0, 7, 100, 128, 254, 255]
  const scaling = { mean: [120.7, 96], scale: 1 / 32 }
  const scaled = Float32Array.from(bytes, (byte, i) => (byte - scaling.mean[Math.floor(i / 3)]!) * scaling.scale)
  const data = { shape: [2, 1, 3], classes: 6, scaling }
  for (const type of ['uint8', 'int32', 'int64'] as const) {
    const graph = createGraph('bytes')
    graph.inputs.push('data')
    graph.types.set('data', { type, shape: ['N', 2, 3] })
    graph.parameters.set('weight', { name: 'weight', shape: [6], lrMult: 1, decayMult: 1, filler: { type: 'constant', value: 1 } })
    graph.types.set('weight', { type: 'float32', shape: [6] })
    const e = new Emitter(graph)
    graph.outputs = [e.op('Mul', [e.op('Cast', [e.op('Flatten', ['data'])], { to: 1 }), 'weight'], {}, 'scores')]
    const { training } = trainable(graph, { spec: { model: 'x.onnx', loss: 'mse' }, data }, 'x.onnx')
    t.same(training.inputs.data, { name: 'data', type: 'float32', shape: [2, 3] })
    const { lossSum } = await (await InferenceSession.create(training.evaluate)).run({
      data: new Tensor('float32', scaled, [1, 2, 3]),
      labels: new Tensor('float32', Float32Array.from(bytes), [1, 6]),
      weight: new Tensor('float32', new Float32Array(6).fill(1), [6])
    })
    t.equal(lossSum!.data[0], 0, type)
  }
  t.throws(() => trainable(loadOnnx(sentences()), { spec: { model: 'x.onnx' }, data: { shape: [12], classes, scaling } }, 'x.onnx'), {
    name: 'InvalidParametersError',
    message: /input 'tokens' takes int64, but the data consists of scaled images/
  })
})

t.test('channels-last images are given to ONNX models that expect them', async t => {
  const data = { shape: [8, 8, 3], classes }
  await t.rejects(openModel({ spec: { model: 'resnet20' }, data }, ''), {
    exitCode: 2,
    message: /\[8, 8, 3\].*numpy\.moveaxis\(x, -1, 1\)/
  })
  const graph = buildModel('mlp', data, { hidden: [2] })
  const layout = parameterLayout(graph)
  const folder = t.testdir()
  writeFileSync(join(folder, 'x.onnx'), exportModel(graph, layout, new Float32Array(layout.total)))
  t.same((await openModel({ spec: { model: 'x.onnx' }, data }, folder)).training.inputs.data.shape, data.shape)
})
