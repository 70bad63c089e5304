// Compares whole models with PyTorch's autograd, using files that PyTorch exports.
import { mkdtemp, readdir, readFile, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import t from 'tap'
import { stateDict } from '../../../../inference/export/state-dict.ts'
import { openOnnx, readOnnxFile, trainingGraph } from '../../../../models/index.ts'
import { type Batch, differences, FUSED, type Recorded, step } from '../../fixtures/pytorch/autograd.ts'
import { findPython, runPython } from '../../support/programs.ts'

interface Expected extends Batch {
  loss: number
  gradients: Record<string, number[]>
}

const { path: python, skip } = findPython('torch', 'onnx', 'onnxscript')

t.test('the losses and gradients of whole models match PyTorch', { skip, timeout: 600_000 }, async t => {
  const folder = await mkdtemp(join(tmpdir(), 'gradmesh-pytorch-'))
  t.teardown(() => rm(folder, { recursive: true }))
  await runPython(python, new URL('../../fixtures/pytorch/models.py', import.meta.url), [folder])
  const files = (await readdir(folder)).filter(f => f.endsWith('.onnx'))
  t.ok(files.includes('resnet.onnx') && files.includes('resnet-newer.onnx'), 'both of PyTorch’s exporters were used')
  for (const [file, form] of files.flatMap(file => [{}, FUSED].map(form => [file, form] as const))) {
    const name = file.slice(0, -'.onnx'.length)
    const given = JSON.parse(await readFile(join(folder, `${name.replace('-newer', '')}.json`), 'utf8')) as Expected
    const graph = await openOnnx(join(folder, file), { sample: given.shape.slice(1) })
    const { loss, gradients } = await step(trainingGraph(graph, name === 'ending' ? { ...form, loss: 'output:loss' } : form), given)
    t.ok(Math.abs(loss - given.loss) <= 1e-5 * Math.abs(given.loss), `${name}: loss ${loss} is ${given.loss}`)
    for (const [parameter, expected] of Object.entries(given.gradients)) {
      const gradient = gradients.get(parameter)
      if (gradient === undefined) {
        t.fail(`${name}: '${parameter}' is no parameter of ${[...gradients.keys()].join(', ')}`)
        continue
      }
      const scale = Math.max(1, ...expected.map(Math.abs))
      let worst = 0
      expected.forEach((value, i) => {
        worst = Math.max(worst, Math.abs(gradient[i] - value))
      })
      t.ok(gradient.length === expected.length && worst <= 1e-4 * scale, `${name}, ${parameter}: ${worst} of ${scale}`)
    }
  }
})

t.test('a file from gradmesh.export trains as its module does, with either exporter', { skip, timeout: 600_000 }, async t => {
  const folder = t.testdir()
  await runPython(python, new URL('../../fixtures/pytorch/recorded.py', import.meta.url), [folder])
  for (const name of ['newer', 'older']) {
    const recorded: Recorded & { statistics: Record<string, number[]> } = JSON.parse(await readFile(join(folder, `${name}.json`), 'utf8'))
    const { graph, notes } = await readOnnxFile(join(folder, `${name}.onnx`))
    const training = trainingGraph(graph)
    t.same(await differences(training, recorded), { wrong: [], compared: 5, absent: [] }, name)
    t.same([graph.inputs, [...graph.frozen!].sort(), notes], [['ids'], ['fixed.bias', 'fixed.weight'], []])
    const keys = stateDict(await readFile(join(folder, `${name}.onnx`))).map(tensor => tensor.name)
    t.ok(keys.includes('words.weight') && keys.includes('head.weight'), 'the state_dict has both names of the tied weight')
    const { statistics } = await step(training, recorded)
    t.same([...statistics.keys()].sort(), Object.keys(recorded.statistics).sort())
    for (const [key, values] of statistics)
      t.ok(
        values.every((x, i) => Math.abs(x - recorded.statistics[key][i]) < 1e-5),
        `${name}: ${key}`
      )
  }
})
