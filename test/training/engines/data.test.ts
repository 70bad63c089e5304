// How the ONNX engine fits zoo models and descriptions to tables, tokens and the various kinds of labels.
import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { systemClock } from '../../../common/index.ts'
import { type Loader, openDataset, type Tensor, type TensorSpec } from '../../../datasets/index.ts'
import { Emitter } from '../../../models/graph/emitter.ts'
import { createGraph } from '../../../models/graph/types.ts'
import { exportModel, parameterLayout } from '../../../models/index.ts'
import { createArenas, initializeParameters } from '../../../training/engines/arenas.ts'
import type { Batch, EngineContext } from '../../../training/engines/engine.ts'
import { onnxEngine } from '../../../training/engines/onnx.ts'
import { matchInputs } from '../../../training/model/inputs.ts'
import { BatchReader } from '../../../training/trainer/run/batch-reader.ts'
import { evaluateModel } from '../../../training/trainer/run/evaluator.ts'
import { Watchdog } from '../../../training/trainer/run/watchdog.ts'

const ints = (shape: number[], ...values: number[]): Tensor => ({ data: Int32Array.from(values), shape })
const floats = (shape: number[], ...values: number[]): Tensor => ({ data: Float32Array.from(values), shape })
const batchOf = (inputs: Batch['inputs'], labels: Tensor): Batch => ({ count: 2, ids: Uint32Array.of(0, 1), epoch: 0, inputs, labels })

async function start(t: Test, spec: { model: string; loss?: string }, data: EngineContext['data'], folder = '') {
  const job = { ...spec, seed: 1, optimizer: { name: 'sgd' as const } }
  const engine = await onnxEngine.open({ spec: job, data, folder, mode: 'simulate', provider: 'cpu', threads: 1 })
  t.teardown(() => engine.close())
  const arenas = createArenas({ parameters: engine.layout.total, statistics: 0, optimizer: 0 })
  initializeParameters(engine, 1, arenas.parameters)
  await engine.start(arenas)
  return { engine, arenas, outputs: engine.layout.parameters.at(-1)!.shape[0] }
}

const table = { shape: [3], inputs: [{ name: 'data', type: 'float32', shape: [3] } satisfies TensorSpec] }
const rows = () => ({ data: floats([2, 3], 1, 2, 3, -1, 0, 1) })

t.test('one regression target gets one output and the mse loss', async t => {
  const labels: TensorSpec = { name: 'labels', type: 'float32', shape: [] }
  const { engine, arenas, outputs } = await start(t, { model: 'mlp?hidden=4' }, { ...table, classes: 1, targets: true, labels })
  arenas.parameters.fill(0)
  const { lossSum } = await engine.forwardBackward(batchOf(rows(), floats([2], 1.5, -2)))
  t.same([outputs, lossSum, engine.classifies], [1, 1.5 ** 2 + 2 ** 2, false])
})

t.test('one-hot integers and soft labels give soft-ce one output per column', async t => {
  const oneHot = { ...table, classes: 2, positions: 3, labels: { name: 'labels', type: 'int32', shape: [3] } satisfies TensorSpec }
  const soft = { ...oneHot, classes: 3, targets: true }
  const classes = { ...table, classes: 3, labels: { ...oneHot.labels, shape: [] } }
  const lossOf = async (loss: string, data: EngineContext['data'], labels: Tensor) => {
    const { engine, outputs } = await start(t, { model: 'mlp?hidden=4', loss }, data)
    t.equal(outputs, 3)
    return (await engine.forwardBackward(batchOf(rows(), labels))).lossSum.toFixed(5)
  }
  const expected = await lossOf('softmax-ce', classes, ints([2], 2, 0))
  t.equal(await lossOf('soft-ce', oneHot, ints([2, 3], 0, 0, 1, 1, 0, 0)), expected)
  t.equal(await lossOf('soft-ce', soft, floats([2, 3], 0, 0, 1, 1, 0, 0)), expected)
})

const tokens = (name: string): TensorSpec => ({ name, type: 'int32', shape: [-1], vocabulary: 50, padding: 7 })
const text = { shape: [4], inputs: [tokens('input_ids'), tokens('attention_mask')] }

t.test('zoo models and descriptions classify sentences, which are padded to the limit with the padding token', async t => {
  const layers = '[{type: embedding, vocabulary: tokens, size: 4}, {type: innerProduct, outputs: classes}]'
  const folder = t.testdir({ 'net.yaml': `layers: ${layers}` })
  for (const model of ['net.yaml', 'gpt-nano', 'char-lstm']) {
    const data = { ...text, classes: 2, labels: { name: 'labels', type: 'int32', shape: [] } satisfies TensorSpec }
    const { engine, outputs } = await start(t, { model }, data, folder)
    const lossOf = async (ids: Tensor) => (await engine.forwardBackward(batchOf({ input_ids: ids }, ints([2], 0, 1)))).lossSum
    t.equal(outputs, 2)
    t.match(engine.report.notes, [/no input for attention_mask/])
    t.equal(await lossOf(ints([2, 2], 49, 3, 4, 7)), await lossOf(ints([2, 4], 49, 3, 7, 7, 4, 7, 7, 7)), model)
    await t.rejects(lossOf(ints([2, 5], ...new Array(10).fill(1))), { exitCode: 2, message: /samples of \[4\], but a batch has \[5\]/ })
    const unknown = { ...data, inputs: [{ ...tokens('input_ids'), vocabulary: undefined }] }
    await t.rejects(start(t, { model }, unknown, folder), { exitCode: 2, message: /add vocabulary=N/ })
  }
})

t.test('labels per position are padded with a label that is ignored', async t => {
  const { engine } = await start(t, { model: 'gpt-nano' }, { ...text, classes: 5, positions: 4, labels: tokens('labels') })
  const outcome = await engine.forwardBackward(batchOf({ input_ids: ints([2, 2], 49, 3, 4, 7) }, ints([2, 2], 1, 4, 0, -1)))
  t.equal(outcome.denominator, 3)
})

/** Starts a model that applies `layer` to a signal of varying length and predicts the sum of the result. */
async function startSum(t: Test, layer: (e: Emitter, x: string) => string) {
  const graph = createGraph('sum')
  graph.inputs.push('x')
  graph.types.set('x', { type: 'float32', shape: ['N', 1, 'T'] })
  graph.parameters.set('w', { name: 'w', shape: [1], lrMult: 1, decayMult: 1, filler: { type: 'constant', value: 1 } })
  graph.types.set('w', { type: 'float32', shape: [1] })
  const e = new Emitter(graph)
  graph.outputs = [e.op('ReduceSum', [layer(e, e.op('Mul', ['x', 'w'])), e.ints([2])], { keepdims: 0 })]
  const folder = t.testdir()
  writeFileSync(join(folder, 'sum.onnx'), exportModel(graph, parameterLayout(graph), Float32Array.of(1)))
  const inputs: TensorSpec[] = [{ name: 'signal', type: 'float32', shape: [1, -1] }]
  const labels: TensorSpec = { name: 'labels', type: 'float32', shape: [] }
  return await start(t, { model: 'sum.onnx' }, { shape: [1, 400], classes: 1, targets: true, inputs, labels }, folder)
}

t.test('dropout on a varying length drops elements independently and at its ratio', async t => {
  const { engine } = await startSum(t, (e, x) => e.op('Dropout', [x, e.scalar(0.25)]))
  const [count, length] = [1000, 300]
  const { lossSum } = await engine.forwardBackward({
    ...{ count, epoch: 0, ids: Uint32Array.from({ length: count }, (_, id) => id) },
    inputs: { signal: { data: new Float32Array(count * length).fill(1), shape: [count, 1, length] } },
    labels: { data: new Float32Array(count).fill(length), shape: [count] }
  })
  // The mean squared error is the variance of a scaled binomial distribution, which is length·p / (1 − p) = 100.
  t.ok(Math.abs(lossSum / count - 100) < 15, `the variance is ${lossSum / count}`)
})

t.test('a model that needs fixed sizes is padded to the limit, with a note', async t => {
  const { engine } = await startSum(t, (e, x) => e.op('AveragePool', [x], { kernel_shape: [2], strides: [2], ceil_mode: 1 }))
  t.match(engine.report.notes, [/every batch is padded to \[1, 400\].*AveragePool/])
  const outcome = await engine.forwardBackward(batchOf({ signal: floats([2, 1, 3], 2, 4, 6, 8, 0, 0) }, floats([2], 0, 0)))
  t.equal(outcome.lossSum, 6 ** 2 + 4 ** 2)
})

t.test('inputs are matched by name, unless each side has just one', async t => {
  const match = (model: string[], data: string[]) =>
    matchInputs(model, { shape: [4], classes: 2, inputs: data.map(tokens) }, 'net.onnx').map(input => input.name)
  t.same(match(['x'], ['ids']), ['ids'])
  t.same(match(['mask', 'ids'], ['ids', 'other', 'mask']), ['mask', 'ids'])
  t.same(match(['data'], ['ids', 'mask']), ['ids'], "gradmesh's own models take the first input")
  t.throws(() => match(['ids', 'mask'], ['ids']), { exitCode: 2, message: /net\.onnx needs the input mask, .* --input NAME=COLUMN/ })
  t.throws(() => match(['x'], ['ids', 'mask']), { exitCode: 2, message: /the data has ids, mask; .*--input x=COLUMN/ })
})

t.test('evaluation loads the next batches while one is computed, and uses each sample once', async t => {
  const dataset = await openDataset('digits?train=10&test=10')
  const { engine, arenas } = await start(t, { model: 'mlp?hidden=4' }, dataset)
  const log: string[] = []
  const { load } = dataset.test
  dataset.test.load = ids => {
    log.push(`load ${Array.from(ids)}`)
    return load(ids)
  }
  const forward: typeof engine.forward = (...args) => engine.forward(...args).finally(() => log.push('done'))
  await evaluateModel({ engine: { ...engine, forward }, dataset }, arenas.parameters, { batchSize: 2, samples: 7 })
  t.same(log, ['load 0,1', 'load 2,3', 'load 4,5', 'done', 'load 6', 'done', 'done', 'done'])

  const weighted = async () => ({ lossSum: 10, denominator: 5, correct: 1, labelCount: 2, computeMs: 0 })
  const result = await evaluateModel({ engine: { ...engine, forward: weighted }, dataset }, arenas.parameters, { batchSize: 2 })
  t.match(result, { loss: 2, accuracy: 0.5 }, 'class weights divide the loss, but not the accuracy')
})

t.test('skipped samples are reported with a count, without flooding the log', async t => {
  const skipping = { ...batchOf(rows(), ints([2], -1, -1)), skipped: ['a.jpg is truncated', 'b.jpg is truncated'] }
  const reader = new BatchReader({ batch: async () => skipping } as unknown as Loader, new Watchdog(systemClock))
  const warnings: string[] = []
  reader.onWarning = message => warnings.push(message)
  for (let i = 0; i < 40; i++) await reader.read({ epoch: 0, start: 0, end: 2 })
  t.equal(warnings.length, 22)
  t.match(warnings.at(-1), /64 so far.*b\.jpg is truncated/)
})
