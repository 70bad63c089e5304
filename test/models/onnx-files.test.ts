// ONNX files as exporters write them: old and new operator sets, loops, a fixed batch size, and optimizations for inference.
import { mkdirSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { float } from '../../models/graph/attributes.ts'
import { floats, int64s } from '../../models/graph/tensors.ts'
import type { Graph, Tensor } from '../../models/graph/types.ts'
import { bundleOnnx, encodeGraph, loadOnnx, openOnnx, tableWarnings, trainingSummary, trainingWarnings } from '../../models/index.ts'
import { transposed } from '../../models/onnx/draft.ts'
import { readOnnx } from '../../models/onnx/load.ts'
import { trainingParts } from '../../models/training.ts'
import { encodeSafetensors } from '../../training/checkpoint/safetensors.ts'
import { onnxSource } from '../../training/model/onnx.ts'
import { verifyIndependentSamples, verifyOpenedBatch } from '../../training/model/onnx-batch.ts'
import { InferenceSession, Tensor as OrtTensor } from '../../training/platform/onnx-runtime.ts'
import { FileBuilder, filled, random } from './onnx-builder.ts'
import { assertClose, runOrt } from './reference/check.ts'
import { type Ref, ref } from './reference/tensor.ts'

const refOf = ({ shape, data }: Pick<Tensor, 'shape' | 'data'>): Ref => ref([...shape], Float64Array.from(data as Float32Array, Number))
const trained = (graph: Graph): string[] => [...graph.parameters.keys()].sort()

function feedsOf(graph: Graph, x: Tensor): Map<string, Ref> {
  const weights = [...graph.parameters.values(), ...graph.states.values()]
  const values = weights.map(
    ({ name, shape, filler }) => [name, refOf({ shape, data: (filler as { values: Float32Array }).values })] as const
  )
  return new Map([['x', refOf(x)], ...values])
}

/** Runs the file itself in ONNX Runtime, `batch` samples at a time. */
async function original(bytes: Uint8Array, x: Tensor, batch = x.shape[0]): Promise<Ref> {
  const session = await InferenceSession.create(bytes, { intraOpNumThreads: 1, logSeverityLevel: 3 })
  const size = (x.data.length / x.shape[0]) * batch
  const parts: OrtTensor[] = []
  for (let at = 0; at < x.data.length; at += size) {
    const input = new OrtTensor(x.type as 'float32', x.data.slice(at, at + size) as Float32Array, x.shape.with(0, batch))
    parts.push((await session.run({ x: input }))[session.outputNames[0]])
  }
  await session.release()
  return ref(
    [x.shape[0], ...parts[0].dims.slice(1)],
    parts.flatMap(part => [...(part.data as Float32Array)])
  )
}

/** Loads a file, and checks that the graph computes what ONNX Runtime computes from the file. */
async function loaded(bytes: Uint8Array, x: Tensor, batch?: number): Promise<Graph> {
  const graph = loadOnnx(bytes)
  assertClose('the output', (await runOrt(graph, feedsOf(graph, x))).get(graph.outputs[0])!, await original(bytes, x, batch), 1e-5)
  return graph
}

/** Returns the gradients of the summed squares of the output. */
async function gradients(graph: Graph, x: Tensor, change: Record<string, Ref> = {}): Promise<Map<string, Ref>> {
  const shape = [x.shape[0], ...(graph.types.get(graph.outputs[0])!.shape.slice(1) as number[])]
  const feeds = new Map([...feedsOf(graph, x), ['labels', refOf(filled(0, ...shape))], ...Object.entries(change)])
  return await runOrt(trainingParts(graph, { loss: 'mse' }).train, feeds)
}

/** Checks the gradient of the parameter `w` against a finite difference along a random direction. */
async function checkGradient(graph: Graph, x: Tensor): Promise<void> {
  const w = feedsOf(graph, x).get('w')!
  const direction = refOf(random(...w.shape)).data
  const lossAt = async (step: number) =>
    (
      await gradients(graph, x, {
        w: ref(
          w.shape,
          w.data.map((value, i) => value + step * direction[i])
        )
      })
    ).get('lossSum')!.data[0]
  const slope = (await gradients(graph, x)).get('gradient/w')!.data.reduce((sum, value, i) => sum + value * direction[i], 0)
  assertClose('the slope', ref([], [slope]), ref([], [((await lossAt(1e-3)) - (await lossAt(-1e-3))) / 2e-3]), 1e-2)
}

t.test('operator sets 9 to 12 compute what they did', async t => {
  for (const opset of [9, 10, 11, 12]) {
    const f = new FileBuilder(['N', 2, 3, 4], { opset })
    const scales = f.constant(floats([1, 1, 2, 1.5]))
    let y = f.op('Mul', ['x', f.weight('w', random(2, 3, 4))])
    y = opset < 11 ? f.op('Clip', [y], { max: float(0.5) }) : y
    y = opset < 11 ? f.op('Pad', [y], { pads: [0, 0, 1, 0, 0, 0, 0, 0], value: float(2) }) : y
    y = opset < 10 ? f.op('Slice', [y], { starts: [1], ends: [1000], axes: [2] }) : y
    y = opset < 11 ? f.op(opset < 10 ? 'Upsample' : 'Resize', [y, scales]) : f.op('Resize', [y, f.constant(floats([])), scales])
    y = f.op('Softmax', [f.op('Squeeze', [f.op('Unsqueeze', [y], { axes: [1] })], { axes: [1] })], { axis: 2 })
    y = f.op('ReduceSum', [f.op('Split', [y], { axis: 3, split: [2, 4] }, 'kept', 'rest')], { axes: [2], keepdims: 0 })
    const graph = await loaded(f.bytes(opset < 12 ? f.op('Dropout', [y], { ratio: float(0) }) : y), random(2, 2, 3, 4))
    t.same(trained(graph), ['w'], `operator set ${opset}`)
    trainingParts(graph, { loss: 'mse' })
  }
})

t.test('the operators of sets 23 to 26 compute what ONNX Runtime does, and have gradients', async t => {
  const heads = { q_num_heads: 4, kv_num_heads: 2 }
  const half = (f: FileBuilder, y: string) => f.op('Slice', [y, f.ints(0), f.ints(8), f.ints(2)])
  const rotate = (size: number, attributes: object) => (f: FileBuilder, y: string) => {
    const inputs = [y, f.constant(random(5, size)), f.constant(random(5, size)), f.constant(int64s([0, 1, 4, 2, 3, 1], [2, 3]))]
    return f.op('RotaryEmbedding', inputs, { num_heads: 2, ...attributes })
  }
  const mask = { type: 'bool' as const, shape: [3, 3], data: Uint8Array.of(1, 0, 1, 0, 1, 0, 1, 1, 0) }
  const forms: Record<string, (f: FileBuilder, y: string) => string> = {
    Swish: (f, y) => f.op('Swish', [y], { alpha: float(0.5) }),
    RMSNormalization: (f, y) => f.op('RMSNormalization', [y, f.constant(random(3, 16))], { axis: 1 }),
    CumProd: (f, y) => f.op('CumProd', [y, f.constant(int64s([1], []))], { exclusive: 1, reverse: 1 }),
    RotaryEmbedding: rotate(4, {}),
    'partial, interleaved RotaryEmbedding': rotate(2, { interleaved: 1, rotary_embedding_dim: 4 }),
    'causal Attention': (f, y) => f.op('Attention', [y, half(f, y), half(f, 'x')], { ...heads, is_causal: 1 }),
    'masked Attention': (f, y) => f.op('Attention', [y, half(f, y), half(f, 'x'), f.constant(mask)], { ...heads, softcap: float(2) })
  }
  for (const [name, form] of Object.entries(forms)) {
    const f = new FileBuilder(['N', 3, 16], { opset: name === 'CumProd' ? 26 : 24 })
    const x = random(2, 3, 16)
    const y = f.op('Reshape', [form(f, f.op('Mul', ['x', f.weight('w', random(16))])), f.ints(-1, 48)])
    await checkGradient(await loaded(f.bytes(y), x), x)
    t.pass(name)
  }
})

/** A recurrent layer as a Loop or Scan, whose result joins the last state and all states. */
function recurrent(op: 'Loop' | 'Scan', count = (f: FileBuilder) => f.constant(int64s([3], []))): Uint8Array {
  const f = new FileBuilder(['N', 3, 2])
  const body = new FileBuilder(op === 'Loop' ? [] : ['N', 2], { type: op === 'Loop' ? 'int64' : 'float32' })
  const [go, state] = op === 'Loop' ? [body.input('go', [], 'bool'), body.input('h', ['N', 2])] : ['', 'x']
  const row = op === 'Loop' ? body.op('Gather', ['rows', 'x'], { axis: 1 }, 'row') : body.input('row', ['N', 2])
  body.op('Tanh', [body.op('Add', [row, body.op('MatMul', [state, body.weight('w', random(2, 2))], {}, 'product')], {}, 'sum')], {}, 'next')
  const outputs = [...(op === 'Loop' ? [body.op('Identity', [go], {}, 'on')] : []), 'next', body.op('Neg', ['next'], {}, 'each')]
  const first = f.op('ReduceSum', [f.op('Identity', ['x'], {}, 'rows'), f.ints(1)], { keepdims: 0 })
  const scan = { num_scan_inputs: 1, scan_input_axes: [1], scan_input_directions: [1] }
  f.body(op === 'Loop' ? f.op(op, [count(f), '', first], {}, 'last', 'all') : f.op(op, [first, 'rows'], scan, 'last', 'all'), body, outputs)
  return f.bytes(f.op('Add', ['last', f.op('Gather', ['all', f.constant(int64s([1], []))])]))
}

t.test('a loop with a constant trip count is unrolled, and all its iterations share their weights', async t => {
  for (const op of ['Loop', 'Scan'] as const) t.match(trained(await loaded(recurrent(op), random(2, 3, 2))), { length: 1, 0: /w$/ }, op)
  const perBatch = (f: FileBuilder) => f.op('Squeeze', [f.op('Shape', ['x'], { end: 1 })])
  t.throws(() => loadOnnx(recurrent('Loop', perBatch)), { exitCode: 2, message: /Loop 'last': its trip count is not known/ })
})

/** Attention with a class token, in the layout of nn.MultiheadAttention, where the batch comes after the positions. */
function attention(batch: number, tokens: Tensor): Uint8Array {
  const f = new FileBuilder([batch, 2, 4])
  const reshape = (y: string, ...shape: number[]) => f.op('Reshape', [y, f.ints(...shape)])
  const joined = f.op('Concat', [f.op('Expand', [f.constant(tokens), f.ints(batch, 1, 4)]), 'x'], { axis: 1 })
  const rows = f.op('MatMul', [reshape(f.op('Transpose', [joined], { perm: [1, 0, 2] }), 3 * batch, 4), f.weight('w', random(4, 4))])
  const heads = f.op('Transpose', [reshape(rows, 3, 2 * batch, 2)], { perm: [1, 0, 2] })
  const weights = f.op('Softmax', [f.op('MatMul', [heads, f.op('Transpose', [heads], { perm: [0, 2, 1] })])])
  const mixed = f.op('Transpose', [reshape(f.op('MatMul', [weights, heads]), batch, 2, 3, 2)], { perm: [2, 0, 1, 3] })
  return f.bytes(f.op('Gather', [reshape(mixed, 3, batch, 4), f.constant(int64s([0], []))]))
}

t.test('a batch size that is fixed in constants is opened', async t => {
  for (const batch of [1, 2, 3]) {
    const [bytes, x] = [attention(batch, random(1, 1, 4)), random(6, 2, 4)]
    await checkGradient(await loaded(bytes, x, batch), x)
    const { graph, fixed } = readOnnx(bytes)
    await t.resolves(verifyOpenedBatch(graph, fixed!, 'net.onnx'), `a batch of ${batch}`)
  }
})

t.test('a model that really depends on its batch size is refused', async t => {
  const { graph, fixed } = readOnnx(attention(2, random(2, 1, 4)))
  await t.rejects(verifyOpenedBatch(graph, fixed!, 'net.onnx'), { exitCode: 2, message: /only for a batch of 2: .* differs by/ })
  const f = new FileBuilder([2, 3])
  t.match(
    readOnnx(f.bytes(f.op('MatMul', [f.weight('w', random(2, 2)), 'x'], {}, 'mix'))).obstacle,
    /MatMul 'mix' works only for a batch of 2/
  )
})

t.test('a model with a fixed batch size is cut into micro-batches only if it treats all samples alike', async t => {
  const kept = (bytes: Uint8Array) => readOnnx(bytes, { keepBatch: true }).graph
  const f = new FileBuilder([2, 3])
  await t.resolves(verifyIndependentSamples(kept(f.bytes(f.op('MatMul', ['x', f.weight('w', random(3, 2))]))), 'net.onnx'))
  await t.rejects(verifyIndependentSamples(kept(attention(2, random(2, 1, 4))), 'net.onnx'), {
    exitCode: 2,
    message: /only for a batch of 2, and a sample's result depends on .* dynamic batch dimension/
  })
})

t.test('weights in Constant nodes are trained, but settings, scalars and the scaling of the input are not', async t => {
  const f = new FileBuilder(['N', 2, 3, 3], { opset: 9 })
  const scaled = f.op('Mul', ['x', f.constant(random(2, 1, 1), 'scaling')])
  const convolved = f.op('Conv', [scaled, f.constant(random(2, 2, 1, 1), 'kernel')])
  const statistics = ['scale', 'shift', 'mean', 'variance'].map(name => f.constant(filled(0.5, 2), name))
  const biased = f.op('Add', [
    f.op('BatchNormalization', [convolved, ...statistics]),
    f.op('Reshape', [f.constant(random(2), 'bias'), f.ints(2, 1, 1)])
  ])
  const y = f.op('Upsample', [f.op('Div', [biased, f.constant(floats([6]))]), f.constant(floats([1, 1, 2, 2]))])
  const graph = await loaded(f.bytes(y), random(2, 2, 3, 3))
  t.same(
    [trained(graph), [...graph.states.keys()]],
    [
      ['bias', 'kernel', 'scale', 'shift'],
      ['mean', 'variance']
    ]
  )
})

const TOKENS = int64s([1, 0, 2, 0, 3, 3], [2, 3])

/** A language model as the newer exporter's optimizer leaves it. */
function optimized(): Uint8Array {
  const f = new FileBuilder([2, 3], { opset: 20, producer: 'pytorch', type: 'int64' })
  f.module(['words.weight', 'types.weight', 'places', 'a.weight', 'a.bias', 'b.weight', 'b.bias', 'fc.weight', 'fc.bias'])
  const [table, type] = [random(4, 2), random(2).data as Float32Array]
  let y = f.call(f.op('Gather', [f.weight('words.weight', table), 'x']), 'embedding', '%p_words_weight, %x, 0')
  y = f.op('Add', [
    y,
    f.weight(
      'embedding_1',
      floats(
        Array(6)
          .fill([...type])
          .flat(),
        [2, 3, 2]
      ),
      'types.weight',
      'expand'
    )
  ])
  y = f.op('Add', [y, f.weight('view', floats([0.1, 0.2, 0.3, 0.1, 0.2, 0.3], [3, 2]), 'places', 'index')])
  const [ones, zeros] = [f.weight('a.weight', filled(1, 2)), f.weight('a.bias', filled(0, 2))]
  for (const name of 'ab')
    y = f.call(f.op('LayerNormalization', [y, ones, zeros]), 'layer_norm', `%y, [2], %p_${name}_weight, %p_${name}_bias`)
  y = f.call(f.op('MatMul', [y, f.weight('val_1', transposed(table), 'words.weight')]), 'linear', '%y, %p_words_weight')
  return f.bytes(f.op('Gemm', [f.op('Reshape', [y, f.ints(2, 12)]), f.weight('fc.weight', random(5, 12))], { transB: 1 }))
}

t.test("the parameters that PyTorch's newer exporter merged, folded or dropped are restored", async t => {
  const bytes = optimized()
  const graph = await loaded(bytes, TOKENS)
  const shapes = Object.fromEntries([...graph.parameters].map(([name, { shape }]) => [name, shape]))
  t.same(shapes, {
    ...{ 'words.weight': [4, 2], 'types.weight.folded': [1, 1, 2], 'places.folded': [3], 'fc.weight': [5, 12], 'fc.bias': [5] },
    ...{ 'a.weight': [2], 'a.bias': [2], 'b.weight': [2], 'b.bias': [2] }
  })
  t.notOk(graph.constants.has('val_1'), 'the transposed copy is gone')
  t.same([readOnnx(bytes).notes, [...graph.paddingRows!.values()]], [[], [0]])
})

t.test('the padding row of an embedding and a detached value get no gradient', async t => {
  const f = new FileBuilder(['N', 3], { producer: 'pytorch', type: 'int64' })
  f.module(['w', 'v'])
  const rows = f.call(f.op('Gather', [f.weight('w', random(4, 1)), 'x']), 'embedding', '%p_w, %x, 3')
  const detached = f.call(f.op('Identity', [f.op('Neg', [f.weight('v', random(1))])]), 'detach', '%neg')
  const graph = loadOnnx(f.bytes(f.op('Flatten', [f.op('Mul', [rows, detached])], {}, 'y')))
  const found = await gradients(graph, TOKENS)
  t.same([...found.get('gradient/w')!.data, ...found.get('gradient/v')!.data].map(Boolean), [true, true, true, false, false])
  t.match(trainingWarnings(graph, 'y', []), [/^no gradient reaches 'v'/])
  t.match([tableWarnings(graph, 'x', 4).length, ...tableWarnings(graph, 'x', 5)], [0, /5 tokens, but the table 'w' has only 4 rows/])
})

t.test("the parameters that PyTorch's older exporter merged or transposed are restored, and what it lost is reported", async t => {
  const tied = (producer: string) => {
    const f = new FileBuilder(['N', 3], { producer, type: 'int64' })
    const table = floats([0, 0, ...(random(6).data as Float32Array)], [4, 2])
    const rows = f.op('Gather', [f.weight('words.weight', table), 'x'])
    const product = f.op('MatMul', [rows, f.weight('onnx::MatMul_7', random(2, 2))])
    const bias = f.op('Identity', [f.weight('first.bias', filled(0, 2))], {}, 'second.bias')
    const y = f.op('Add', [f.op('Add', [product, 'first.bias']), bias])
    return f.bytes(f.op('MatMul', [y, f.weight('onnx::MatMul_8', transposed(table))], {}, 'y'))
  }
  const bytes = tied('pytorch')
  t.same(trained(await loaded(bytes, TOKENS)), ['first.bias', 'first.weight', 'second.bias', 'words.weight'])
  t.match(readOnnx(bytes).notes, [/tied weight 'words.weight'.*trained as one/, /row 0 of 'words.weight'.*padding_idx/])
  t.match(trainingWarnings(loadOnnx(tied('other')), 'y', []), [/'onnx::MatMul_8' is a transposed copy of 'words.weight'/])

  const path = join(t.testdir({ 'net.onnx': Buffer.from(bytes) }), 'net.onnx')
  const hasMarker = async (pattern: string) => (await onnxSource.collect(path, 'net.onnx', { patterns: [pattern] })).length === 2
  t.notOk(await hasMarker('onnx::MatMul_7'), 'a name of reader version 1 still selects its parameter')
  t.ok(await hasMarker('first.weight'))
})

/** An export for training with input normalization, a layer in evaluation mode, and a FrozenBatchNorm2d. */
function normalized(): Uint8Array {
  const f = new FileBuilder(['N', 2, 2, 2], { producer: 'pytorch' })
  const convolved = f.op('Conv', [f.op('Sub', ['x', f.weight('centre', random(2, 1, 1))]), f.weight('w', random(2, 2, 1, 1))])
  const layer = ['weight', 'bias', 'running_mean', 'running_var'].map(name => f.weight(`n.${name}`, floats([0.5, 2])))
  const y = f.op('Sub', [f.op('BatchNormalization', [convolved, ...layer]), f.weight('f.running_mean', random(2, 1, 1))])
  return f.bytes(f.op('Flatten', [f.op('Mul', [y, f.weight('f.weight', random(2, 1, 1))])], {}, 'y'))
}

t.test('running statistics are never trained, and a layer in evaluation mode keeps them', async t => {
  const [bytes, x] = [normalized(), random(3, 2, 2, 2)]
  const { graph, buffers, likelyBuffers, notes } = readOnnx(bytes)
  t.same([trained(await loaded(bytes, x)), graph.states.size], [['centre', 'n.bias', 'n.weight', 'w'], 0])
  const squares = (await original(bytes, x)).data.reduce((sum, y) => sum + (y * y) / 8, 0)
  assertClose('the loss', (await gradients(graph, x)).get('lossSum')!, ref([], [squares]), 1e-5)
  t.match(trainingSummary(graph, buffers), /^trains 4 tensors with 10 values; frozen: 4 tensors with 8 values \('n.running_mean'/)
  t.match([...notes, ...trainingWarnings(graph, 'y', likelyBuffers)], [/keeps its running statistics/, /--freeze 'centre'/])
})

t.test('a job reads its file verbatim unless it has the marker, and a run that did so resumes without one', async t => {
  const folder = t.testdir({ 'net.onnx': Buffer.from(normalized()) })
  const path = join(folder, 'net.onnx')
  const open = () => onnxSource.open(path, { spec: { model: path }, data: { shape: [2, 2, 2], classes: 8 } }, {})
  const collect = async (saved?: Graph) => {
    if (saved === undefined) return await onnxSource.collect(path, 'net.onnx', {})
    const tensors = [...saved.parameters.values(), ...saved.states.values()].map(({ name }) => ({
      name,
      shape: [1],
      data: Float32Array.of(0)
    }))
    writeFileSync(join(folder, 'state.safetensors'), Buffer.concat(encodeSafetensors(tensors, {})))
    return await onnxSource.collect(path, 'net.onnx', { resume: folder })
  }
  const before = (await open()).graph
  t.same(trained(before), ['centre', 'f.running_mean', 'f.weight', 'n.bias', 'n.weight', 'w'])
  t.equal((await collect(before)).length, 1)
  const [, marker] = await collect()
  writeFileSync(join(folder, marker.name), marker.content)
  const { graph, summary } = await open()
  t.match(summary, [/^net.onnx trains 4 tensors/])
  t.equal((await collect(graph)).length, 2)
})

t.test('a model that is too large for one file travels with one data file', async t => {
  const folder = t.testdir()
  const graph = loadOnnx(normalized())
  const values = new Map([...feedsOf(graph, random(1))].slice(1).map(([name, { shape, data }]) => [name, floats(data, shape)]))
  const aside = { location: 'weights', above: 0, parts: [] as Uint8Array[] }
  writeFileSync(join(folder, 'net.onnx'), encodeGraph(graph, { values, aside }))
  writeFileSync(join(folder, 'weights'), Buffer.concat(aside.parts))
  t.equal((await bundleOnnx(join(folder, 'net.onnx'), { location: 'data' })).data, undefined)
  const { model, data } = await bundleOnnx(join(folder, 'net.onnx'), { location: 'data', above: 10 })
  mkdirSync(join(folder, 'job'))
  writeFileSync(join(folder, 'job', 'net.onnx'), model)
  writeFileSync(join(folder, 'job', 'data'), data!)
  t.same(Buffer.from(data!), readFileSync(join(folder, 'weights')))
  t.same((await openOnnx(join(folder, 'job', 'net.onnx'))).parameters, graph.parameters)
})
