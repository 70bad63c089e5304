import { create, toBinary } from '@bufbuild/protobuf'
import t from 'tap'
import { loadOnnx } from '../../models/index.ts'
import {
  type AttributeProto,
  AttributeProtoSchema,
  GraphProtoSchema,
  ModelProtoSchema,
  type NodeProto,
  NodeProtoSchema,
  OperatorSetIdProtoSchema,
  TensorProtoSchema,
  TensorShapeProto_DimensionSchema,
  TensorShapeProtoSchema,
  TypeProto_TensorSchema,
  TypeProtoSchema,
  ValueInfoProtoSchema
} from '../../models/onnx/pb/onnx_pb.ts'
import { trainingParts } from '../../models/training.ts'
import { runOrt } from './reference/check.ts'
import { ref } from './reference/tensor.ts'

const node = (opType: string, input: string[], output: string, attribute: AttributeProto[] = []) =>
  create(NodeProtoSchema, { opType, name: output, input, output: [output], attribute })
const tensor = (name: string, type: number, values: ArrayLike<number>, dims = [values.length]) => {
  const data =
    type === 7
      ? { int64Data: Array.from(values, BigInt) }
      : type === 1
        ? { floatData: [...Array.from(values)] }
        : { int32Data: [...Array.from(values)] }
  return create(TensorProtoSchema, { name, dataType: type, dims: dims.map(BigInt), ...data })
}
type Weight = ReturnType<typeof tensor>
const value = (name: string) => create(ValueInfoProtoSchema, { name })
const branch = (name: string, nodes: NodeProto[], output: string, initializer: Weight[] = []) =>
  create(AttributeProtoSchema, { name, type: 5, g: create(GraphProtoSchema, { node: nodes, output: [value(output)], initializer }) })

/** Builds a model from data [N, 1, 2] to y. A branch may read values from the outer graph. */
function file(nodes: NodeProto[], initializer: Weight[] = []): Uint8Array {
  const dim = [{ case: 'dimParam' as const, value: 'N' }, ...[1n, 2n].map(value => ({ case: 'dimValue' as const, value }))]
  const shape = create(TensorShapeProtoSchema, { dim: dim.map(value => create(TensorShapeProto_DimensionSchema, { value })) })
  const type = create(TypeProtoSchema, { value: { case: 'tensorType', value: create(TypeProto_TensorSchema, { elemType: 1, shape }) } })
  return toBinary(
    ModelProtoSchema,
    create(ModelProtoSchema, {
      opsetImport: [create(OperatorSetIdProtoSchema, { version: 17n })],
      graph: create(GraphProtoSchema, {
        node: nodes,
        initializer: [tensor('one', 7, [1]), tensor('w', 1, [1, 2, 3, 4], [2, 2]), ...initializer],
        input: [create(ValueInfoProtoSchema, { name: 'data', type })],
        output: [value('y')]
      })
    })
  )
}

const data = ref([2, 1, 2], [1, -2, 3, 4])

t.test('an If whose condition follows from shapes is replaced by the branch that it takes', async t => {
  const squeezed = branch('then_branch', [node('Squeeze', ['data', 'one'], 'x'), node('MatMul', ['x', 'w'], 'r')], 'r')
  // This is how PyTorch's older exporter writes squeeze(1). This branch would be invalid for the input.
  const kept = (inner: NodeProto[]) =>
    branch('else_branch', [...inner, node('MatMul', ['x', 'v'], 'r')], 'r', [tensor('v', 1, [1, 2, 3], [3, 1])])
  const size = [node('Shape', ['data'], 'shape'), node('Gather', ['shape', 'one'], 'size'), node('Equal', ['size', 'one'], 'is')]
  const graph = loadOnnx(file([...size, node('If', ['is'], 'y', [squeezed, kept([node('Identity', ['data'], 'x')])])]))
  t.strictSame([...graph.parameters.keys()], ['w'])
  t.notOk(graph.nodes.some(n => n.op === 'If' || n.op === 'Where'))
  const { train } = trainingParts(graph, { loss: 'mse' })
  const feeds = new Map([
    ['data', data],
    ['w', ref([2, 2], [1, 2, 3, 4])],
    ['labels', ref([2, 2], [0, 0, 0, 0])]
  ])
  t.strictSame([...(await runOrt(graph, feeds)).get('y')!.data], [-5, -6, 15, 22])
  t.ok((await runOrt(train, feeds)).get('gradient/w')!.data.every(Number.isFinite))
  // The same, with the branches swapped and nested.
  const inner = node('If', ['is'], 'z', [squeezed, branch('else_branch', [], 'data')])
  const half = [...size, node('If', ['is'], 'y', [kept([])])]
  t.throws(() => loadOnnx(file(half)), { name: 'MalformedError', message: /node If 'y': its then_branch is not a graph with 1 outputs/ })
  const turned = node('If', ['not'], 'y', [branch('then_branch', [node('Identity', ['w'], 'r')], 'r'), branch('else_branch', [inner], 'z')])
  t.strictSame([...(await runOrt(loadOnnx(file([...size, node('Not', ['is'], 'not'), turned])), feeds)).get('y')!.data], [-5, -6, 15, 22])
})

t.test('if the condition is only known at run time, both branches are computed and one is selected', async t => {
  const test = [node('ReduceSum', ['data'], 'sum'), node('Greater', ['sum', 'limit'], 'is')]
  const own = (name: string, factor: string) => branch(name, [node('MatMul', ['data', 'w'], 'x'), node('Mul', ['x', factor], 'r')], 'r')
  const limits = [tensor('limit', 1, [0], [1, 1, 1]), tensor('a', 1, [1]), tensor('b', 1, [10])]
  const graph = loadOnnx(file([...test, node('If', ['is'], 'y', [own('then_branch', 'a'), own('else_branch', 'b')])], limits))
  const { train } = trainingParts(graph, { loss: 'mse' })
  for (const [sign, results, a, b] of [
    [1, [-5, -6, 15, 22], true, false],
    [-1, [50, 60, -150, -220], false, true]
  ] as const) {
    const feeds = new Map([
      [
        'data',
        ref(
          data.shape,
          data.data.map(x => sign * x)
        )
      ],
      ['w', ref([2, 2], [1, 2, 3, 4])],
      ['limit', ref([1, 1, 1], [0])],
      ['a', ref([1], [1])],
      ['b', ref([1], [10])],
      ['labels', ref([2, 1, 2], [0, 0, 0, 0])]
    ])
    t.strictSame([...(await runOrt(graph, feeds)).get('y')!.data], results)
    const gradients = await runOrt(train, feeds)
    t.strictSame([gradients.get('gradient/a')!.data[0] !== 0, gradients.get('gradient/b')!.data[0] !== 0], [a, b])
  }
  const other = branch('else_branch', [node('Squeeze', ['data', 'one'], 'r')], 'r')
  t.throws(() => loadOnnx(file([...test, node('If', ['is'], 'y', [own('then_branch', 'a'), other])], limits)), {
    name: 'InvalidParametersError',
    message: /node If 'y': its condition is not known before the model runs, and its branches give float32 \[N, 1, 2\] and float32 \[N, 2\]/
  })
})
