// runs long
// Fuzzes the structure of models. Each one is either still valid, or is rejected with a one-line error that names the file. Set
// GRADMESH_FUZZ_RUNS=5000 for a long run.
import { fromBinary, toBinary } from '@bufbuild/protobuf'
import t from 'tap'
import { createRng, GradmeshError, type Rng } from '../../common/index.ts'
import { differentiable } from '../../models/gradients/table.ts'
import { buildModel, exportModel, type Graph, layers, loadOnnx, parameterLayout, trainingGraph } from '../../models/index.ts'
import { type GraphProto, ModelProtoSchema } from '../../models/onnx/pb/onnx_pb.ts'
import { testSeed } from '../seed.ts'

const seed = String(testSeed())
const runs = Number(process.env['GRADMESH_FUZZ_RUNS'] ?? 150)
t.comment('seed', seed)

const ODD = [0n, 1n, -1n, 2n, -2n, 3n, 7n, 65_536n, 2n ** 31n, -(2n ** 31n), 2n ** 62n, 2n ** 63n - 1n, -(2n ** 63n)]

/** A small model with the same kinds of layers as AlexNet. */
const alexnet = layers('alexnet', [3, 15, 15])
  .convolution('conv1', { outputs: 4, kernel: 3, stride: 2, activation: 'relu' })
  .lrn('norm1', { size: 5 })
  .maxPool('pool1', { kernel: 3, stride: 2 })
  .convolution('conv2', { outputs: 4, kernel: 3, pad: 1, group: 2, activation: 'relu' })
  .maxPool('pool2', { kernel: 2 })
  .innerProduct('fc', { outputs: 8, activation: 'relu' })
  .dropout('drop', { ratio: 0.5 })
  .innerProduct('scores', { outputs: 4 })

function file(graph: Graph): Uint8Array {
  const layout = parameterLayout(graph)
  return exportModel(graph, layout, new Float32Array(layout.total))
}

/** Applies one mutation. */
function damage(graph: GraphProto, rng: Rng): void {
  const pick = <T>(list: T[]): T => list[rng.int(list.length)]
  const node = pick(graph.node)
  const values = [...graph.initializer.map(i => i.name), ...graph.node.flatMap(n => n.output), 'data', '']
  const some = <T>(list: T[], act: (at: number) => void) => list.length > 0 && act(rng.int(list.length))
  const kinds = [
    () =>
      some(node.attribute, at => {
        const a = node.attribute[at]
        if (a.ints.length > 0) a.ints[rng.int(a.ints.length)] = pick(ODD)
        else if (a.i !== undefined) a.i = pick(ODD)
        else if (a.f !== undefined) a.f = pick([0, -1, Number.NaN, Number.POSITIVE_INFINITY, 1e30])
        else if (a.t !== undefined) a.t.dims = [pick(ODD)]
      }),
    () => {
      node.opType = pick(rng.int(2) === 0 ? [...differentiable] : graph.node.map(n => n.opType))
    },
    () =>
      some(node.input, at => {
        node.input[at] = pick(values)
      }),
    () => some(node.input, at => node.input.splice(at, 1)),
    () => some(node.attribute, at => node.attribute.splice(at, 1)),
    () => node.output.push(`${pick(values)}x`),
    () => graph.node.splice(rng.int(graph.node.length), 1),
    () =>
      some(graph.initializer, at => {
        const { dims } = graph.initializer[at]
        if (dims.length > 0) dims[rng.int(dims.length)] = pick(ODD)
      }),
    () => {
      const constants = graph.node.flatMap(n => (n.opType === 'Constant' ? n.attribute.flatMap(a => a.t ?? []) : []))
      const numbers = constants.filter(i => i.dataType === 7 && (i.rawData?.byteLength ?? 0) >= 8)
      some(numbers, at => {
        const raw = numbers[at].rawData!
        new DataView(raw.buffer, raw.byteOffset).setBigInt64(8 * rng.int(raw.byteLength >> 3), pick(ODD), true)
      })
    },
    () => {
      const type = graph.input[0].type?.value
      if (type?.case === 'tensorType') type.value.shape?.dim.splice(rng.int(4), 1)
    }
  ]
  pick(kinds)()
}

t.test('a damaged model is rejected with a one-line error that names it, and never hangs or crashes', async t => {
  const whole = [
    buildModel('gpt-nano', { shape: [16], classes: 8 }),
    buildModel('char-lstm', { shape: [4], classes: 8 }),
    buildModel('resnet20', { shape: [3, 8, 8], classes: 4 }),
    buildModel('lenet', { shape: [1, 16, 16], classes: 4 }),
    alexnet.build('logits')
  ].map(file)
  const rng = createRng(seed)
  let sound = 0
  let slowest = 0
  for (let run = 0; run < runs; run++) {
    const file = fromBinary(ModelProtoSchema, whole[run % whole.length])
    for (let wounds = 1 + rng.int(2); wounds > 0; wounds--) damage(file.graph!, rng)
    let graph: ReturnType<typeof loadOnnx>
    const start = performance.now()
    try {
      graph = loadOnnx(toBinary(ModelProtoSchema, file), { name: 'x.onnx' })
    } catch (error) {
      if (!(error instanceof GradmeshError) || !/^x\.onnx: [^\n]+$/.test(error.message)) throw error
      continue
    }
    try {
      trainingGraph(graph)
      sound++
    } catch (error) {
      if (!(error instanceof GradmeshError) || error.message.includes('\n')) throw error
    }
    slowest = Math.max(slowest, performance.now() - start)
  }
  t.comment(`${sound} of ${runs} are models after all; the slowest took ${Math.round(slowest)} ms`)
  // The limit is a thousand times the normal duration, so only unbounded work can reach it.
  t.ok(slowest < 20_000)
})
