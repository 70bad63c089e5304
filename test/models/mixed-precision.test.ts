// The graphs for --precision and --deterministic. test/interop/integrations/models/precision.test.ts runs them on a software GPU.
import t from 'tap'
import { createRng } from '../../common/index.ts'
import { floats } from '../../models/graph/tensors.ts'
import type { Attribute, Graph } from '../../models/graph/types.ts'
import { buildModel, modelInput } from '../../models/index.ts'
import { type TrainingOptions, trainingParts } from '../../models/training.ts'
import { assertClose, normal, runOrt } from './reference/check.ts'
import { ref } from './reference/tensor.ts'
import { feedsOf, start } from './reference/training.ts'

const rng = createRng(1)
const PRODUCT = /MatMul|Gemm|Conv/
const MOVEMENT = /^(Cast|Reshape|Transpose|Slice|Concat|Split|Pad|Squeeze|Unsqueeze|Flatten|Identity|Shape|Size)$/

function zooGraph(name: string, options: TrainingOptions): Graph {
  return trainingParts(buildModel(name, modelInput(name)), { portable: true, ...options }).train
}

/** The operators that read a value of the given type. */
function readers({ nodes, types }: Graph, type: string): string[] {
  return [...new Set(nodes.filter(node => node.inputs.some(name => types.get(name)?.type === type)).map(node => node.op))].sort()
}

/** Checks that ONNX Runtime gives the same loss and gradients for the GPU's form of a graph as for the plain form. */
async function compare(graph: Graph, options: TrainingOptions, tolerance: number): Promise<Graph> {
  const feeds = feedsOf(graph, rng, 3)
  const [plain, changed] = [{}, { portable: true, ...options }].map(more => trainingParts(graph, { loss: 'mse', ...more }).train)
  const expected = await runOrt(plain, feeds)
  const found = await runOrt(changed, feeds.set('lossScale', ref([1], [8])))
  for (const output of plain.outputs) assertClose(output, found.get(output)!, expected.get(output)!, tolerance)
  return changed
}

t.test('in fp16, all products and convolutions compute in 16 bits, and the ends of the graph do not', async t => {
  for (const name of ['cifar10-quick', 'gpt-nano']) {
    const graph = zooGraph(name, { precision: 'fp16' })
    const wide = readers(graph, 'float32').filter(op => PRODUCT.test(op))
    const ends = new Set([...graph.parameters.keys(), ...graph.outputs].map(value => graph.types.get(value)!.type))
    t.same([wide, [...ends]], [[], ['float32']], name)
  }
})

t.test('activations stay in 16 bits, but not in sums, layer normalization or the loss', async t => {
  const narrow = (graph: Graph) => readers(graph, 'float16').filter(op => !PRODUCT.test(op) && !MOVEMENT.test(op))
  t.same(narrow(zooGraph('lenet', { precision: 'fp16' })), ['Greater', 'MaxPool', 'Relu', 'Where'])
  const gpt = zooGraph('gpt-nano', { precision: 'fp16' })
  t.same(narrow(gpt), ['Add', 'Erf', 'Exp', 'Gelu', 'Mul', 'Softmax', 'Sub', 'Where'])
  const softmaxes = gpt.nodes.filter(node => node.op === 'Softmax').map(node => gpt.types.get(node.outputs[0])!.type)
  t.same(softmaxes, ['float16', 'float16', 'float16', 'float32'], 'only the softmax of attention has 16 bits')
})

t.test("a model's own squares and the gradients of shared weights stay in float32", async t => {
  const { graph, e } = start([4], { w: normal(rng, [4, 4]) })
  const hidden = e.op('MatMul', [e.op('MatMul', ['data', 'w']), 'w'])
  graph.outputs = [e.op('Mul', [e.op('Mul', [hidden, hidden]), e.scalar(1e-3)])]
  const changed = await compare(graph, { precision: 'fp16' }, 1e-2)
  t.same(readers(changed, 'float16'), ['Cast', 'Gemm', 'MatMul'])
})

t.test('attention in 16 bits survives a row that is masked completely', async t => {
  const { graph, e } = start([2, 2], { w: normal(rng, [2, 2]) })
  const mask = e.op('Reshape', [e.constant(floats([0, -3e38, -3e38, -3e38], [4])), e.ints([2, 2])])
  const attention = e.op('Softmax', [e.op('Add', [e.op('MatMul', ['data', 'w']), mask])])
  graph.outputs = [e.op('MatMul', [attention, 'data'])]
  const { train } = trainingParts(graph, { loss: 'mse', portable: true, precision: 'fp16' })
  t.ok(readers(train, 'float16').includes('Softmax'))
  t.equal(train.nodes.filter(node => node.op === 'Max').length, 1, 'the mask is raised')
  const results = await runOrt(train, feedsOf(graph, rng, 3).set('lossScale', ref([1], [8])))
  t.ok([...results.values()].every(({ data }) => data.every(Number.isFinite)))
})

t.test('bf16 uses only the kernels that CUDA has, and needs no loss scale', async t => {
  const [pooling, plain] = ['lenet', 'resnet20'].map(name => zooGraph(name, { precision: 'bf16' }))
  const convolutions = (graph: Graph) => readers(graph, 'bfloat16').filter(op => /Conv|Pad/.test(op))
  t.same([convolutions(pooling), pooling.opset], [[], 21], 'max pooling keeps the opset in which Conv has no bfloat16')
  t.same([convolutions(plain), plain.opset], [['Conv'], 22])
  t.ok(readers(pooling, 'bfloat16').some(op => PRODUCT.test(op)))
  t.notOk(plain.inputs.includes('lossScale'))
})

t.test('a graph for a CPU stays in float32', async t => {
  t.same(readers(zooGraph('mlp', { precision: 'fp16', portable: false }), 'float16'), [])
})

t.test('the gradients of an fp16 graph come out unscaled', async t => {
  const { graph, e } = start([2, 5, 5], { w: normal(rng, [3, 2, 3, 3]), v: normal(rng, [3, 2]) })
  graph.outputs = [e.op('MatMul', [e.op('Tanh', [e.op('Conv', ['data', 'w'])]), 'v'])]
  await t.resolves(compare(graph, { precision: 'fp16' }, 1e-2))
})

t.test('a deterministic graph computes transposed convolutions as convolutions', async t => {
  const cases: [number[], Record<string, Attribute>][] = [
    [[4, 3], {}],
    [[4, 3], { strides: [2, 3], pads: [1, 0, 0, 2], output_padding: [1, 0], group: 2 }],
    [[4, 5], { strides: [2, 1], dilations: [2, 1], pads: [5, 2, 0, 2] }],
    [[5], { strides: [3] }]
  ]
  for (const [sizes, attributes] of cases) {
    const kernel = [3, 2].slice(0, sizes.length)
    const outputs = 3 * Number(attributes['group'] ?? 1)
    const { graph, e } = start([4, ...sizes], { w: normal(rng, [4, 3, ...kernel]), b: normal(rng, [outputs]) })
    graph.outputs = [e.op('ConvTranspose', ['data', 'w', 'b'], attributes)]
    const changed = await compare(graph, { deterministic: true }, 1e-5)
    t.notOk(readers(changed, 'float32').includes('ConvTranspose'), JSON.stringify(attributes))
  }
})

t.test('a deterministic graph sums the gradient of an embedding with a product', async t => {
  const { graph, e } = start([2, 3, 4], { table: normal(rng, [5, 4]) })
  const indices = e.op('Reshape', [e.ints([0, 4, -1, 2, 0, -5]), e.ints([2, 3])])
  graph.outputs = [e.op('Mul', ['data', e.op('Gather', ['table', indices])])]
  const changed = await compare(graph, { deterministic: true }, 1e-5)
  t.notOk(changed.nodes.some(node => node.op.startsWith('Scatter')))
})

t.test('a deterministic graph scatters the gradient of overlapping max pooling without additions', async t => {
  for (const attributes of [
    { strides: [2, 2], pads: [1, 1, 1, 1] },
    { strides: [1, 3], dilations: [2, 1] }
  ] as Record<string, Attribute>[]) {
    const { graph, e } = start([2, 7, 8], { w: normal(rng, [2, 7, 8]) })
    graph.outputs = [e.op('MaxPool', [e.op('Mul', ['data', 'w'])], { kernel_shape: [3, 3], ...attributes })]
    const changed = await compare(graph, { deterministic: true }, 1e-5)
    t.notOk(changed.nodes.some(node => 'reduction' in node.attributes))
  }
})

t.test('a model that needs atomic additions on a GPU is refused there, but not on a CPU', async t => {
  const { graph, e } = start([4], { w: normal(rng, [4]) })
  graph.outputs = [e.op('Gather', [e.op('Mul', ['data', 'w']), e.ints([0, 0, 3])], { axis: 1 })]
  const build = (portable: boolean) => () => trainingParts(graph, { loss: 'mse', deterministic: true, portable })
  t.throws(build(true), { exitCode: 2, message: /--deterministic cannot train this model on a GPU: operator .*Scatter/ })
  t.doesNotThrow(build(false))
})
