// starts processes
import { mkdtemp, readdir, readFile, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { create, fromBinary, toBinary } from '@bufbuild/protobuf'
import t, { type Test } from 'tap'
import { Emitter } from '../../../models/graph/emitter.ts'
import { createGraph } from '../../../models/graph/types.ts'
import { buildModel, exportModel, initialise, layers, loadOnnx, parameterLayout, summarise } from '../../../models/index.ts'
import { ModelProtoSchema, StringStringEntryProtoSchema } from '../../../models/onnx/pb/onnx_pb.ts'
import { prepareModel } from '../../../training/job/prepare/prepare.ts'
import { checkModel, labelsFor, type ModelContext, modelFileName, openModel, sourceOf } from '../../../training/model/index.ts'

const wrong = { name: 'InvalidParametersError', exitCode: 2 }
const data = { shape: [1, 8, 8], classes: 4 }

function file(classes = 4): Uint8Array {
  const graph = layers('net', [1, 8, 8])
    .convolution('conv', { outputs: 2, kernel: 3 })
    .relu('relu')
    .innerProduct('ip', { outputs: classes })
    .build('y')
  const layout = parameterLayout(graph)
  const arena = new Float32Array(layout.total)
  initialise(layout, 1, arena)
  return exportModel(graph, layout, arena)
}

async function folder(t: Test): Promise<string> {
  const made = await mkdtemp(join(tmpdir(), 'gradmesh-model-'))
  t.teardown(() => rm(made, { recursive: true }))
  return made
}

async function context(t: Test, bytes: Uint8Array, spec: Partial<ModelContext['spec']> = {}): Promise<ModelContext> {
  const path = join(await folder(t), 'my net.onnx')
  await writeFile(path, bytes)
  return { spec: { model: path, ...spec }, data }
}

t.test('a model file becomes a job file, from which any node opens the same model', async t => {
  const from = await context(t, file())
  const into = join(await folder(t), 'model')
  t.strictSame((await prepareModel(from, into)).names, ['my_net.onnx'])
  t.strictSame(await readdir(into), ['my_net.onnx'])
  const carried: ModelContext = { ...from, spec: { ...from.spec, model: modelFileName(from.spec.model) } }
  const { graph, training } = await openModel(carried, into)
  t.strictSame([...graph.parameters.keys()], ['conv.weight', 'conv.bias', 'ip.weight', 'ip.bias'])
  t.equal(training.inputs.labels.type, 'int32')
})

t.test('external data is embedded in the file', async t => {
  const model = fromBinary(ModelProtoSchema, file())
  const weights = model.graph!.initializer.find(i => i.name === 'ip.weight')!
  const raw = weights.rawData!
  const from = await context(t, new Uint8Array())
  await writeFile(join(from.spec.model, '..', 'weights.bin'), Buffer.concat([Buffer.alloc(16), raw]))
  weights.dataLocation = 1
  weights.rawData = undefined
  const entries = { location: 'weights.bin', offset: '16', length: String(raw.byteLength) }
  weights.externalData = Object.entries(entries).map(([key, value]) => create(StringStringEntryProtoSchema, { key, value }))
  await writeFile(from.spec.model, toBinary(ModelProtoSchema, model))
  const into = join(await folder(t), 'model')
  const [name] = (await prepareModel(from, into)).names
  const graph = loadOnnx(await readFile(join(into, name!)))
  t.same(graph.parameters.get('ip.weight')!.filler, loadOnnx(file()).parameters.get('ip.weight')!.filler)
})

t.test('a model that does not fit its data, loss or frozen parameters is refused under the name that the user gave', async t => {
  const refused = async (bytes: Uint8Array, spec: Partial<ModelContext['spec']>, message: RegExp, given = data) => {
    const from = await context(t, bytes, spec)
    await t.rejects(prepareModel({ ...from, data: given }, join(await folder(t), 'model')), { ...wrong, message })
  }
  await refused(file(), {}, /takes samples of \[1, 8, 8\] and the data has \[3, 8, 8\]/, { ...data, shape: [3, 8, 8] })
  await refused(file(3), {}, /predicts 3 classes, but the data has 4/)
  await refused(file(3), { loss: 'mse' }, /labels are float32 \[N, 3\]/)
  await refused(file(), { loss: 'hinge' }, /unknown loss 'hinge'/)
  await refused(file(), { loss: 'output:nothing' }, /no output 'nothing'; its outputs are y/)
  await refused(file(), { freeze: ['nothing*'] }, /'nothing\*' matches no parameter/)
})

t.test('frozen tensors are not parameters, and keep their values in the exported model', async t => {
  const from = await context(t, file(), { freeze: ['conv.*'] })
  const into = join(await folder(t), 'model')
  await prepareModel(from, into)
  const { graph, training } = await openModel(from, into)
  t.strictSame(
    training.layout.parameters.map(p => p.name),
    ['ip.weight', 'ip.bias']
  )
  const trained = loadOnnx(exportModel(graph, training.layout, new Float32Array(training.layout.total)))
  t.same(trained.parameters.get('conv.weight')!.filler, loadOnnx(file()).parameters.get('conv.weight')!.filler)
  t.same(trained.parameters.get('ip.bias')!.filler, { type: 'given', values: new Float32Array(4) })
})

t.test('a sample may be flat, or have extra or missing dimensions of size 1', async t => {
  const flat = layers('flat', [64]).innerProduct('ip', { outputs: 4 }).build('y')
  const bytes = exportModel(flat, parameterLayout(flat), new Float32Array(260))
  const from = await context(t, bytes)
  await t.resolves(prepareModel(from, join(await folder(t), 'model')))
  await t.resolves(prepareModel({ ...from, data: { ...data, shape: [8, 8] } }, join(await folder(t), 'model')))
})

t.test("a model with its own loss receives the data's length and its labels", async t => {
  const graph = createGraph('text')
  for (const name of ['tokens', 'next']) {
    graph.inputs.push(name)
    graph.types.set(name, { type: 'int64', shape: ['batch', 'length'] })
  }
  graph.parameters.set('table', { name: 'table', shape: [7, 7], lrMult: 1, decayMult: 1, filler: { type: 'constant', value: 0 } })
  graph.types.set('table', { type: 'float32', shape: [7, 7] })
  const e = new Emitter(graph)
  const scores = e.op('Transpose', [e.op('Gather', ['table', 'tokens'])], { perm: [0, 2, 1] })
  graph.outputs = [e.op('SoftmaxCrossEntropyLoss', [scores, 'next'], {}, 'loss')]
  const from = await context(t, exportModel(graph, parameterLayout(graph), new Float32Array(49)), { loss: 'output:loss' })
  const into = join(await folder(t), 'model')
  const text = { ...from, data: { shape: [12], classes: 7, positions: 12 } }
  await prepareModel(text, into)
  const opened = await openModel(text, into)
  t.strictSame([opened.training.inputs.data.shape, opened.training.inputs.labels.shape], [[12], [12]])
  t.same(
    summarise(opened.graph).inputs,
    ['tokens', 'next'].map(name => ({ name, shape: [12] }))
  )
})

t.test('classes are converted to the labels that the loss expects', async t => {
  const labels = Int32Array.of(2, 0)
  const write = (type: 'int32' | 'int64' | 'float32', shape: number[]) =>
    labelsFor({ name: 'labels', type, shape }, data)({ data: labels, shape: [2] }).data
  t.same(write('int32', []), labels)
  t.same(write('int64', [1]), labels)
  t.same(write('float32', [4]), Float32Array.of(0, 0, 1, 0, 1, 0, 0, 0))
  t.same(write('float32', [1]), labels)
  t.throws(() => write('int32', [5]), wrong)
})

t.test('a model description is sent unchanged, and takes its shape and classes from the data', async t => {
  const path = join(await folder(t), 'net.yaml')
  await writeFile(
    path,
    'layers: [{type: convolution, outputs: 2, kernel: 3, weight: {filler: msra}}, {type: innerProduct, outputs: classes}]'
  )
  const from: ModelContext = { spec: { model: path }, data }
  const into = join(await folder(t), 'model')
  t.strictSame((await prepareModel(from, into)).names, ['net.yaml'])
  const { graph } = await openModel(from, into)
  t.strictSame(graph.types.get('logits')?.shape, ['N', 4])
  t.equal(graph.parameters.get('convolution1.weight')?.filler.type, 'msra')
  const updaters = (parameters: string) => `
layers: [{type: convolution, outputs: 2, kernel: 3}, {type: innerProduct, outputs: classes}]
training: {updater: {type: sgd, lr: 0.1}, l2: 0.5, clipNorm: 2, updaters: [{parameters: '${parameters}', updater: {type: adam, lr: 0.001}}]}`
  await writeFile(path, updaters('innerProduct*'))
  t.strictSame((await sourceOf(path)!.settings!(path)).optimizer, {
    ...{ name: 'sgd', momentum: 0.9, weightDecay: 0.5, clipNorm: 2 },
    groups: [{ parameters: 'innerProduct*', optimizer: { name: 'adam', weightDecay: 0.5 }, rate: 0.01 }]
  })
  t.strictSame((await prepareModel(from, into)).names, ['net.yaml'])
  await writeFile(path, updaters('inner'))
  await t.rejects(prepareModel(from, join(await folder(t), 'model')), {
    ...wrong,
    message: `net.yaml: updaters: 'inner' matches no parameter that has no updater of its own yet`
  })
  await writeFile(path, 'layers:\n  - {type: convolution, outputs: 2, kernel: 9}')
  const message = new RegExp(`^${path}:2:5: layer 'convolution1' does not fit its input: .*window`)
  await t.rejects(prepareModel(from, join(await folder(t), 'model')), { ...wrong, message })
})

t.test('zoo names are not treated as files, and a wrong name or file is reported before the job starts', async t => {
  t.equal(sourceOf('lenet'), undefined)
  t.not(sourceOf('dir/Net.ONNX'), undefined)
  t.equal(modelFileName('/a b/..net (1).onnx'), '_.net__1_.onnx')
  await t.resolves(checkModel({ model: 'mlp?hidden=8' }))
  await t.rejects(checkModel({ model: 'nothing' }), { ...wrong, message: /'nothing'.*a model's file/ })
  await t.rejects(checkModel({ model: 'lenet', loss: 'hinge' }), wrong)
  await t.rejects(checkModel({ model: '/nowhere/net.onnx' }), { ...wrong, message: /\/nowhere\/net.onnx cannot be read/ })
  const { spec } = await context(t, file().subarray(0, 500))
  await t.rejects(checkModel(spec), {
    name: 'MalformedError',
    exitCode: 2,
    message: new RegExp(`^${spec.model}: .*truncated after 500 bytes`)
  })
  const { graph } = await openModel({ spec: { model: 'lenet' }, data: { shape: [1, 28, 28], classes: 10 } }, '')
  t.same([...graph.parameters.keys()], [...buildModel('lenet', { shape: [1, 28, 28], classes: 10 }).parameters.keys()])
})
