// A training graph that is cut into stages gives the same gradients, starting with those of the last layers.

import t from 'tap'
import { Emitter } from '../../models/graph/emitter.ts'
import { createGraph, type Graph } from '../../models/graph/types.ts'
import { buildModel, initialise, type TrainingGraph, trainingGraph } from '../../models/index.ts'
import { bucketsOf } from '../../models/stages.ts'
import { channelBlockSize } from '../../training/engines/channel-block.ts'
import { InferenceSession, Tensor } from '../../training/platform/onnx-runtime.ts'

const options = { intraOpNumThreads: 1, interOpNumThreads: 1 }

function feedsOf({ inputs, layout, state }: TrainingGraph, batch: number): Record<string, Tensor> {
  const feeds: Record<string, Tensor> = {}
  for (const { total, parameters } of [layout, state]) {
    const arena = new Float32Array(total)
    initialise({ total, parameters }, 3, arena)
    for (const p of parameters) feeds[p.name] = new Tensor('float32', arena.subarray(p.offset, p.offset + p.size), p.shape)
  }
  const size = inputs.data.shape.reduce((a, b) => a * b, batch)
  const data = Float32Array.from({ length: size }, (_, i) => Math.sin(1.7 * i))
  feeds[inputs.data.name] = new Tensor('float32', data, [batch, ...inputs.data.shape])
  feeds[inputs.labels.name] = new Tensor(
    'int32',
    Int32Array.from({ length: batch }, (_, i) => i % 4),
    [batch]
  )
  if (inputs.samples !== undefined) feeds[inputs.samples.name] = new Tensor('int32', new Int32Array(batch).fill(7), [batch])
  return feeds
}

const run = async (graph: Uint8Array, feeds: Record<string, Tensor>) => {
  const session = await InferenceSession.create(graph, options)
  return session.run(Object.fromEntries(session.inputNames.map(name => [name, feeds[name]])))
}

/** data·w + (a + b): the gradients of a and b are one value. */
function shared(): Graph {
  const graph = createGraph('shared')
  graph.inputs.push('data')
  graph.types.set('data', { type: 'float32', shape: ['N', 1] })
  for (const [name, shape] of [
    ['w', [1, 4]],
    ['a', [4]],
    ['b', [4]]
  ] as const) {
    graph.parameters.set(name, { name, shape: [...shape], lrMult: 1, decayMult: 1, filler: { type: 'uniform', min: -1, max: 1 } })
    graph.types.set(name, { type: 'float32', shape: [...shape] })
  }
  const e = new Emitter(graph)
  graph.outputs.push(e.op('Add', [e.op('MatMul', ['data', 'w']), e.op('Add', ['a', 'b'])]))
  return graph
}

t.test('stages give bit-identical results, in the order of their buckets', async t => {
  for (const [name, graph, block] of [
    ['a shared gradient', shared(), 1],
    ['mlp', buildModel('mlp', { shape: [1, 8, 8], classes: 4 }), 1],
    ['cifar10-quick', buildModel('cifar10-quick', { shape: [3, 16, 16], classes: 4 }), await channelBlockSize('cpu')],
    ['resnet20', buildModel('resnet20', { shape: [3, 16, 16], classes: 4 }), 1]
  ] as const) {
    const training = trainingGraph(graph, { stages: 3, block })
    const { stages = [], layout, outputs } = training
    t.ok(stages.length > 1 && stages.length <= 3, `${name} has ${stages.length} stages`)
    t.equal(stages.at(-1)!.from, 0)
    const feeds = feedsOf(training, 5)
    const whole = await run(training.train, feeds)
    const values = { ...feeds }
    let end = Number.POSITIVE_INFINITY
    for (const [i, { graph, from }] of stages.entries()) {
      const results = await run(graph, values)
      const own = layout.parameters.flatMap(({ offset }, p) => (offset >= from && offset < end ? [outputs.gradients[p]] : []))
      const first = [outputs.lossSum, outputs.denominator, outputs.correct, ...outputs.states]
      for (const output of i === 0 ? [...first, ...own] : own) {
        t.same(results[output].data, whole[output].data, `${name}, stage ${i + 1}: ${output}`)
      }
      Object.assign(values, results)
      end = from
    }
  }
})

t.test('buckets are whole tensors, and the largest is as small as it can be', async t => {
  const layout = (...sizes: number[]) => {
    let total = 0
    const parameters = sizes.map((size, i) => {
      const offset = total
      total += size
      return { name: `p${i}`, shape: [size], size, offset, lrMult: 1, decayMult: 1, filler: { type: 'constant' as const, value: 0 } }
    })
    return { total, parameters }
  }
  t.same(bucketsOf(layout(10, 10, 10, 10), 2), [20, 0])
  t.same(bucketsOf(layout(1, 1, 1, 100, 5), 2), [103, 0])
  t.same(bucketsOf(layout(100, 1, 1, 1), 3), [100, 0], 'no more than help')
  t.same(bucketsOf(layout(7), 4), [0])
})
