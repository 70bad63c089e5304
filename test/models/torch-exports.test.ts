// Graphs that are built in the test, in the forms that PyTorch's newer exporter (torch.onnx.export(…, dynamo=True)) produces.
import { create, fromBinary, toBinary } from '@bufbuild/protobuf'
import t, { type Test } from 'tap'
import { createRng } from '../../common/index.ts'
import { float } from '../../models/graph/attributes.ts'
import { Emitter } from '../../models/graph/emitter.ts'
import { floats } from '../../models/graph/tensors.ts'
import { createGraph, type Graph, type Tensor } from '../../models/graph/types.ts'
import { loadOnnx } from '../../models/index.ts'
import { encodeGraph } from '../../models/onnx/encode.ts'
import { readOnnx } from '../../models/onnx/load.ts'
import { ModelProtoSchema, StringStringEntryProtoSchema, ValueInfoProtoSchema } from '../../models/onnx/pb/onnx_pb.ts'
import { trainingParts } from '../../models/training.ts'
import { assertClose, normal, runOrt } from './reference/check.ts'
import { ref } from './reference/tensor.ts'

const rng = createRng(5)
const random = (...shape: number[]): Tensor => floats(Array.from(normal(rng, shape).data), shape)

/**
 * Builds a file from a graph, with its `initializers` as constants and with the exporter's metadata about the module.
 *
 * @param origins - the names that each constant-folded initializer was computed from
 */
function file(
  initializers: Record<string, Tensor>,
  signature: string | undefined,
  build: (e: Emitter) => string,
  origins: Record<string, string> = {}
): Uint8Array {
  const graph: Graph = createGraph('main_graph')
  graph.inputs.push('data')
  graph.types.set('data', { type: 'float32', shape: ['batch', 2, 5, 5] })
  const e = new Emitter(graph)
  const values = new Map(Object.entries(initializers))
  for (const [name, tensor] of values) e.constant(tensor, name)
  graph.outputs = [build(e)]
  const model = fromBinary(ModelProtoSchema, encodeGraph(graph, { values }))
  model.opsetImport[0].version = 18n
  if (signature !== undefined) {
    const key = 'pkg.torch.export.ExportedProgram.graph_signature'
    model.graph!.metadataProps.push(create(StringStringEntryProtoSchema, { key, value: signature }))
  }
  for (const [name, value] of Object.entries(origins)) {
    const metadataProps = [create(StringStringEntryProtoSchema, { key: 'pkg.onnxscript.optimizer.folded_from', value })]
    model.graph!.valueInfo.push(create(ValueInfoProtoSchema, { name, metadataProps }))
  }
  return toBinary(ModelProtoSchema, model)
}

/** Asserts that both models have the same loss and gradients. */
async function alike(t: Test, plain: Graph, exported: Graph, initializers: Record<string, Tensor>): Promise<void> {
  const feeds = new Map([
    ['data', normal(rng, [3, 2, 5, 5])],
    ['labels', ref([3], [0, 3, 1])]
  ])
  for (const [name, { shape, data }] of Object.entries(initializers)) feeds.set(name, ref(shape, Float64Array.from(data as Float32Array)))
  const expected = await runOrt(trainingParts(plain).train, feeds)
  const found = await runOrt(trainingParts(exported).train, feeds)
  t.equal(found.size, expected.size)
  for (const [name, value] of expected) assertClose(name, found.get(name)!, value, 1e-6)
}

const signatures = {
  'since 2.9': `
# inputs
p_fc_weight: PARAMETER target='fc.weight'
p_fc_bias: PARAMETER target='fc.bias'
p_gain: PARAMETER target='gain'
b_places: BUFFER target='places' persistent=True
c_lifted_tensor_0: CONSTANT_TENSOR target='lifted_tensor_0'
input: USER_INPUT

# outputs
add: BUFFER_MUTATION target='places'
linear: USER_OUTPUT`,
  'before it':
    "ExportGraphSignature(input_specs=[InputSpec(kind=<InputKind.PARAMETER: 2>, arg=TensorArgument(name='p_fc_weight'), target='fc.weight', persistent=None), " +
    "InputSpec(kind=<InputKind.PARAMETER: 2>, arg=TensorArgument(name='p_fc_bias'), target='fc.bias', persistent=None), " +
    "InputSpec(kind=<InputKind.PARAMETER: 2>, arg=TensorArgument(name='p_gain'), target='gain', persistent=None), " +
    "InputSpec(kind=<InputKind.BUFFER: 3>, arg=TensorArgument(name='b_places'), target='places', persistent=True), " +
    "InputSpec(kind=<InputKind.CONSTANT_TENSOR: 4>, arg=TensorArgument(name='c_lifted_tensor_0'), target='lifted_tensor_0', persistent=None), " +
    "InputSpec(kind=<InputKind.USER_INPUT: 1>, arg=TensorArgument(name='input'), target=None, persistent=None)], output_specs=[])"
}

for (const [version, signature] of Object.entries(signatures)) {
  t.test(
    `in an optimized export, the module's parameters are trained, but not its buffers or the exporter's constants (PyTorch ${version})`,
    t => {
      const initializers = {
        'fc.bias': random(3),
        gain: random(),
        places: random(2, 5, 5),
        lifted_tensor_0: random(2, 1, 1),
        // The constant-folded transpose of fc.weight, and the √2 of a GELU.
        val_3: random(50, 3),
        val_7: floats([Math.SQRT2], [])
      }
      const build = (e: Emitter) => {
        const placed = e.op('Mul', [e.op('Add', ['data', 'places']), 'lifted_tensor_0'])
        const flat = e.op('Reshape', [e.op('Mul', [placed, 'gain']), e.ints([-1, 50])], { allowzero: 1 })
        const linear = e.op('Add', [e.op('MatMul', [flat, 'val_3']), 'fc.bias'])
        return e.op('Div', [linear, 'val_7'], {}, 'scores')
      }
      const trained = (s: string | undefined) => [...loadOnnx(file(initializers, s, build)).parameters.keys()].sort()
      t.strictSame(trained(signature), ['fc.bias', 'gain', 'val_3'])
      t.strictSame(trained(undefined), Object.keys(initializers).sort(), 'a file that says nothing of them has weights only')
      t.end()
    }
  )
}

const scaled = {
  initializers: { 'fc.weight': random(3, 50), 'fc.bias': random(3), val_1: random(2, 1, 1), val_2: random(2, 1, 1) },
  build: (e: Emitter) => {
    const scaled = e.op('Add', [e.op('Mul', ['data', 'val_1']), 'val_2'])
    return e.op('Gemm', [e.op('Flatten', [scaled]), 'fc.weight', 'fc.bias'], { transB: 1 }, 'scores')
  }
}

t.test('a constant-folded initializer is trained if the metadata traces it to a parameter', t => {
  const origins = { val_1: "['gain', 'val_0']", val_2: "['val_0']" }
  const graph = loadOnnx(file(scaled.initializers, signatures['since 2.9'], scaled.build, origins))
  t.strictSame([...graph.parameters.keys()].sort(), ['fc.bias', 'fc.weight', 'gain.folded'])
  t.end()
})

t.test('parameters that the exporter merged into others without a trace are reported', t => {
  const notes = (signature: string | undefined, origins = {}) => readOnnx(file(scaled.initializers, signature, scaled.build, origins)).notes
  t.same(notes(undefined), [])
  t.same(notes(signatures['since 2.9'], { val_1: "['gain']" }), [])
  const [note, ...more] = notes(signatures['since 2.9'])
  t.match(note, /lacks 'gain' of its PyTorch module.*gradmesh\.export/)
  t.same(more, [])
  t.end()
})

t.test('any signature is parsed in linear time', t => {
  const hostile = ['A', "A: 1>, arg=x(name='", "A target='", 'A: 1', "A: 1>, arg=x(name='',)", ' ', "'", 'PARAMETER target=']
  for (const part of hostile) {
    const text = part.repeat(2_000_000 / part.length)
    const graph = loadOnnx(file(scaled.initializers, text, scaled.build, { val_1: text }))
    t.ok(graph.parameters.size <= 4, JSON.stringify(part))
  }
  t.end()
})

const splits: Record<string, { size: (e: Emitter) => string[]; keepdims: number }> = {
  'of one size': { size: e => [e.int(1)], keepdims: 1 },
  'of given sizes': { size: e => [e.ints([1, 1])], keepdims: 0 },
  'of one element': { size: () => [], keepdims: 0 }
}
for (const [kind, { size, keepdims }] of Object.entries(splits)) {
  t.test(`a split into a sequence of pieces ${kind} trains as a split`, async t => {
    const initializers = { 'fc.weight': random(4, 25) }
    const head = (e: Emitter, [x, y]: string[]) =>
      e.op('Gemm', [e.op('Flatten', [e.op('Mul', [x, e.op('Tanh', [y])])]), 'fc.weight'], { transB: 1 }, 'scores')
    const plain = loadOnnx(file(initializers, undefined, e => head(e, e.ops('Split', ['data', e.ints([1, 1])], { axis: 1 }, 2))))
    const exported = loadOnnx(
      file(initializers, undefined, e => {
        const write = (op: string, inputs: string[], output: string, attributes = {}) => {
          e.graph.nodes.push({ op, domain: '', name: output, inputs, outputs: [output], attributes })
          e.graph.types.set(output, { type: 'float32', shape: ['batch', 1, 5, 5] })
          return output
        }
        const pieces = write('SplitToSequence', ['data', ...size(e)], 'pieces', { axis: 1, keepdims })
        return head(
          e,
          [0, 1].map(i => write('SequenceAt', [pieces, e.int(i)], `piece_${i}`))
        )
      })
    )
    t.equal(exported.types.get('piece_1')!.shape.length, kind === 'of one element' ? 3 : 4)
    await alike(t, plain, exported, initializers)
  })
}

t.test('an export that was not optimised trains as the plain graph does', async t => {
  const initializers = { 'conv.weight': random(3, 2, 3, 3), 'fc.weight': random(4, 27) }
  const head = (e: Emitter, x: string) => e.op('Gemm', [e.op('Flatten', [e.op('Relu', [x])]), 'fc.weight'], { transB: 1 }, 'scores')
  const plain = loadOnnx(file(initializers, undefined, e => head(e, e.op('Conv', ['data', 'conv.weight']))))
  const exported = loadOnnx(
    file(initializers, signatures['since 2.9'].replace('fc.bias', 'conv.weight'), e => {
      const outputs = e.op('Expand', [e.op('Shape', ['conv.weight'], { start: 0, end: 1 }), e.ints([1])])
      // A value that is read only for its type depends on a parameter.
      const hidden = e.op('Mul', ['data', e.op('ReduceMax', ['conv.weight'], { keepdims: 0 })])
      const zeros = e.op('Expand', [e.op('CastLike', [e.constant(floats([0], [])), hidden]), outputs])
      return head(e, e.op('Conv', ['data', 'conv.weight', zeros]))
    })
  )
  await alike(t, plain, exported, initializers)
})

const constantNode = (e: Emitter, value: number) => {
  const output = e.fresh('Constant')
  e.graph.nodes.push({ op: 'Constant', domain: '', name: output, inputs: [], outputs: [output], attributes: { value_float: float(value) } })
  e.graph.types.set(output, { type: 'float32', shape: [] })
  return output
}

/** The ways in which different exporters and libraries write "keep x or drop it". */
const dropPaths: Record<string, (e: Emitter, x: string, like: string) => string> = {
  'the older exporter': (e, x, like) => {
    const kept = e.constant(floats([0.8], []))
    const drawn = e.op('Cast', [e.op('Less', [e.op('RandomUniformLike', [like]), kept])], { to: 1 })
    return e.op('Mul', [x, e.op('Div', [drawn, kept])])
  },
  'the newer exporter': (e, x, like) => {
    const draw = e.op('RandomUniformLike', [like])
    const drawn = e.op('CastLike', [e.op('Less', [draw, e.op('CastLike', [constantNode(e, 0.8), draw])]), like])
    return e.op('Mul', [x, e.op('Div', [drawn, e.op('CastLike', [constantNode(e, 0.8), drawn])])])
  },
  'a sum that is rounded down': (e, x, like) => {
    const kept = e.constant(floats([0.8], []))
    return e.op('Mul', [e.op('Div', [x, kept]), e.op('Floor', [e.op('Add', [e.op('RandomUniformLike', [like]), kept])])])
  }
}
for (const [form, dropPath] of Object.entries(dropPaths))
  t.test(`stochastic depth drops branches only in training: ${form}`, async t => {
    const initializers = { 'fc.weight': random(4, 50) }
    const head = (e: Emitter, x: string) => e.op('Gemm', [e.op('Flatten', [x]), 'fc.weight'], { transB: 1 }, 'scores')
    const graph = loadOnnx(
      file(initializers, undefined, e => {
        const like = e.op('ReduceMean', ['data', e.ints([1, 2, 3])], { keepdims: 1 })
        return head(e, e.op('Add', ['data', dropPath(e, e.op('Tanh', ['data']), like)]))
      })
    )
    const ops = graph.nodes.map(node => node.op)
    t.notOk(ops.includes('RandomUniformLike'))
    t.ok(ops.includes('Dropout'))
    const feeds = new Map([
      ['data', normal(rng, [3, 2, 5, 5])],
      ['labels', ref([3], [0, 3, 1])],
      ['fc.weight', ref([4, 50], Float64Array.from(initializers['fc.weight'].data as Float32Array))]
    ])
    const { evaluate, train } = trainingParts(graph)
    const plain = loadOnnx(file(initializers, undefined, e => head(e, e.op('Add', ['data', e.op('Tanh', ['data'])]))))
    const expected = await runOrt(trainingParts(plain).evaluate, feeds)
    const found = await runOrt(evaluate, feeds)
    for (const [name, value] of expected) assertClose(name, found.get(name)!, value, 1e-6)
    t.ok(train.inputs.includes('samples'), 'in training it depends on the sample')
  })

t.test('sizes that an exporter computes from constants are known statically', t => {
  const weights = { 'fc.weight': random(4, 200) }
  const head = (e: Emitter, x: string) => e.op('Gemm', [e.op('Flatten', [x]), 'fc.weight'], { transB: 1 }, 'scores')
  // interpolate(scale_factor=2)
  const scales = (e: Emitter) => e.op('Concat', [e.constant(floats([1, 1], [2])), e.constant(floats([2, 2], [2]))], { axis: 0 })
  const resized = loadOnnx(file(weights, undefined, e => head(e, e.op('Resize', ['data', '', scales(e)], { mode: 'nearest' }))))
  t.ok(trainingParts(resized))
  // pad: converts pairs that start at the last dimension into all begin pads followed by all end pads.
  const padded = loadOnnx(
    file({ 'fc.weight': random(4, 2 * 7 * 8) }, undefined, e => {
      const pairs = e.op('Reshape', [e.op('Concat', [e.ints([1, 2, 1, 1]), e.ints([0, 0, 0, 0])], { axis: 0 }), e.ints([-1, 2])])
      const turned = e.op('Slice', [pairs, e.ints([-1]), e.ints([-(2 ** 40)]), e.ints([0]), e.ints([-1])])
      const pads = e.op('Cast', [e.op('Reshape', [e.op('Transpose', [turned], { perm: [1, 0] }), e.ints([-1])])], { to: 7 })
      return head(e, e.op('Pad', ['data', pads], { mode: 'reflect' }))
    })
  )
  t.ok(trainingParts(padded))
  // TensorFlow's padding, max((⌈n / s⌉ − 1)·s + k − n, 0), in floats: here 2 for 5 elements, a stride of 2 and a window of 3
  const same = loadOnnx(
    file({ 'conv.weight': random(2, 1, 3, 3), 'fc.weight': random(4, 18) }, undefined, e => {
      const number = (value: number) => e.constant(floats([value], []))
      const size = e.op('Cast', [e.op('Gather', [e.op('Shape', ['data']), e.int(2)])], { to: 1 })
      const steps = e.op('Sub', [e.op('Ceil', [e.op('Div', [size, number(2)])]), number(1)])
      const missing = e.op('Sub', [e.op('Add', [e.op('Mul', [steps, number(2)]), number(3)]), size])
      const all = e.op('Clip', [missing, number(0)])
      const before = e.op('Floor', [e.op('Div', [all, number(2)])])
      const [begin, end] = [before, e.op('Sub', [all, before])].map(x => e.op('Unsqueeze', [e.op('Cast', [x], { to: 7 }), e.ints([0])]))
      const pads = e.op('Concat', [e.ints([0, 0]), begin, begin, e.ints([0, 0]), end, end], { axis: 0 })
      return head(e, e.op('Conv', [e.op('Pad', ['data', pads]), 'conv.weight'], { group: 2, strides: [2, 2] }))
    })
  )
  t.ok(trainingParts(same))
  // unflatten(-1, (2, 5)) computes its dimension as (-1 + rank) mod rank.
  const parted = loadOnnx(
    file({ 'fc.weight': random(4, 50) }, undefined, e => {
      const at = e.op('Mod', [e.op('Add', [e.ints([-1]), e.ints([4])]), e.ints([4])])
      const before = e.op('Slice', [e.op('Shape', ['data']), e.ints([0]), at])
      return head(e, e.op('Reshape', ['data', e.op('Concat', [before, e.ints([1, 5])], { axis: 0 })]))
    })
  )
  t.ok(trainingParts(parted))
  t.end()
})
