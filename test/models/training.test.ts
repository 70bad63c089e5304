// runs long
import { readdirSync, readFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { createRng } from '../../common/index.ts'
import { Emitter } from '../../models/graph/emitter.ts'
import { copyGraph, createGraph, type Graph } from '../../models/graph/types.ts'
import { buildModel, exportModel, initialise, layers, trainingGraph } from '../../models/index.ts'
import { trainingParts } from '../../models/training.ts'
import { InferenceSession, Tensor } from '../../training/platform/onnx-runtime.ts'
import { assertClose, normal, runOrt } from './reference/check.ts'
import { evaluate, slopes } from './reference/evaluate.ts'
import { type Ref, ref } from './reference/tensor.ts'

/** Values for all inputs of a training graph, with random data and cycling labels. */
function feedsOf(graph: Graph, batch: number, classes: number, seed: number, scale = 1): Map<string, Ref> {
  const { layout } = trainingParts(graph)
  const arena = new Float32Array(layout.total)
  initialise(layout, seed, arena)
  const rng = createRng(seed)
  const shape = graph.types.get('data')!.shape.slice(1) as number[]
  const feeds = new Map<string, Ref>([
    ['data', normal(rng, [batch, ...shape])],
    [
      'labels',
      ref(
        [batch],
        Array.from({ length: batch }, (_, i) => (3 * i + 1) % classes)
      )
    ]
  ])
  for (const p of layout.parameters)
    feeds.set(
      p.name,
      ref(
        p.shape,
        Array.from(arena.subarray(p.offset, p.offset + p.size), v => Math.fround(scale * v))
      )
    )
  return feeds
}

const small: [string, Graph, number][] = [
  ['lenet', buildModel('lenet', { shape: [1, 16, 16], classes: 4 }), 1],
  ['mlp', buildModel('mlp', { shape: [1, 4, 4], classes: 3 }, { hidden: [8, 6] }), 1],
  ['mlp with tanh', buildModel('mlp', { shape: [1, 4, 4], classes: 3 }, { activation: 'tanh', hidden: [8, 6] }), 1],
  ['cifar10-quick', buildModel('cifar10-quick', { shape: [3, 12, 12], classes: 5 }), 20]
]

for (const [name, graph, scale] of small) {
  t.test(`${name}: the loss, correct count and gradients in ONNX Runtime match the reference`, async t => {
    const { train, evaluate: forward, outputs, layout } = trainingParts(graph)
    const classes = graph.types.get('logits')!.shape[1] as number
    for (const batch of [1, 3]) {
      const feeds = feedsOf(graph, batch, classes, 5, scale)
      const expected = evaluate(train, feeds)
      const ran = await runOrt(train, feeds)
      for (const output of train.outputs) assertClose(output, ran.get(output)!, expected.get(output)!, 1e-4)
      const passed = await runOrt(forward, feeds)
      for (const output of forward.outputs) assertClose(output, passed.get(output)!, expected.get(output)!, 1e-4)
      t.equal(ran.get('denominator')!.data[0], batch)
    }
    const feeds = feedsOf(graph, 2, classes, 5, scale)
    const values = evaluate(train, feeds)
    const unmoved = evaluate(forward, feeds)
    const rng = createRng(2)
    layout.parameters.forEach((p, i) => {
      const gradient = values.get(outputs.gradients[i])!
      const bound = 1e-6 * Math.max(1, ...gradient.data.map(Math.abs))
      const slope = slopes(forward, unmoved, 'lossSum', p.name, 1e-6)
      for (let k = 0; k < 3; k++) {
        const at = rng.int(p.size)
        const difference = slope(at)
        if (!(Math.abs(difference - gradient.data[at]) <= bound)) {
          t.fail(`${p.name}[${at}] is ${gradient.data[at]}, finite differences give ${difference}`)
        }
      }
    })
  })
}

t.test('gradients are outputs with the reported names, last layer first', async t => {
  const training = trainingGraph(buildModel('lenet', { shape: [1, 28, 28], classes: 10 }))
  const session = await InferenceSession.create(training.train, { intraOpNumThreads: 1 })
  t.strictSame([...session.inputNames], ['data', 'labels', ...training.layout.parameters.map(p => p.name)])
  t.strictSame([...session.outputNames], ['lossSum', 'denominator', 'correct', ...[...training.outputs.gradients].reverse()])
  await session.release()
  const evaluation = await InferenceSession.create(training.evaluate, { intraOpNumThreads: 1 })
  t.strictSame([...evaluation.outputNames], ['lossSum', 'denominator', 'correct'])
  await evaluation.release()
})

t.test('onnxruntime computes each gradient as soon as it can, last layer first', async t => {
  const { train } = trainingGraph(buildModel('resnet20', { shape: [3, 8, 8], classes: 10 }))
  const folder = t.testdir()
  const session = await InferenceSession.create(train, { enableProfiling: true, profileFilePrefix: join(folder, 'run') })
  const inputs = session.inputMetadata.map(i => {
    const shape = i.isTensor ? i.shape.map(d => (typeof d === 'number' ? d : 2)) : []
    const size = shape.reduce((a, b) => a * b, 1)
    return [
      i.name,
      i.name === 'labels' ? new Tensor('int32', new Int32Array(size), shape) : new Tensor('float32', new Float32Array(size).fill(1), shape)
    ]
  })
  await session.run(Object.fromEntries(inputs))
  session.endProfiling()
  await session.release()
  const events = JSON.parse(readFileSync(join(folder, readdirSync(folder)[0]!), 'utf8')) as { name: string; args?: { op_name?: string } }[]
  const ran = events.filter(e => e.name.endsWith('_kernel_time')).map(e => e.args?.op_name)
  // All input gradients are computed between the first and the last weight gradient.
  const [first, last] = [ran.indexOf('FusedMatMul'), ran.lastIndexOf('FusedMatMul')]
  const conv = ['Conv', 'ConvTranspose']
  t.ok(ran.slice(first, last).filter(op => conv.includes(op!)).length >= 18, 'gradients of weights do not wait for those of all inputs')
})

t.test('gradients that no parameter needs are never built', async t => {
  const { train } = trainingParts(buildModel('lenet', { shape: [1, 28, 28], classes: 10 }))
  t.equal(train.nodes.filter(n => n.op === 'ConvTranspose').length, 1, 'only the second convolution passes a gradient on')
})

t.test('a parameter with lrMult 0 has no gradient, and nodes that only it needs are never built', async t => {
  const still = { weight: { lrMult: 0 }, bias: { lrMult: 0 } }
  const net = (first: object) =>
    layers('net', [4])
      .innerProduct('a', { outputs: 5, activation: 'relu', ...first })
      .innerProduct('b', { outputs: 3 })
      .build('scores')
  const graph = net(still)
  const { train } = trainingParts(graph)
  t.ok(train.nodes.length < trainingParts(net({})).train.nodes.length)
  const ran = await runOrt(train, feedsOf(graph, 6, 3, 2))
  t.ok(['a.weight', 'a.bias'].every(name => ran.get(`gradient/${name}`)!.data.every(v => v === 0)))
  t.ok(ran.get('gradient/b.weight')!.data.some(v => v !== 0))
})

t.test('ties count as wrong, and an out-of-range label is ignored', async t => {
  const graph = layers('line', [3]).innerProduct('ip', { outputs: 3, bias: false }).build('logits')
  const { train, outputs } = trainingParts(graph)
  const eye = ref([3, 3], [1, 0, 0, 0, 1, 0, 0, 0, 1])
  const data = ref([5, 3], [5, 1, 1, 2, 2, 1, 0, 0, 0, 1, 9, 1, 1, 2, 3])
  const ran = await runOrt(
    train,
    new Map([
      ['data', data],
      ['labels', ref([5], [0, 0, 1, -1, 7])],
      ['ip.weight', eye]
    ])
  )
  t.equal(ran.get('correct')!.data[0], 1)
  t.equal(ran.get('denominator')!.data[0], 3)
  const counted = await runOrt(
    train,
    new Map([
      ['data', ref([3, 3], data.data.slice(0, 9))],
      ['labels', ref([3], [0, 0, 1])],
      ['ip.weight', eye]
    ])
  )
  assertClose('gradient', ran.get(outputs.gradients[0])!, counted.get(outputs.gradients[0])!, 1e-6)
  assertClose('loss', ran.get('lossSum')!, counted.get('lossSum')!, 1e-6)
})

t.test('scores of any size give a finite loss', async t => {
  const graph = layers('line', [2]).innerProduct('ip', { outputs: 2, bias: false }).build('logits')
  const { train } = trainingParts(graph)
  const feeds = new Map([
    ['data', ref([1, 2], [1e30, -1e30])],
    ['labels', ref([1], [1])],
    ['ip.weight', ref([2, 2], [1, 0, 0, 1])]
  ])
  const ran = await runOrt(train, feeds)
  t.ok(Number.isFinite(ran.get('lossSum')!.data[0]))
  t.ok([...ran.get('gradient/ip.weight')!.data].every(Number.isFinite))
})

t.test('an operator without a gradient rule is rejected with its node and the parameters to freeze', async t => {
  const graph = copyGraph(layers('odd', [4]).innerProduct('ip', { outputs: 3 }).build('scores'))
  const e = new Emitter(graph)
  const steps = e.op('Range', [e.op('ReduceSum', ['scores'], { keepdims: 0 }), e.scalar(9), e.scalar(1)], {}, 'steps')
  graph.outputs = [e.op('Add', ['scores', e.op('ReduceSum', [steps], { keepdims: 0 })])]
  t.throws(() => trainingGraph(graph), { name: 'InvalidParametersError', message: /Range 'steps'.*freeze.*'ip.weight'/ })
})

t.test('a half-precision computation is rejected instead of being treated as constant', async t => {
  const graph = copyGraph(layers('halves', [4]).innerProduct('ip', { outputs: 3 }).build('scores'))
  const e = new Emitter(graph)
  graph.outputs = [e.op('Cast', [e.op('Cast', ['scores'], { to: 10 }, 'small')], { to: 1 }, 'back')]
  t.throws(() => trainingGraph(graph), { name: 'InvalidParametersError', message: /Cast 'small' computes in float16/ })
})

t.test('unknown losses and outputs that do not fit a loss are refused', async t => {
  const graph = buildModel('mlp', { shape: [1, 4, 4], classes: 3 }, { hidden: [4] })
  t.throws(() => trainingGraph(graph, { loss: 'hinges' as any }), { name: 'InvalidParametersError', message: /'hinges'/ })
  const single = copyGraph(layers('single', [4]).innerProduct('ip', { outputs: 3 }).build('scores'))
  const e = new Emitter(single)
  single.outputs = [e.op('ReduceSum', ['scores', e.ints([1])], { keepdims: 0 }, 'one')]
  t.throws(() => trainingGraph(single), { name: 'InvalidParametersError', message: /'one' is \[N\]/ })
})

t.test('the exported model runs in ONNX Runtime and has the same accuracy as the training graph', async t => {
  const graph = buildModel('lenet', { shape: [1, 28, 28], classes: 10 })
  const training = trainingGraph(graph)
  const arena = new Float32Array(training.layout.total)
  initialise(training.layout, 11, arena)
  const batch = 37
  const rng = createRng(4)
  const data = normal(rng, [batch, 1, 28, 28])
  const labels = Int32Array.from({ length: batch }, () => rng.int(10))
  const feeds: Record<string, Tensor> = {
    data: new Tensor('float32', Float32Array.from(data.data), data.shape),
    labels: new Tensor('int32', labels, [batch])
  }
  const file = exportModel(graph, training.layout, arena, { job: 'test' })
  const model = await InferenceSession.create(file, { intraOpNumThreads: 1 })
  t.strictSame([...model.inputNames], ['data'])
  const { logits } = await model.run({ data: feeds['data'] })
  await model.release()
  let hits = 0
  labels.forEach((label, i) => {
    const scores = (logits.data as Float32Array).subarray(10 * i, 10 * i + 10)
    if (scores.every((s, k) => k === label || s < scores[label])) hits++
  })
  for (const p of training.layout.parameters) feeds[p.name] = new Tensor('float32', arena.subarray(p.offset, p.offset + p.size), p.shape)
  const evaluation = await InferenceSession.create(training.evaluate, { intraOpNumThreads: 1 })
  const { correct } = await evaluation.run(feeds)
  await evaluation.release()
  t.equal((correct.data as Float32Array)[0], hits)
  t.throws(() => exportModel(graph, training.layout, arena.subarray(1)), { name: 'InvalidParametersError' })
})

t.test('a model of 20,000 parameters is differentiated within the time of a test', t => {
  const graph = createGraph('long')
  graph.inputs.push('data')
  graph.types.set('data', { type: 'float32', shape: ['N', 1] })
  const e = new Emitter(graph)
  let last = 'data'
  for (let i = 0; i < 20_000; i++) {
    const name = `w${i}`
    graph.parameters.set(name, { name, shape: [1], lrMult: 1, decayMult: 1, filler: { type: 'constant', value: 1 } })
    graph.types.set(name, { type: 'float32', shape: [1] })
    last = e.op('Add', [last, name])
  }
  graph.outputs = [last]
  t.equal(new Set(trainingParts(graph, { loss: 'mse' }).outputs.gradients).size, 20_000)
  t.end()
})
