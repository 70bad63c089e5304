// runs long
// Graphs for GPUs compute some things in other ways than graphs for CPUs. These tests run both on ONNX Runtime's CPU provider.
import { isDeepStrictEqual } from 'node:util'
import t from 'tap'
import { createRng } from '../../common/index.ts'
import { floats } from '../../models/graph/tensors.ts'
import type { Attribute, Graph } from '../../models/graph/types.ts'
import { buildModel, initialise, trainingGraph } from '../../models/index.ts'
import { withJoinedVectors } from '../../models/join-vectors.ts'
import { type TrainingOptions, type TrainingParts, trainingParts } from '../../models/training.ts'
import { InferenceSession, Tensor } from '../../training/platform/onnx-runtime.ts'
import { assertClose, normal, runOrt, uniform } from './reference/check.ts'
import { type Ref, ref } from './reference/tensor.ts'
import { feedsOf, start } from './reference/training.ts'

type Feeds = Map<string, Ref>

const rng = createRng(1)
const count = ({ nodes }: Graph, op: string): number => nodes.filter(node => node.op === op).length

/** Checks the outputs of the training graphs for WebGPU and CUDA against the CPU's, and returns the graph for CUDA. */
async function compare(graph: Graph, feeds: Feeds, options: TrainingOptions = { loss: 'mse' }, tolerance = 1e-5): Promise<Graph> {
  const expected = await runOrt(trainingParts(graph, options).train, feeds)
  const graphs = [false, true].map(cuda => trainingParts(graph, { ...options, portable: true, cuda }).train)
  for (const changed of graphs) {
    const found = await runOrt(changed, new Map(feeds).set('lossScale', ref([1], [8])))
    for (const [output, values] of expected) assertClose(output, found.get(output)!, values, tolerance)
  }
  return graphs[1]
}

/** Returns a zoo model's initial values, with random samples and labels. */
function zooFeeds({ layout, state }: TrainingParts, data: Ref, labels: number[]): Feeds {
  const feeds = new Map([['data', data]])
  for (const part of [layout, state]) {
    const values = new Float32Array(part.total)
    initialise(part, 1, values)
    for (const { name, shape, offset, size } of part.parameters) feeds.set(name, ref(shape, [...values.subarray(offset, offset + size)]))
  }
  const classes = uniform(rng, labels, 0, 5).data.map(Math.floor)
  return feeds.set('labels', ref(labels, classes))
}

t.test('with CUDA, the weight gradient of a convolution needs no kernel per tap', async t => {
  const cases: [input: number[], weights: number[], attributes: Record<string, Attribute>][] = [
    [[8, 6, 5], [3, 8, 3, 3], { pads: [1, 1, 1, 1] }],
    [[8, 8, 7], [3, 8, 3, 2], { strides: [2, 3], pads: [1, 0, 1, 2] }],
    [[8, 9, 9], [3, 8, 3, 2], { strides: [2, 1], dilations: [2, 3], auto_pad: 'VALID' }],
    [[9, 11], [2, 9, 4], { strides: [3], auto_pad: 'SAME_UPPER' }],
    [[3, 9, 8], [4, 3, 5, 3], { strides: [2, 2], dilations: [1, 2], pads: [2, 1, 0, 1] }],
    [[1, 4, 4], [20, 1, 3, 3], {}],
    [[4, 6, 6], [5, 4, 1, 1], {}],
    [[16, 3, 3], [24, 16, 1, 1], { strides: [2, 2], pads: [1, 0, 0, 0] }]
  ]
  for (const [input, weights, attributes] of cases) {
    const { graph, e } = start(input, { gain: normal(rng, input), w: normal(rng, weights) })
    graph.outputs = [e.op('Conv', [e.op('Mul', ['data', 'gain']), 'w'], attributes)]
    const changed = await compare(graph, feedsOf(graph, rng, 3))
    t.ok(count(changed, 'Slice') <= 2, `[${weights}] ${JSON.stringify(attributes)}`)
  }
  const { graph, e } = start([3, 4, 3], { w: normal(rng, [3, 8, 3, 2]) })
  graph.outputs = [e.op('ConvTranspose', ['data', 'w'], { strides: [2, 3], pads: [1, 0, 0, 1], output_padding: [1, 2] })]
  t.equal(count(await compare(graph, feedsOf(graph, rng, 2)), 'Conv'), 1, 'and neither does that of a transposed one')
})

t.test('batch normalization gives the same results for any rank, and in fp16', async t => {
  for (const image of [[1], [7], [5, 3], [40, 30], [2, 3, 4]]) {
    const ones = image.map(() => 1)
    const vector = () => uniform(rng, [3], 0.5, 2)
    const parameters = { w: normal(rng, [3, 2, ...ones], 30), offset: normal(rng, [3], 30), scale: vector(), bias: vector() }
    const { graph, e } = start([2, ...image], parameters, { mean: vector(), variance: vector() })
    graph.outputs = [e.op('BatchNormalization', [e.op('Conv', ['data', 'w', 'offset']), 'scale', 'bias', 'mean', 'variance'])]
    const feeds = feedsOf(graph, rng, 4)
    await compare(graph, feeds, { loss: 'mse' }, 1e-3)
    const half = await compare(graph, feeds, { loss: 'mse', precision: 'fp16' }, 1e-2)
    const norm = half.nodes.find(node => node.op === 'ReduceL2')!
    t.equal(half.types.get(norm.inputs[0])!.type, image[0] === 1 ? 'float32' : 'float16', `[${image}]`)
  }
})

t.test('batch normalization of vectors gives the same results', async t => {
  const vector = () => uniform(rng, [3], 0.5, 2)
  const { graph, e } = start([3], { w: vector(), scale: vector(), bias: vector() }, { mean: vector(), variance: vector() })
  graph.outputs = [e.op('BatchNormalization', [e.op('Mul', ['data', 'w']), 'scale', 'bias', 'mean', 'variance'])]
  for (const batch of [1, 5]) await t.resolves(compare(graph, feedsOf(graph, rng, batch), { loss: 'mse' }, 1e-3))
})

t.test('both forms of Gelu have the same gradient, also far from 0', async t => {
  for (const approximate of ['none', 'tanh']) {
    const { graph, e } = start([6], { w: ref([6], [0, 0.3, 1, 3, 10, 300]) })
    graph.outputs = [e.op('Tanh', [e.op('Gelu', [e.op('Mul', ['data', 'w'])], { approximate })])]
    t.equal(count(await compare(graph, feedsOf(graph, rng, 20)), 'Gelu'), 1, approximate)
  }
})

t.test('cross-entropy gives the same loss, counts and gradient', async t => {
  const shapes = [[5], [3, 5], [5, 2, 2], [2, 4096]]
  for (const shape of shapes) {
    const axis = shape.length === 2 ? 1 : 0
    const { graph, e } = start(shape, { w: uniform(rng, shape, 1, 1) })
    graph.outputs = [e.op('Mul', ['data', 'w'])]
    const labelShape = [8, ...shape.filter((_, i) => i !== axis)]
    // The labels include ignored ones. Class 0 mostly wins, ties with the next value, or loses so far that its probability underflows.
    const labels = uniform(rng, labelShape, 0, 1).data.map((_, i) => [0, 0, 0, -1, 0, 3, shape[axis]][i % 7])
    const feeds = feedsOf(graph, rng, 8).set('labels', ref(labelShape, labels))
    const { data } = feeds.get('data')!
    for (let i = 0; i < 8; i++) data.set([[9], [9, 9], [-500]][i % 3], (i * data.length) / 8)
    for (const labelSmoothing of [0, 0.2]) {
      const changed = await compare(graph, feeds, { labelSmoothing }, 1e-4)
      t.equal(count(changed, 'TopK'), shape[axis] > 5 ? 1 : 0, `[${shape}] with a smoothing of ${labelSmoothing}`)
    }
    t.ok((await runOrt(trainingParts(graph, { portable: true }).evaluate, feeds)).get('correct')!.data[0] > 0)
  }
})

t.test('whole models give the same results, and joining their vectors changes no bit', async t => {
  const tokens = ref([3, 8], uniform(rng, [3, 8], 0, 5).data.map(Math.floor))
  const cases = [
    { name: 'resnet20', data: normal(rng, [3, 3, 8, 8]), labels: [3] },
    { name: 'gpt-nano', data: tokens, labels: [3, 8] }
  ]
  for (const { name, data, labels } of cases) {
    const graph = buildModel(name, { shape: data.shape.slice(1), classes: 5 })
    const feeds = zooFeeds(trainingParts(graph), data, labels)
    const single = await compare(graph, feeds, {}, 1e-3)
    if (name === 'gpt-nano') await compare(graph, feeds, { precision: 'fp16' }, 1e-2)
    const joined = withJoinedVectors(single)
    t.ok(isDeepStrictEqual(await runOrt(joined, feeds), await runOrt(single, feeds)), name)
    if (name === 'resnet20') t.equal(count(joined, 'Split'), 3 * 3, 'means, variances and gradients are joined for each of three widths')
  }
})

t.test('stages for CUDA join only their own vectors, and give the bits of the whole graph', async t => {
  const graph = buildModel('resnet20', { shape: [3, 8, 8], classes: 5 })
  const { train, stages = [] } = trainingGraph(graph, { portable: true, cuda: true, stages: 3 })
  const values: Record<string, Tensor> = {}
  for (const [name, { shape, data }] of zooFeeds(trainingParts(graph), normal(rng, [3, 3, 8, 8]), [3])) {
    values[name] = name === 'labels' ? new Tensor(Int32Array.from(data), shape) : new Tensor(Float32Array.from(data), shape)
  }
  const run = async (model: Uint8Array) => {
    const session = await InferenceSession.create(model, { intraOpNumThreads: 1, logSeverityLevel: 3 })
    return await session.run(Object.fromEntries(session.inputNames.map(name => [name, values[name]]))).finally(() => session.release())
  }
  const expected = await run(train)
  for (const stage of stages) Object.assign(values, await run(stage.graph))
  const bytesOf = ({ data }: Tensor) => Buffer.from((data as Float32Array).slice().buffer)
  t.equal(stages.length, 3)
  t.same(
    Object.keys(expected).filter(name => !bytesOf(values[name]).equals(bytesOf(expected[name]))),
    []
  )
})

t.test('dropout on a GPU', async t => {
  const [heads, rows, columns, batch, ratio] = [2, 32, 64, 8, 0.25]
  const size = heads * rows * columns
  const dropping = (shape: number[]) => {
    const { graph, e } = start(shape, { w: ref([1], [1]) })
    // The heads are part of the batch axis, as in many exported transformers.
    const x = e.op('Reshape', [e.op('Mul', ['data', 'w']), e.ints([-1, ...shape.slice(1)])])
    const dropped = [0, 1].map(i => e.op('Dropout', [x, e.constant(floats([ratio], []))], {}, `y${i}`))
    graph.outputs = [e.op('Reshape', [e.op('Add', dropped), e.ints([-1, ...shape])])]
    return trainingParts(graph, { loss: 'mse', portable: true }).train
  }
  const train = dropping([heads, rows, columns])
  const run = (seeds: number[]) => {
    const shape = [seeds.length, heads, rows, columns]
    const feeds = {
      data: uniform(rng, shape, 1, 1),
      labels: uniform(rng, shape, 0, 0),
      w: ref([1], [1]),
      samples: ref([seeds.length], seeds)
    }
    return runOrt({ ...train, outputs: [...train.outputs, 'y0', 'y1'] }, new Map(Object.entries(feeds)))
  }
  const seeds = Array.from({ length: batch }, () => rng.int(2 ** 31))
  const results = await run(seeds)
  const [first, second] = ['y0', 'y1'].map(name => results.get(name)!.data)

  const sizes = [...dropping([12, 1024, 1024]).constants.values()].map(({ data }) => data.length)
  t.ok(Math.max(...sizes) <= 4, 'needs no constant per element')
  t.strictSame(new Set(first), new Set([0, Math.fround(1 / (1 - ratio))]), 'scales what it keeps')
  t.strictSame((await run([seeds[5]])).get('y0')!.data, first.slice(5 * size, 6 * size), "depends only on a sample's seed")
  assertClose('the gradient', results.get('gradient/w')!, ref([1], [2 * results.get('lossSum')!.data[0]]), 1e-4)

  // Each share must be within four standard deviations of what independent draws give.
  const checkShare = (what: string, isDropped: (i: number) => boolean, expected: number) => {
    const share = first.filter((_, i) => isDropped(i)).length / first.length
    t.ok(Math.abs(share - expected) < 4 * Math.sqrt(expected / first.length), `${what}: ${share} against ${expected}`)
  }
  const dropsAll = (i: number, ...steps: number[]) => [0, ...steps].every(step => first[(i + step) % first.length] === 0)
  checkShare('drops its share', i => dropsAll(i), ratio)
  for (const [axis, step] of Object.entries({ columns: 1, rows: columns, heads: rows * columns, samples: size })) {
    checkShare(`draws ${axis} independently`, i => dropsAll(i, step), ratio ** 2)
  }
  checkShare('draws the corners of a square independently', i => dropsAll(i, 1, columns, columns + 1), ratio ** 4)
  checkShare('draws each node independently', i => first[i] === 0 && second[i] === 0, ratio ** 2)
})

t.test('on a GPU, a value that all samples share gets one dropout mask', async t => {
  const { graph, e } = start([1000], { w: uniform(rng, [1000], 1, 2) })
  graph.outputs = [e.op('Mul', ['data', e.op('Dropout', ['w', e.scalar(0.5)], {}, 'y')])]
  const { train } = trainingParts(graph, { loss: 'mse', portable: true })
  const { shape, data } = (await runOrt({ ...train, outputs: ['y'] }, feedsOf(graph, rng, 2))).get('y')!
  t.same(shape, [1000])
  t.ok(Math.abs(data.filter(value => value === 0).length - 500) < 64)
})
