/**
 * Trains an ONNX model of more than 2 GiB for one step, on another node than the one that it was submitted to, and checks the result.
 *
 * usage: npm run test:large-model
 *
 * It needs about 8 GB of memory and 25 GB in the folder for temporary files.
 */
import { stat, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import t from 'tap'
import { Emitter } from '../models/graph/emitter.ts'
import { createGraph, encodeGraph, openOnnx, type Tensor } from '../models/index.ts'
import { Cluster, ended } from '../test/processes/cluster.ts'

const WIDTH = 8000
const SIZES = [784, ...new Array<number>(10).fill(WIDTH), 10]

/** Writes a multilayer perceptron whose hidden layers start as the identity. */
async function writeModel(folder: string): Promise<void> {
  const graph = createGraph('large')
  graph.inputs.push('data')
  graph.types.set('data', { type: 'float32', shape: ['N', 784] })
  const e = new Emitter(graph)
  const values = new Map<string, Tensor>()
  let y = 'data'
  for (const [layer, columns] of SIZES.slice(1).entries()) {
    const data = new Float32Array(SIZES[layer]! * columns)
    for (let row = 0; row < SIZES[layer]!; row++) data[row * columns + (row % columns)] = 1
    values.set(`w${layer}`, { type: 'float32', shape: [SIZES[layer]!, columns], data })
    y = e.op('Tanh', [e.op('MatMul', [y, e.constant(values.get(`w${layer}`)!, `w${layer}`)])])
  }
  graph.outputs = [y]
  const aside = { location: 'weights.bin', above: 0, parts: [] as Uint8Array[] }
  await writeFile(join(folder, 'large.onnx'), encodeGraph(graph, { values, aside }))
  await writeFile(join(folder, aside.location), aside.parts)
}

t.setTimeout(1_800_000)
t.test('a model of more than 2 GiB travels with its job, trains, is exported and is tested', { timeout: 1_800_000 }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  await writeModel(cluster.folder)
  await cluster.join('submitter', ['--cpus', '0'])
  await cluster.join('trainer')
  const [model, out] = [join(cluster.folder, 'large.onnx'), join(cluster.folder, 'out')]
  const flags = ['--data', 'digits?train=4&test=4', '--batch', '4', '--steps', '1', '--lr', '1', '--momentum', '0', '--trainers', '1']
  const run = cluster.command(['train', '--node', join(cluster.folder, 'submitter'), '--model', model, ...flags, '--out', out])
  await ended(run.child)
  t.comment(run.output())
  t.equal(run.child.exitCode, 0)
  for (const file of ['model.onnx.data', 'model/large.onnx.data']) t.ok((await stat(join(out, file))).size > 2 ** 31, file)
  const { parameters } = await openOnnx(join(out, 'model.onnx'))
  t.equal(parameters.size, SIZES.length - 1)
  for (const { name, filler } of parameters.values()) {
    const changed = filler.type === 'given' && filler.values.some(value => value !== 0 && value !== 1)
    t.ok(changed, `${name} was trained`)
  }

  const tested = cluster.command(['test', out, '--node', join(cluster.folder, 'submitter')])
  await ended(tested.child)
  t.match([tested.child.exitCode, tested.output()], [0, /accuracy/], 'another node tests the result')
})
