import { fromBinary, toBinary } from '@bufbuild/protobuf'
import t, { type Test } from 'tap'
import { createRng } from '../../common/index.ts'
import type { DataType, Tensor } from '../../models/graph/types.ts'
import { loadOnnx } from '../../models/index.ts'
import { encodeGraph } from '../../models/onnx/encode.ts'
import { ModelProtoSchema } from '../../models/onnx/pb/onnx_pb.ts'
import { trainingParts } from '../../models/training.ts'
import { normal, runOrt } from './reference/check.ts'
import { ref } from './reference/tensor.ts'
import { start } from './reference/training.ts'

/** The values 1, −2, 0.5, 0 and the smallest positive number, in each type. */
const weights: Record<string, Tensor> = {
  float16: { type: 'float16', shape: [5], data: Uint16Array.of(0x3c00, 0xc000, 0x3800, 0, 1) },
  bfloat16: { type: 'bfloat16', shape: [5], data: Uint16Array.of(0x3f80, 0xc000, 0x3f00, 0, 1) },
  float64: { type: 'float64', shape: [5], data: Float64Array.of(1, -2, 0.5, 0, 2 ** -30) }
}
const least: Record<string, number> = { float16: 2 ** -24, bfloat16: 2 ** -133, float64: 2 ** -30 }

/** Builds a file with weights of the given type, which are optionally cast to float32 before use. */
function file(type: DataType, cast: boolean): Uint8Array {
  const { graph, e } = start([5], {})
  e.constant(weights[type], 'w')
  const x = cast ? 'data' : e.op('Cast', ['data'], { to: type === 'float64' ? 11 : 10 })
  const y = e.op('Mul', [x, cast ? e.op('Cast', ['w'], { to: 1 }) : 'w'])
  graph.outputs = [e.op('Cast', [y], { to: 1 }, 'y')]
  return encodeGraph(graph, { values: graph.constants })
}

async function trains(t: Test, bytes: Uint8Array, type: string): Promise<void> {
  const graph = loadOnnx(bytes)
  const { filler } = graph.parameters.get('w')!
  t.strictSame(filler, { type: 'given', values: Float32Array.of(1, -2, 0.5, 0, least[type]) })
  const { train } = trainingParts(graph, { loss: 'mse' })
  const data = normal(createRng(1), [1, 5])
  const feeds = new Map([
    ['data', data],
    ['labels', ref([1, 5])],
    ['w', ref([5], [1, -2, 0.5, 0, 0])]
  ])
  const gradient = (await runOrt(train, feeds)).get('gradient/w')!.data
  const expected = [1, -2, 0.5, 0, 0].map((w, i) => (2 / 5) * w * data.data[i] ** 2)
  t.ok(
    expected.every((g, i) => Math.abs(g - gradient[i]) < 1e-5),
    `${gradient}`
  )
}

for (const type of ['float16', 'bfloat16', 'float64'] as const) {
  t.test(`weights in ${type} that are cast before use are trained in float32`, async t => {
    await trains(t, file(type, true), type)
  })
}

t.test('gradients flow through a part of the model that computes in double precision', async t => {
  await trains(t, file('float64', false), 'float64')
})

t.test('a model whose scores are in double precision is trained with any loss', async t => {
  for (const loss of ['softmax-ce', 'bce', 'mse', 'l1', 'huber'] as const) {
    const { graph, e } = start([5], {})
    e.constant(weights['float64'], 'w')
    graph.outputs = [e.op('Mul', [e.op('Cast', ['data'], { to: 11 }), 'w'], {}, 'y')]
    const { train } = trainingParts(loadOnnx(encodeGraph(graph, { values: graph.constants })), { loss })
    const labels = loss === 'softmax-ce' ? ref([1]) : ref([1, 5])
    const feeds = new Map([
      ['data', normal(createRng(1), [1, 5])],
      ['labels', labels],
      ['w', ref([5], [1, -2, 0.5, 0, 0])]
    ])
    const gradient = (await runOrt(train, feeds)).get('gradient/w')!.data
    t.ok(gradient.every(Number.isFinite) && gradient.some(g => g !== 0), `${loss}: ${gradient}`)
  }
})

t.test('a model that computes in half precision is refused by name, unless the weights there are frozen', async t => {
  const graph = loadOnnx(file('float16', false), { name: 'half.onnx' })
  t.throws(() => trainingParts(graph, { loss: 'mse' }), {
    name: 'InvalidParametersError',
    message: /operator Cast 'w\/float16' computes in float16.*; freeze the parameters that feed it \('w'\) or convert the model to float32/
  })
  t.throws(() => trainingParts(graph, { loss: 'mse', freeze: ['w'] }), { message: /every parameter is frozen/ })
})

t.test('quantization between a parameter and the loss is rejected by name, and its scales are not weights', async t => {
  const { graph, e } = start([2], {})
  e.constant({ type: 'float32', shape: [2, 2], data: Float32Array.of(1, 2, 3, 4) }, 'w1')
  e.constant({ type: 'float32', shape: [2, 2], data: Float32Array.of(1, 2, 3, 4) }, 'w2')
  e.constant({ type: 'float32', shape: [], data: Float32Array.of(0.5) }, 'scale')
  const quantised = (op: string, input: string, output: string, type: DataType) => {
    graph.nodes.push({ op, domain: '', name: op, inputs: [input, 'scale'], outputs: [output], attributes: {} })
    graph.types.set(output, { type, shape: ['N', 2] })
  }
  quantised('QuantizeLinear', e.op('MatMul', ['data', 'w1']), 'q', 'uint8')
  quantised('DequantizeLinear', 'q', 'x', 'float32')
  graph.outputs = [e.op('MatMul', ['x', 'w2'], {}, 'y'), 'q', 'x']
  const model = fromBinary(ModelProtoSchema, encodeGraph(graph, { values: graph.constants }))
  model.graph!.valueInfo = model.graph!.output.splice(1)
  const loaded = loadOnnx(toBinary(ModelProtoSchema, model))
  t.strictSame([...loaded.parameters.keys()], ['w1', 'w2'])
  t.throws(() => trainingParts(loaded, { loss: 'mse' }), {
    name: 'InvalidParametersError',
    message: /operator QuantizeLinear 'QuantizeLinear' has no gradient rule; freeze the parameters that feed it \('w1'\)/
  })
  t.strictSame(trainingParts(loaded, { loss: 'mse', freeze: ['w1'] }).outputs.gradients, ['gradient/w2'])
})
