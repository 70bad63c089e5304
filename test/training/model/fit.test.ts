// Tests that settings with which a run cannot resume are refused before it starts.
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import t from 'tap'
import { writeSafetensors } from '../../../training/checkpoint/safetensors.ts'
import { checkCheckpoint } from '../../../training/job/prepare/check-checkpoint.ts'
import { createOptimizer, type OptimizerSpec } from '../../../training/optimizers/index.ts'
import { network } from './network.ts'
import { openEngine } from './open.ts'

const folder = t.testdir()
await writeFile(join(folder, 'net.onnx'), network())
const open = (freeze: string[] = []) =>
  openEngine({ spec: { model: 'net.onnx', freeze }, data: { shape: [1, 28, 28], classes: 10 } }, folder)
const opened = await open()

async function saved(optimizer: OptimizerSpec): Promise<void> {
  const { layout } = opened
  const state = new Float32Array(createOptimizer(optimizer, layout).stateFloats)
  await writeSafetensors(join(folder, 'state.safetensors'), [
    ...layout.parameters.map(({ name, shape, size }) => ({ name, shape, data: new Float32Array(size) })),
    { name: '@optimizer', shape: [state.length], data: state }
  ])
  await writeFile(join(folder, 'manifest.json'), JSON.stringify({ step: 1, epoch: 0, position: 8, optimizer }))
}

t.test("an optimizer's state is resumed only if its units match", async t => {
  const goesOn = (optimizer: OptimizerSpec) => t.resolves(checkCheckpoint({ folder, optimizer }, opened))
  const refused = (optimizer: OptimizerSpec, message: RegExp) =>
    t.rejects(checkCheckpoint({ folder, optimizer }, opened), { name: 'InvalidParametersError', message })
  await saved({ name: 'sgd', momentum: 0.9 })
  await goesOn({ name: 'sgd', momentum: 0.5, nesterov: true, form: 'pytorch' })
  await refused({ name: 'sgd', momentum: 0.9, form: 'caffe' }, /state is momentum \(sgd\).* would be momentum with rate \(sgd\)/)
  await refused({ name: 'lars' }, /momentum with rate \(lars\)/)
  await saved({ name: 'sgd', momentum: 0.9, form: 'caffe' })
  await goesOn({ name: 'lars' })
  await saved({ name: 'adagrad' })
  await refused({ name: 'rmsprop' }, /state is sum of squares \(adagrad\).* would be square \(rmsprop\)/)
})

t.test('trained parameters cannot be frozen at their initial values', async t => {
  const optimizer: OptimizerSpec = { name: 'sgd' }
  await saved(optimizer)
  await t.resolves(checkCheckpoint({ folder, optimizer }, opened))
  await t.rejects(checkCheckpoint({ folder, optimizer }, await open(['conv.*'])), {
    name: 'InvalidParametersError',
    message: /'conv\.w' was trained in this run, and freezing it would reset it/
  })
})
