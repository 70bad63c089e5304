import t from 'tap'
import { createRng } from '../../common/index.ts'
import { describeWithValues } from '../../models/description/from-graph.ts'
import { buildDescription } from '../../models/description/index.ts'
import { Emitter } from '../../models/graph/emitter.ts'
import { createGraph, type Graph } from '../../models/graph/types.ts'
import {
  buildModel,
  caffeModel,
  describeGraph,
  describeModel,
  exportModel,
  initialise,
  layers,
  loadOnnx,
  type Model,
  modelInput,
  modelNames,
  parameterLayout,
  parseNet,
  printText,
  summarise,
  toCaffeNet
} from '../../models/index.ts'
import { assertClose, normal, runOrt } from './reference/check.ts'
import { ref } from './reference/tensor.ts'

/** Operators that compute, in order. */
const operators = (graph: Graph) => graph.nodes.map(n => n.op).filter(op => op !== 'Identity')
const parameters = (graph: Graph) =>
  parameterLayout(graph).parameters.map(({ name, shape, lrMult, decayMult, filler }) => ({ name, shape, lrMult, decayMult, filler }))

t.test('a graph is described by the layers that built it, with their names, fillers and multipliers', async t => {
  for (const name of modelNames) {
    const graph = buildModel(name, modelInput(name))
    const again = buildDescription(describeGraph(graph))
    t.strictSame(operators(again), operators(graph), name)
    t.strictSame(parameters(again), parameters(graph), name)
    t.strictSame(again.outputs, graph.outputs, name)
    t.strictSame([...again.auxiliary], [...graph.auxiliary], name)
  }
})

t.test('an ONNX file is described in the same way, without its weights', async t => {
  for (const name of ['lenet', 'resnet20', 'mobilenet-v2', 'cifar10-full', 'char-lstm', 'gpt-nano']) {
    const graph = buildModel(name, modelInput(name))
    const layout = parameterLayout(graph)
    const arena = new Float32Array(layout.total)
    initialise(layout, 1, arena)
    const loaded = loadOnnx(exportModel(graph, layout, arena))
    const again = buildDescription(describeGraph(loaded))
    t.strictSame(
      parameters(again).map(p => [p.name, p.shape]),
      parameters(graph).map(p => [p.name, p.shape]),
      name
    )
    t.equal(summarise(again).multiplyAdds, summarise(loaded).multiplyAdds)
  }
})

t.test('sequences, embeddings and biases that are added after a product are layers, too', async t => {
  const graph = layers('text', [5])
    .layer('embedding', 'tokens', { vocabulary: 7, size: 6 })
    .layer('positionalEmbedding', 'places', {})
    .layerNorm('norm')
    .innerProduct('wide', { outputs: 8, axis: 2, activation: 'gelu' })
    .layer('affine', 'scaled', { scale: 3 })
    .innerProduct('scores', { outputs: 7, axis: 2, bias: false })
    .build('logits')
  const again = buildDescription(describeGraph(graph))
  t.strictSame(operators(again), operators(graph))
  t.strictSame(parameters(again), parameters(graph))
})

/** Recurrent layers as PyTorch's exporters write them: time-major, with zero initial states that are sized by the batch. */
function exportedRecurrent(pick: 'nothing' | 'step' | 'state', reset = 1): Graph {
  const graph = createGraph('recurrent')
  graph.inputs.push('data')
  graph.types.set('data', { type: 'float32', shape: ['N', 4, 3] })
  const e = new Emitter(graph)
  const rng = createRng(1)
  const weight = (name: string, ...shape: number[]) => {
    const values = Float32Array.from(normal(rng, shape).data)
    graph.parameters.set(name, { name, shape, lrMult: 1, decayMult: 1, filler: { type: 'given', values } })
    graph.types.set(name, { type: 'float32', shape })
    return name
  }
  const size = e.op('Gather', [e.op('Shape', ['data']), e.ints([0])])
  const zeros = (ways: number) => e.op('ConstantOfShape', [e.op('Concat', [e.ints([ways]), size, e.ints([2])], { axis: 0 })])
  const first = e.op('Transpose', ['data'], { perm: [1, 0, 2] })
  const lstm = [first, weight('a', 1, 8, 3), weight('b', 1, 8, 2), weight('c', 1, 16), '', zeros(1), zeros(1)]
  const [y] = e.ops('LSTM', lstm, { hidden_size: 2 }, 3)
  const gru = [e.op('Squeeze', [y, e.ints([1])]), weight('d', 2, 6, 2), weight('e', 2, 6, 2), weight('f', 2, 12), '', zeros(2)]
  const [z] = e.ops('GRU', gru, { hidden_size: 2, direction: 'bidirectional', linear_before_reset: reset }, 2)
  const joined = e.op('Reshape', [e.op('Transpose', [z], { perm: [0, 2, 1, 3] }), e.ints([0, 0, -1])])
  const last = [e.op('Transpose', [joined], { perm: [1, 0, 2] }), weight('g', 1, 8, 4), weight('h', 1, 8, 2)]
  last[0] = e.op('Transpose', [last[0]], { perm: [1, 0, 2] })
  const [steps] = e.ops('LSTM', last, { hidden_size: 2 }, 1)
  const ordered = e.op('Transpose', [e.op('Squeeze', [steps, e.ints([1])])], { perm: [1, 0, 2] })
  if (pick === 'state') {
    // Select the state of one layer from the concatenated states of both.
    const second = e.ops(
      'GRU',
      [e.op('Transpose', [ordered], { perm: [1, 0, 2] }), weight('i', 1, 6, 2), weight('j', 1, 6, 2)],
      { hidden_size: 2, linear_before_reset: 1 },
      2
    )
    graph.outputs = [
      e.op('Gather', [e.op('Concat', [e.op('ReduceSum', [y, e.ints([0])], { keepdims: 0 }), second[1]], { axis: 0 }), e.int(-1)])
    ]
  } else graph.outputs = [pick === 'step' ? e.op('Gather', [ordered, e.int(-1)], { axis: 1 }) : ordered]
  return graph
}

t.test('recurrent layers are recognized as exporters write them, and compute the same results', async t => {
  const data = normal(createRng(2), [2, 4, 3])
  const result = async (graph: Graph) => {
    const feeds = new Map([['data', data]])
    for (const { name, shape, filler } of graph.parameters.values())
      feeds.set(name, ref(shape, Float64Array.from((filler as { values: Float32Array }).values)))
    return (await runOrt(graph, feeds)).get(graph.outputs[0])!
  }
  for (const pick of ['nothing', 'step', 'state'] as const) {
    const graph = exportedRecurrent(pick)
    const { model, graph: built } = describeWithValues(graph)
    t.match(model.layers, [
      { type: 'lstm', size: 2 },
      { type: 'gru', size: 2, direction: 'bidirectional' },
      { type: 'lstm', size: 2, bias: false, ...(pick === 'step' ? { last: true } : {}) },
      ...(pick === 'state' ? [{ type: 'gru', last: true }] : [])
    ])
    assertClose('scores', await result(built), await result(graph), 1e-5)
  }
  t.throws(() => describeGraph(exportedRecurrent('nothing', 0)), { message: /cannot be described as a layer/ }, 'another form of GRU')
})

t.test('a node that corresponds to no layer is rejected by name', async t => {
  const net = `layer { name: "d" type: "Input" top: "d" input_param { shape { dim: 1 dim: 4 } } } layer { name: "a" type: "AbsVal" bottom: "d" top: "a" }`
  t.throws(() => describeGraph(caffeModel(parseNet(net, 'net'), { shape: [4] }).graph), {
    message: /node Abs 'a' .*no layer type corresponds to/
  })
})

t.test('a Caffe net is equivalent to the description that it was written from', async t => {
  const more: [string, Model][] = [
    [
      'all',
      layers('all', [2, 9, 9])
        .convolution('c1', { outputs: 4, kernel: [3, 5], pad: [1, 2], stride: [2, 1], lrMult: 0.5, activation: 'leakyRelu' })
        .layer('prelu', 'p1', { weight: { filler: { type: 'constant', value: 0.1 } } })
        .layer('deconvolution', 'd1', { outputs: 4, kernel: 3, stride: 2, bias: false, weight: { filler: { type: 'bilinear' } } })
        .lrn('n1', { size: 3, alpha: 0.1, k: 2 })
        .lrn('n2', { size: 3, region: 'within' })
        .averagePool('a1', { kernel: 3, stride: 2, pad: 1 })
        .maxPool('m1', { kernel: 2, stride: 1, ceil: false })
        .layer('multiply', 'e1', { inputs: ['m1', 'm1'], activation: 'tanh' })
        .concat('k1', { inputs: ['e1', 'm1'] })
        .layer('affine', 'f1', { scale: 2, shift: 1 })
        .layer('elu', 'u1', { alpha: 0.5 })
        .innerProduct('i1', { outputs: 5, weight: { decayMult: 3 } })
        .describe()
    ],
    [
      'tokens',
      layers('tokens', [5]).layer('embedding', 'words', { vocabulary: 7, size: 3, lrMult: 2 }).innerProduct('i1', { outputs: 4 }).describe()
    ]
  ]
  for (const name of ['lenet', 'cifar10-quick', 'cifar10-full', 'alexnet', 'googlenet'])
    more.push([name, describeModel(name, modelInput(name))])
  for (const [name, model] of more) {
    const graph = buildDescription(model)
    const text = printText(toCaffeNet(model))
    const { graph: test, train } = caffeModel(parseNet(text, name), { shape: model.input as number[] })
    const sizes = (g: Graph) =>
      parameterLayout(g)
        .parameters.map(p => [p.shape.filter(d => d > 1).join(), p.lrMult, p.decayMult, p.filler.type].join(' '))
        .sort()
    t.strictSame(sizes(train.graph), sizes(graph), name)
    t.equal(summarise(train.graph).multiplyAdds, summarise(graph).multiplyAdds, name)
    t.strictSame(
      test.outputs.map(o => test.types.get(o)!.shape),
      graph.outputs.map(o => graph.types.get(o)!.shape),
      name
    )
    t.strictSame([...test.auxiliary.values()], [...graph.auxiliary.values()], name)
    t.equal(printText(parseNet(text, name)), text, name)
  }
})

t.test('a layer that Caffe cannot express is rejected by name', async t => {
  const wrong: [Model, RegExp][] = [
    [describeModel('gpt-nano', modelInput('gpt-nano')), /layer 'positions' \(positionalEmbedding\) .*no such layer/],
    [describeModel('resnet20', modelInput('resnet20')), /layer 'stage2\.1\.every' \(subsample\)/],
    [{ input: [4], layers: [{ type: 'innerProduct', name: 'a', outputs: 3, activation: 'gelu' }] }, /'a' .*no activation 'gelu'/],
    [{ input: [4], layers: [{ type: 'innerProduct', name: 'a', outputs: 'classes' }] }, /'a' .*the number of classes is unknown/],
    [{ layers: [{ type: 'relu' }] }, /give the description an input/]
  ]
  for (const [model, message] of wrong) t.throws(() => toCaffeNet(model), { name: 'InvalidParametersError', message })
})

t.test('multiply-add counts match the published ones', async t => {
  const counts = { alexnet: 724_406_816, resnet18: 1_814_073_344, resnet50: 4_089_184_256, 'mobilenet-v2': 300_774_272, lenet: 2_293_000 }
  for (const [name, count] of Object.entries(counts)) t.equal(summarise(buildModel(name, modelInput(name))).multiplyAdds, count, name)
})
