// Loading weights by name, replacing the last layer, LoRA and label smoothing in the ONNX engine.
import { mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { createRng } from '../../../common/index.ts'
import { jobSpec } from '../../../library/job-spec.ts'
import { float } from '../../../models/graph/attributes.ts'
import { Emitter } from '../../../models/graph/emitter.ts'
import { createGraph, exportModel, type Graph, initialise, loadOnnx, parameterLayout } from '../../../models/index.ts'
import { type TypedTensor, writeSafetensors } from '../../../training/checkpoint/safetensors.ts'
import { createArenas, initializeParameters, sharedCopy } from '../../../training/engines/arenas.ts'
import type { Batch, EngineContext } from '../../../training/engines/engine.ts'
import { onnxEngine } from '../../../training/engines/onnx.ts'
import { checkSpec } from '../../../training/job/records.ts'
import { checkModel, type ModelContext, modelFileName } from '../../../training/model/index.ts'

const root = mkdtempSync(join(tmpdir(), 'gradmesh-fine-tuning-'))
t.teardown(() => rmSync(root, { recursive: true }))
const SHAPE = [2, 2, 2]
const rng = createRng(1)
const samples = Float32Array.from({ length: 4 * 8 }, () => rng.normal())

function batchOf(labels = [0, 1, 2, 1]): Batch {
  const inputs = { data: { data: samples, shape: [4, ...SHAPE] } }
  return { count: 4, ids: Uint32Array.of(0, 1, 2, 3), epoch: 0, inputs, labels: { data: Int32Array.from(labels), shape: [4] } }
}

type Parameter = (name: string, ...shape: number[]) => string
type Layers = (e: Emitter, x: string, parameter: Parameter) => string

/** Writes an ONNX file with random weights, and returns its path. */
function writeModel(name: string, layers: Layers): string {
  const graph = createGraph(name)
  graph.inputs.push('data')
  graph.types.set('data', { type: 'float32', shape: ['N', ...SHAPE] })
  const parameter: Parameter = (name, ...shape) => {
    graph.parameters.set(name, {
      name,
      shape,
      lrMult: 1,
      decayMult: 1,
      filler: { type: 'uniform', min: name === 'var' ? 0.5 : -1, max: 1 }
    })
    graph.types.set(name, { type: 'float32', shape })
    return name
  }
  graph.outputs = [layers(new Emitter(graph), 'data', parameter)]
  const layout = parameterLayout(graph)
  const values = new Float32Array(layout.total)
  initialise(layout, 2, values)
  writeFileSync(join(root, `${name}.onnx`), exportModel(graph, layout, values))
  return join(root, `${name}.onnx`)
}

/** Stores the job's files and starts the engine, as a node does. */
async function start(t: Test, given: ModelContext['spec'], classes = 3) {
  const folder = mkdtempSync(join(root, 'job-'))
  const spec = { ...given, seed: 1, optimizer: { name: 'sgd' as const } }
  await checkModel(spec)
  for (const { name, content } of await onnxEngine.collect!(spec, modelFileName(spec.model))) writeFileSync(join(folder, name), content)
  const labels = { name: 'labels', type: 'int32' as const, shape: [] }
  const data: EngineContext['data'] = { shape: SHAPE, classes, inputs: [{ name: 'data', type: 'float32', shape: SHAPE }], labels }
  const engine = await onnxEngine.open({ spec, data, folder, mode: 'simulate', provider: 'cpu', threads: 1 })
  t.teardown(() => engine.close())
  const arenas = createArenas({ parameters: engine.layout.total, statistics: engine.statistics.total, optimizer: 0 })
  initializeParameters(engine, 1, arenas.parameters)
  await engine.start(arenas)
  return {
    engine,
    ...arenas,
    shapes: Object.fromEntries(engine.layout.parameters.map(({ name, shape }) => [name, shape])),
    loss: async () => (await engine.forward(batchOf(), sharedCopy(arenas.parameters))).lossSum,
    async train(steps: number) {
      for (let step = 0; step < steps; step++) {
        await engine.forwardBackward(batchOf())
        for (let i = 0; i < engine.layout.total; i++) arenas.parameters[i] -= 0.01 * arenas.gradients[i]
      }
    },
    async save() {
      await engine.export(join(folder, 'out'), arenas.parameters, {})
      return join(folder, 'out', 'model.onnx')
    }
  }
}

const read = (path: string): Graph => loadOnnx(readFileSync(path))

function valuesOf(graph: Graph, name: string): number[] {
  const { filler } = graph.parameters.get(name) ?? graph.states.get(name)!
  return filler.type === 'given' ? [...filler.values] : []
}

/** A model with five classes that has every kind of layer that can be adapted, a grouped convolution and batch normalization. */
const mixed = writeModel('mixed', (e, x, p) => {
  const convolved = e.op('Conv', [x, p('conv.weight', 4, 2, 2, 2)], { pads: [1, 1, 1, 1], strides: [2, 2] })
  const normalized = e.op('BatchNormalization', [convolved, p('scale', 4), p('shift', 4), p('mean', 4), p('var', 4)])
  const rows = e.op('Reshape', [e.op('Conv', [normalized, p('grouped', 4, 1, 1, 1)], { group: 4 }), e.ints([-1, 4, 4])])
  const query = e.op('Tanh', [e.op('MatMul', [rows, e.op('Transpose', [p('block.query.weight', 4, 4)], { perm: [1, 0] })])])
  const flat = e.op('Flatten', [e.op('MatMul', [e.op('MatMul', [query, p('square', 4, 4)]), p('narrow', 4, 2)])])
  const hidden = e.op('Tanh', [e.op('Gemm', [flat, p('hidden', 8, 6)], { alpha: float(0.25) })])
  return e.op('Gemm', [hidden, p('fc.weight', 5, 6), p('fc.bias', 5)], { transB: 1 })
})

t.test('every kind of last layer is fitted to the classes, trains, and is exported under its old names', async t => {
  const flat = (e: Emitter, x: string) => e.op('Flatten', [x])
  const heads: Record<string, [Layers, Record<string, number[]>]> = {
    gemm: [(e, x, p) => e.op('Gemm', [flat(e, x), p('w', 5, 8), p('b', 5)], { transB: 1 }), { w: [3, 8], b: [3] }],
    matmul: [(e, x, p) => e.op('Softmax', [e.op('Add', [p('b', 5), e.op('MatMul', [flat(e, x), p('w', 8, 5)])])]), { w: [8, 3], b: [3] }],
    transposed: [(e, x, p) => e.op('MatMul', [flat(e, x), e.op('Transpose', [p('w', 5, 8)])]), { w: [3, 8] }],
    binary: [(e, x, p) => e.op('Sigmoid', [e.op('Gemm', [flat(e, x), p('w', 8, 1), p('b', 1)])]), { w: [8, 3], b: [3] }],
    convolution: [
      (e, x, p) => {
        const biased = e.op('Add', [e.op('Conv', [x, p('w', 5, 2, 1, 1)]), e.op('Reshape', [p('b', 5), e.ints([1, 5, 1, 1])])])
        return e.op('Softmax', [e.op('Reshape', [e.op('GlobalAveragePool', [biased]), e.ints([-1, 5])])])
      },
      { w: [3, 2, 1, 1], b: [1, 3, 1, 1] }
    ],
    tied: [
      (e, x, p) => e.op('MatMul', [e.op('MatMul', [flat(e, x), p('w', 8, 5)]), e.op('Transpose', ['w'])]),
      { w: [8, 5], 'head.weight': [3, 5] }
    ]
  }
  for (const [name, [layers, shapes]] of Object.entries(heads)) {
    const job = await start(t, { model: writeModel(name, layers), replaceHead: true })
    const before = await job.loss()
    await job.train(3)
    t.strictSame(job.shapes, shapes, name)
    t.ok((await job.loss()) < before, `${name} trains`)
    const exported = read(await job.save())
    t.strictSame(exported.types.get(exported.outputs[0])!.shape, ['N', 3])
    t.strictSame([...exported.parameters.keys()].sort(), Object.keys(shapes).sort())
    t.notOk(exported.nodes.some(node => node.op === 'Sigmoid'))
  }
  const headless = writeModel('headless', (e, x, p) => e.op('Mul', [flat(e, x), p('w', 8)]))
  await t.rejects(start(t, { model: headless, replaceHead: true }), { exitCode: 2, message: /ends in a linear layer.* comes from Mul/ })
  await t.rejects(start(t, { model: mixed }, 7), { exitCode: 2, message: /predicts 5 classes.*--replace-head/ })
})

t.test('frozen parameters and their statistics have no place in the arenas that are optimized and exchanged', async t => {
  const job = await start(t, { model: mixed, replaceHead: true, freeze: ['*'] })
  t.strictSame(job.shapes, { 'fc.weight': [3, 6], 'fc.bias': [3] })
  t.strictSame([job.parameters.length, job.engine.statistics.total], [21, 0])
  await job.train(2)
  const [before, after] = [read(mixed), read(await job.save())]
  for (const name of ['conv.weight', 'scale', 'mean', 'var', 'hidden']) t.strictSame(valuesOf(after, name), valuesOf(before, name))
})

t.test('LoRA starts from the pretrained model, trains only adapters, and exports an equal model without them', async t => {
  const job = await start(t, { model: mixed, lora: 2, loraAlpha: 6 })
  const adapted = { conv: [4, 2, 2, 2], 'block.query': [4, 4], square: [4, 4], narrow: [2, 4], hidden: [6, 8], fc: [5, 6] }
  const adapters = Object.entries(adapted).flatMap(([name, [outputs, ...inputs]]) => [
    [`${name}.lora_A.weight`, [2, ...inputs]],
    [`${name}.lora_B.weight`, [outputs, 2, ...inputs.slice(1).fill(1)]]
  ])
  t.strictSame(job.shapes, Object.fromEntries(adapters))
  t.equal(job.engine.statistics.total, 0)
  const before = await job.loss()
  t.ok(Math.abs(before - (await (await start(t, { model: mixed })).loss())) < 1e-5)
  await job.train(3)
  t.ok((await job.loss()) < before)
  // Large adapters make a mistake in any of the merged weights show in the loss.
  for (let i = 0; i < job.parameters.length; i++) job.parameters[i] = 0.3 * rng.normal()
  const after = await job.loss()
  const path = await job.save()
  t.ok(Math.abs(after - (await (await start(t, { model: path })).loss())) < 1e-5, 'the merged model has the same loss')
  const structure = ({ nodes, parameters }: Graph) => [nodes.map(node => node.op), [...parameters.keys()].sort()]
  t.strictSame(structure(read(path)), structure(read(mixed)))

  const unmatched = start(t, { model: mixed, lora: 1, loraTargets: ['query', 'n*'], freeze: ['narrow'], replaceHead: true })
  await t.rejects(unmatched, {
    exitCode: 2,
    message: /--lora-target 'n\*' matches no weight.*'conv.weight', 'block.query.weight', 'square', 'hidden'$/
  })
  const { shapes } = await start(t, { model: mixed, lora: 1, loraTargets: ['query'], replaceHead: true })
  t.strictSame(Object.keys(shapes), ['block.query.lora_A.weight', 'block.query.lora_B.weight', 'fc.weight', 'fc.bias'])
  await t.rejects(start(t, { model: 'mlp?hidden=4', lora: 1 }), { exitCode: 2, message: /no trained values.*--weights/ })
})

const ramp = (size: number): number[] => Array.from({ length: size }, (_, i) => i / 4)
const f32 = (name: string, ...shape: number[]): TypedTensor => ({
  name,
  shape,
  data: Float32Array.from(ramp(shape.reduce((a, b) => a * b)))
})

async function writeWeights(...tensors: TypedTensor[]): Promise<string> {
  const path = join(mkdtempSync(join(root, 'weights-')), 'w.safetensors')
  await writeSafetensors(path, tensors)
  return path
}

t.test('weights load by name in any floating-point type, with a prefix and transposed, and the rest is reported', async t => {
  const bfloat16 = Uint16Array.from(new Uint32Array(Float32Array.from(ramp(4)).buffer), bits => bits >>> 16)
  const weights = await writeWeights(
    { name: 'module.scale', shape: [4], dtype: 'F16', data: Uint16Array.of(0, 0x3400, 0x3800, 0x3a00) },
    { name: 'module.shift', shape: [4], dtype: 'BF16', data: bfloat16 },
    { name: 'module.mean', shape: [4], dtype: 'F64', data: Float64Array.from(ramp(4)) },
    { name: 'module.num_batches_tracked', shape: [], dtype: 'I64', data: BigInt64Array.of(7n) },
    ...[f32('module.narrow', 2, 4), f32('module.square', 4, 4), f32('module.block.query.weight', 4, 4), f32('module.extra', 1)],
    f32('module.fc.weight', 9, 6)
  )
  await t.rejects(start(t, { model: mixed, weights }), { exitCode: 2, message: /'module.fc.weight' is \[9, 6\].*--replace-head/ })
  const job = await start(t, { model: mixed, weights, replaceHead: true })
  const loaded = read(await job.save())
  for (const name of ['scale', 'shift', 'mean']) t.strictSame(valuesOf(loaded, name), ramp(4))
  t.strictSame(valuesOf(loaded, 'block.query.weight'), ramp(16))
  t.strictSame(valuesOf(loaded, 'narrow'), [0, 1, 0.25, 1.25, 0.5, 1.5, 0.75, 1.75])
  t.strictSame(valuesOf(loaded, 'square').slice(0, 4), [0, 1, 2, 3], 'a square matrix is stored like the others')
  const report = [...job.engine.report.summary, ...job.engine.report.notes].join('\n')
  t.match(report, /loaded 6 tensor\(s\) from w.safetensors, 2 of them transposed, without the file's prefix 'module.'/)
  t.match(report, /4 tensor\(s\) are missing in w.safetensors and keep their values: 'conv.weight', 'grouped', 'hidden' and 1 more/)
  t.match(report, /1 unexpected tensor\(s\) in w.safetensors are not used: 'module.extra'/)
})

t.test("a checkpoint's tensors start a built-in model, a Caffe net, or a model with the same head and adapters", async t => {
  const net = join(root, 'net.prototxt')
  const layer = 'layer { name: "ip" type: "InnerProduct" bottom: "data" top: "ip" inner_product_param { num_output: 3 } }'
  writeFileSync(net, `layer { name: "d" type: "Data" top: "data" top: "label" }\n${layer}`)
  for (const spec of [{ model: 'mlp?hidden=4' }, { model: net }, { model: mixed, lora: 1, replaceHead: true as const }]) {
    const first = await start(t, spec)
    await first.train(2)
    const tensors = first.engine.layout.parameters.map(p => ({ ...p, data: first.parameters.subarray(p.offset, p.offset + p.size) }))
    const weights = await writeWeights(...tensors, f32('@optimizer', 3))
    t.strictSame([...(await start(t, { ...spec, weights })).parameters], [...first.parameters])
    if ('lora' in spec) await t.rejects(start(t, { model: mixed, replaceHead: true, weights }), { exitCode: 2, message: /has adapters/ })
  }
})

t.test('a file of weights that cannot be right is rejected', async t => {
  const rejects = async (weights: string, message: RegExp, model = mixed) =>
    await t.rejects(start(t, { model, weights }), { exitCode: 2, message })
  await rejects(
    await writeWeights(f32('other', 2)),
    /has no weights for this model: the file has 'other', and the model needs 'conv.weight'/
  )
  await rejects(
    await writeWeights({ ...f32('scale', 4), data: new Float32Array(4).fill(Number.NaN) }),
    /'scale' has values that are not finite/
  )
  await rejects(await writeWeights({ name: 'scale', shape: [4], dtype: 'I8', data: new Int8Array(4) }), /'scale' has the type I8/)
  await rejects(await writeWeights({ ...f32('scale', 4), dtype: 'F16' }), /has 16 bytes for shape \[4\], which needs 8/)
  await rejects(await writeWeights(f32('ip1.bias', 4), f32('bn.running_var', 4)), /has batch normalization/, 'mlp?hidden=4')
  const folded = writeModel('folded', (e, x, p) => e.op('Gemm', [e.op('Flatten', [x]), p('w.folded', 8, 3), p('b', 3)]))
  await rejects(await writeWeights(f32('w', 9, 3), f32('b', 3)), /cannot be loaded into 'w.folded'/, folded)
  writeFileSync(join(root, 'pointer.safetensors'), 'version https://git-lfs.github.com/spec/v1\n')
  await rejects(join(root, 'pointer.safetensors'), /Git LFS pointer/)
  mkdirSync(join(root, 'folder.safetensors'))
  await rejects(join(root, 'folder.safetensors'), /EISDIR/)
  await rejects(join(root, 'missing.safetensors'), /ENOENT/)
  await rejects('model.pt', /--weights takes a .safetensors file/)
})

t.test('label smoothing mixes in the loss of every class, skips ignored labels, and leaves evaluation alone', async t => {
  const model = writeModel('linear', (e, x, p) => e.op('Gemm', [e.op('Flatten', [x]), p('w', 8, 3)]))
  const step = async (job: Awaited<ReturnType<typeof start>>, labels: number[]) => {
    const { lossSum } = await job.engine.forwardBackward(batchOf(labels))
    return [lossSum, ...job.gradients.subarray(0, 24)]
  }
  const plain = await start(t, { model })
  for (const [loss, last] of [['softmax-ce', -100] as const, ['soft-ce', 1] as const]) {
    const expected = (await step(plain, [0, 1, 2, last])).map(value => 0.7 * value)
    for (const k of [0, 1, 2])
      for (const [i, value] of (await step(plain, [k, k, k, last < 0 ? last : k])).entries()) expected[i] += 0.1 * value
    const smoothed = await start(t, { model, loss, labelSmoothing: 0.3 })
    const found = await step(smoothed, [0, 1, 2, last])
    t.ok(Math.max(...found.map((value, i) => Math.abs(value - expected[i]))) < 1e-5, loss)
    t.ok(Math.abs((await smoothed.loss()) - (await plain.loss())) < 1e-5)
  }
  await t.rejects(start(t, { model, loss: 'mse', labelSmoothing: 0.1 }), { exitCode: 2, message: /--label-smoothing needs/ })
  await t.rejects(start(t, { model, loss: 'bce', ignoreLabel: 0 }), { exitCode: 2, message: /--ignore-label needs/ })
})

t.test('impossible combinations of settings are refused', async t => {
  const specOf = (flags: Parameters<typeof jobSpec>[0]) => checkSpec(jobSpec({ model: 'lenet', data: 'digits', ...flags }, root))
  t.equal(checkSpec({ ...specOf({}), ignoreLabel: -100 }).data, 'digits?ignore-label=-100')
  t.throws(() => specOf({ loraAlpha: 2 }), { exitCode: 2, message: /need --lora RANK/ })
  t.throws(() => specOf({ lora: 2, engine: 'other' }), { exitCode: 2, message: /--lora does not apply to a model of another engine/ })
})
