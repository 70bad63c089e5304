import { create, fromBinary, toBinary } from '@bufbuild/protobuf'
import t, { type Test } from 'tap'
import { createRng } from '../../common/index.ts'
import { Emitter } from '../../models/graph/emitter.ts'
import { floats } from '../../models/graph/tensors.ts'
import { type Attribute, createGraph, type Graph } from '../../models/graph/types.ts'
import { exportModel, initialise, loadOnnx, parameterLayout } from '../../models/index.ts'
import { encodeGraph } from '../../models/onnx/encode.ts'
import {
  AttributeProtoSchema,
  FunctionProtoSchema,
  type ModelProto,
  ModelProtoSchema,
  NodeProtoSchema,
  OperatorSetIdProtoSchema
} from '../../models/onnx/pb/onnx_pb.ts'
import { trainingParts } from '../../models/training.ts'
import { InferenceSession, Tensor } from '../../training/platform/onnx-runtime.ts'
import { assertClose, normal, runOrt, uniform } from './reference/check.ts'
import { evaluate } from './reference/evaluate.ts'
import { type Ref, ref } from './reference/tensor.ts'
import { check, feedsOf, start } from './reference/training.ts'

interface Written {
  op: string
  inputs: Ref[]
  attributes: Record<string, Attribute>
  opset?: number
}

/** Builds a file with one node in the given operator set. Its first input is `data`, and the others are initializers. */
function file({ op, inputs, attributes, opset = 22 }: Written): Uint8Array {
  const graph = createGraph('old')
  graph.inputs.push('data')
  graph.types.set('data', { type: 'float32', shape: ['N', ...inputs[0].shape.slice(1)] })
  const e = new Emitter(graph)
  const names = inputs.slice(1).map((x, i) => e.constant(floats(x.data, x.shape), `w${i}`))
  graph.types.set('y', { type: 'float32', shape: inputs[0].shape.map((_, i) => `Y${i}`) })
  graph.nodes.push({ op, domain: '', name: 'node', inputs: ['data', ...names], outputs: ['y'], attributes })
  graph.outputs = ['y']
  const model = fromBinary(ModelProtoSchema, encodeGraph(graph, { values: graph.constants }))
  model.opsetImport[0].version = BigInt(opset)
  return toBinary(ModelProtoSchema, model)
}

t.test('scalar initializers from tf2onnx are constants and are not trained', t => {
  const model = fromBinary(ModelProtoSchema, file({ op: 'Mul', inputs: [ref([1, 2], [1, 2]), ref([], [1 / 127.5])], attributes: {} }))
  const trained = (producerName: string) => [...loadOnnx(toBinary(ModelProtoSchema, { ...model, producerName })).parameters.keys()]
  t.strictSame(trained('pytorch'), ['w0'])
  t.strictSame(trained('tf2onnx'), [])
  t.end()
})

/** Returns the loaded model's output in ONNX Runtime, and checks its training graph against the reference. */
async function ran(written: Written): Promise<{ y: Ref; graph: Graph }> {
  const graph = loadOnnx(file(written))
  const feeds = new Map([['data', written.inputs[0]]])
  written.inputs.slice(1).forEach((x, i) => {
    feeds.set(`w${i}`, x)
  })
  const y = (await runOrt(graph, feeds)).get('y')!
  const { train } = trainingParts(graph, { loss: 'mse' })
  feeds.set('labels', normal(createRng(4), y.shape))
  const [values, real] = [evaluate(train, feeds), await runOrt(train, feeds)]
  for (const output of train.outputs) assertClose(output, real.get(output)!, values.get(output)!, 1e-4)
  return { y, graph }
}

t.test('GroupNormalization in operator set 18 has one scale per group', async t => {
  const rng = createRng(1)
  const x = normal(rng, [2, 4, 3])
  const attributes = { num_groups: 2 }
  const old = await ran({ op: 'GroupNormalization', inputs: [x, ref([2], [1, 2]), ref([2], [0.5, 0])], attributes, opset: 18 })
  const each = await ran({ op: 'GroupNormalization', inputs: [x, ref([4], [1, 1, 2, 2]), ref([4], [0.5, 0.5, 0, 0])], attributes })
  assertClose('y', old.y, each.y, 1e-6)
  t.strictSame(
    [...old.graph.parameters.values()].map(p => p.shape),
    [[2], [2]],
    'and they are what is trained'
  )
})

t.test('Squeeze without axes keeps the batch dimension, even for one sample', async t => {
  const x = normal(createRng(7), [1, 3, 1, 1])
  t.strictSame((await ran({ op: 'Squeeze', inputs: [x], attributes: {}, opset: 13 })).y.shape, [1, 3])
  t.strictSame((await ran({ op: 'Squeeze', inputs: [ref([1, 3], x.data)], attributes: {} })).y.shape, [1, 3])
})

t.test('Resize by scales has the sizes that onnxruntime gives it: 7 for 0.7 of 10', async t => {
  const weight = normal(createRng(8), [7])
  const modes: Record<string, Attribute>[] = [{ mode: 'linear' }, { coordinate_transformation_mode: 'asymmetric', nearest_mode: 'floor' }]
  for (const attributes of modes) {
    const { graph, e } = start([1, 10], { weight })
    const y = e.op('Resize', ['data', '', e.constant(floats([1, 1, 0.7]))], attributes)
    graph.outputs = [e.op('Mul', [y, 'weight'], {}, 'y')]
    const values = new Map([['weight', { type: 'float32' as const, shape: [7], data: Float32Array.from(weight.data) }]])
    const loaded = loadOnnx(encodeGraph(graph, { values }))
    t.strictSame(loaded.types.get('y')!.shape, ['N', 1, 7])
    await check(loaded, feedsOf(loaded, createRng(9), 2))
  }
})

t.test("operators without a gradient keep the meaning that they have in the file's operator sets", async t => {
  const rng = createRng(10)
  const grid = () => uniform(rng, [2, 2, 2, 2], -0.9, 0.9)
  const cases: [string, Ref, Ref[], Record<string, Attribute>, number][] = [
    ['GridSample', normal(rng, [2, 1, 4, 4]), [grid()], {}, 16],
    ['GridSample', normal(rng, [2, 1, 4, 4]), [grid()], { mode: 'bicubic' }, 16],
    ['DFT', normal(rng, [2, 3, 4, 1]), [], {}, 17],
    ['DFT', normal(rng, [2, 3, 4, 1]), [], { axis: 2 }, 17]
  ]
  for (const [op, data, inputs, attributes, opset] of cases) {
    const run = async (bytes: Uint8Array) => {
      const session = await InferenceSession.create(bytes)
      const { y } = await session.run({ data: new Tensor('float32', Float32Array.from(data.data), data.shape) })
      await session.release()
      return ref([...y.dims], Float64Array.from(y.data as Float32Array))
    }
    const bytes = file({ op, inputs: [data, ...inputs], attributes, opset })
    const graph = loadOnnx(bytes)
    const layout = parameterLayout(graph)
    const arena = new Float32Array(layout.total)
    initialise(layout, 1, arena)
    assertClose(`${op} ${JSON.stringify(attributes)}`, await run(exportModel(graph, layout, arena)), await run(bytes), 1e-6)
  }
  const odd = file({ op: 'GridSample', inputs: [normal(rng, [2, 1, 4, 4]), grid()], attributes: { mode: 'constructor' }, opset: 16 })
  t.equal(loadOnnx(odd).nodes[0].attributes['mode'], 'constructor')
  const labels = fromBinary(ModelProtoSchema, file({ op: 'LabelEncoder', inputs: [ref([1, 2])], attributes: {} }))
  labels.graph!.node[0].domain = 'ai.onnx.ml'
  labels.opsetImport.push(create(OperatorSetIdProtoSchema, { domain: 'ai.onnx.ml', version: 2n }))
  const written = fromBinary(ModelProtoSchema, encodeGraph(loadOnnx(toBinary(ModelProtoSchema, labels))))
  t.strictSame(
    written.opsetImport.map(o => [o.domain, o.version]),
    [
      ['', 22n],
      ['ai.onnx.ml', 2n]
    ]
  )
})

t.test('ConvTranspose computes automatic padding as specified, even with strides larger than the kernel', async t => {
  const rng = createRng(2)
  for (const auto_pad of ['SAME_UPPER', 'SAME_LOWER']) {
    for (const [kernel, stride] of [
      [2, 3],
      [3, 2],
      [4, 2],
      [3, 1]
    ]) {
      const inputs = [normal(rng, [2, 2, 4, 3]), normal(rng, [2, 1, kernel, kernel])]
      const { y } = await ran({ op: 'ConvTranspose', inputs, attributes: { auto_pad, strides: [stride, stride] } })
      t.strictSame(y.shape, [2, 1, 4 * stride, 3 * stride], `${auto_pad} ${kernel} ${stride}`)
    }
  }
  const inputs = [normal(rng, [1, 2, 4, 4]), normal(rng, [2, 2, 3, 3])]
  const { y } = await ran({ op: 'ConvTranspose', inputs, attributes: { strides: [2, 2], output_shape: [8, 9] } })
  t.strictSame(y.shape, [1, 2, 8, 9])
})

async function sameEquation(t: Test, given: [string, number[], number[]], plain: [string, number[], number[]]): Promise<void> {
  const rng = createRng(3)
  const [x, w] = [normal(rng, given[1]), normal(rng, given[2])]
  const { y, graph } = await ran({ op: 'Einsum', inputs: [x, w], attributes: { equation: given[0] } })
  const spelt = { op: 'Einsum', inputs: [ref(plain[1], x.data), ref(plain[2], w.data)], attributes: { equation: plain[0] } }
  assertClose(given[0], y, (await ran(spelt)).y, 1e-5)
  t.notMatch(graph.nodes.at(-1)!.attributes['equation'], /\./)
}

t.test('the ellipsis of an Einsum is expanded and broadcasts', async t => {
  await sameEquation(t, ['...qd,...kd->...qk', [2, 3, 2, 4], [2, 3, 5, 4]], ['bhqd,bhkd->bhqk', [2, 3, 2, 4], [2, 3, 5, 4]])
  await sameEquation(t, ['...d,de->...e', [2, 3, 4], [4, 5]], ['btd,de->bte', [2, 3, 4], [4, 5]])
  await sameEquation(t, ['...ij,...jk', [2, 3, 4, 2], [1, 2, 3]], ['bhij,jk->bhik', [2, 3, 4, 2], [2, 3]])
  const wrong = (equation: string) =>
    loadOnnx(file({ op: 'Einsum', inputs: [normal(createRng(5), [2, 3]), ref([3])], attributes: { equation } }))
  t.throws(() => wrong('...abc,...c->...'), { name: 'MalformedError', message: /'node'.*more dimensions than operand 0/ })
  t.throws(() => wrong('...a...,a->a'), { name: 'MalformedError', message: /does not match 2 inputs/ })
})

/** data → Scaled (by w, slope 0.25) → Scaled (by w, the usual slope), where Scaled calls Bent. */
function withFunctions(change: (model: ModelProto) => void = () => {}): Uint8Array {
  const node = (opType: string, input: string[], output: string, attribute: { name: string; f?: number; refAttrName?: string }[] = []) => {
    const attributes = attribute.map(a => create(AttributeProtoSchema, { type: 1, ...a }))
    return create(NodeProtoSchema, {
      opType,
      domain: /^(Scaled|Bent)$/.test(opType) ? 'own' : '',
      input,
      output: [output],
      attribute: attributes
    })
  }
  const own = {
    domain: 'own',
    opsetImport: [
      { domain: '', version: 22n },
      { domain: 'own', version: 1n }
    ]
  }
  const slope = create(AttributeProtoSchema, { name: 'slope', type: 1, f: 0.5 })
  const graph = createGraph('functions')
  graph.inputs.push('data')
  graph.types.set('data', { type: 'float32', shape: ['N', 3] })
  const e = new Emitter(graph)
  e.constant(floats([1, -2, 3]), 'w')
  graph.outputs = [e.op('Mul', ['data', 'w'], {}, 'y')]
  const model = fromBinary(ModelProtoSchema, encodeGraph(graph, { values: graph.constants }))
  model.graph!.node = [node('Scaled', ['data', 'w'], 'a', [{ name: 'slope', f: 0.25 }]), node('Scaled', ['a', 'w'], 'y')]
  model.opsetImport.push(create(OperatorSetIdProtoSchema, { domain: 'own', version: 1n }))
  model.functions = [
    create(FunctionProtoSchema, {
      ...own,
      name: 'Scaled',
      input: ['x', 'by'],
      output: ['out'],
      attributeProto: [slope],
      node: [node('Mul', ['x', 'by'], 'a'), node('Bent', ['a'], 'out', [{ name: 'slope', refAttrName: 'slope' }])]
    }),
    create(FunctionProtoSchema, {
      ...own,
      name: 'Bent',
      input: ['x'],
      output: ['out'],
      attribute: ['slope'],
      node: [node('LeakyRelu', ['x'], 'out', [{ name: 'alpha', refAttrName: 'slope' }])]
    })
  ]
  change(model)
  return toBinary(ModelProtoSchema, model)
}

t.test('local functions are inlined and give the same results as in ONNX Runtime', async t => {
  const data = normal(createRng(6), [4, 3])
  const session = await InferenceSession.create(withFunctions())
  const { y } = await session.run({ data: new Tensor('float32', Float32Array.from(data.data), data.shape) })
  await session.release()
  const graph = loadOnnx(withFunctions())
  t.strictSame(
    graph.nodes.map(n => n.op),
    ['Mul', 'LeakyRelu', 'Mul', 'LeakyRelu']
  )
  const feeds = new Map([
    ['data', data],
    ['w', ref([3], [1, -2, 3])]
  ])
  assertClose('y', (await runOrt(graph, feeds)).get('y')!, ref([4, 3], Float64Array.from(y.data as Float32Array)), 1e-6)
  const refused = (change: (model: ModelProto) => void, message: RegExp) => t.throws(() => loadOnnx(withFunctions(change)), { message })
  refused(m => {
    m.functions[1].node[0].opType = 'Scaled'
    m.functions[1].node[0].domain = 'own'
  }, /function 'Scaled' calls itself/)
  refused(m => {
    m.functions[0].opsetImport[0].version = 18n
  }, /function 'Scaled' uses operator set 18, but the model uses 22/)
})
