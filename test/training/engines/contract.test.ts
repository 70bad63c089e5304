// The contract that every engine must meet, checked on the ONNX engine and on the example.
import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { InvalidParametersError } from '../../../common/index.ts'
import { openDataset } from '../../../datasets/index.ts'
import softmax from '../../../examples/softmax-engine.ts'
import { realWorkload, simulate, strategyNamed } from '../../../experiments/simulator/index.ts'
import { createArenas, initializeParameters, sharedCopy, tensorsOf } from '../../../training/engines/arenas.ts'
import type { Engine, EngineDefinition } from '../../../training/engines/engine.ts'
import { onnxEngine } from '../../../training/engines/onnx.ts'
import { adaptPlugin, type PluginScript } from '../../../training/engines/plugin.ts'
import { checkEngineModules, engineNamed } from '../../../training/engines/registry.ts'
import { describeData } from '../../../training/model/index.ts'

const data = 'digits?train=128&test=32'
const dataset = await openDataset(data)
const spec = { model: 'mlp?hidden=8&activation=tanh', seed: 1, optimizer: { name: 'sgd' as const } }
const context = { spec, data: describeData(dataset), folder: '', mode: 'train' as const, provider: 'cpu', threads: 1 }
const load = (start: number, end: number) => dataset.train.load(Array.from({ length: end - start }, (_, i) => start + i))
const near = (a: number, b: number, tolerance = 1e-4) => Math.abs(a - b) <= tolerance * Math.max(1, Math.abs(b))

async function started(t: Test, definition: EngineDefinition) {
  const engine: Engine = await definition.open(context)
  t.teardown(() => engine.close())
  const arenas = createArenas({ parameters: engine.layout.total, statistics: engine.statistics.total, optimizer: 0 })
  await engine.start(arenas)
  initializeParameters(engine, 1, arenas.parameters)
  return { engine, ...arenas }
}

for (const definition of [onnxEngine, adaptPlugin(softmax)]) {
  t.test(`the ${definition.name} engine meets the contract`, async t => {
    const { engine, parameters, gradients } = await started(t, definition)
    const size = parameters.length

    let end = 0
    for (const tensor of tensorsOf(engine)) {
      t.same([tensor.offset, tensor.size], [end, tensor.shape.reduce((a, b) => a * b, 1)], `${tensor.name} follows the tensor before it`)
      end += tensor.size
    }
    t.equal(end, size)
    const again = new Float32Array(size).fill(Number.NaN)
    initializeParameters(await definition.open({ ...context, mode: 'check' }), 1, again)
    t.ok(
      again.every((value, i) => value === parameters[i]),
      'initial values depend only on the seed'
    )

    gradients.fill(Number.NaN)
    const whole = await engine.forwardBackward(await load(0, 8))
    const expected = gradients.slice()
    t.ok(near(expected[size]!, whole.lossSum))
    t.same([...expected.subarray(size + 1)], [8, whole.correct, 8], 'the step statistics follow the gradients')
    await engine.forwardBackward(await load(0, 3))
    const first = gradients.slice()
    await engine.forwardBackward(await load(3, 8))
    t.ok(
      expected.every((value, i) => near(first[i]! + gradients[i]!, value)),
      'the results of two parts of a batch add up to those of the whole'
    )

    const partly = await load(0, 8)
    partly.labels.data.fill(-1, 3)
    const ignoring = await engine.forwardBackward(partly)
    t.ok(ignoring.denominator === 3 && near(ignoring.lossSum, first[size]!), 'negative labels are ignored')

    const before = [parameters.slice(), gradients.slice()]
    const norm = Math.hypot(...expected.subarray(0, size))
    const lossAt = async (distance: number) =>
      (await engine.forward(await load(0, 8), sharedCopy(parameters.map((w, i) => w + (distance * expected[i]!) / norm)))).lossSum
    t.ok(near(await lossAt(0), whole.lossSum), 'evaluation gives the loss of training')
    t.ok(near(((await lossAt(0.01)) - (await lossAt(-0.01))) / 0.02, norm, 0.01), 'the gradients are those of the summed loss')
    t.ok(
      [parameters, gradients].every((arena, k) => arena.every((value, i) => value === before[k]![i])),
      'evaluation leaves the arenas unchanged'
    )

    parameters.set(parameters.map((w, i) => w - (0.01 * expected[i]!) / norm))
    t.ok((await engine.forwardBackward(await load(0, 8))).lossSum < whole.lossSum, 'a step sees what was written to the arena')

    const folder = t.testdir()
    const [file] = await engine.export(folder, parameters, { job: 'the-job-id' })
    t.match(await readFile(join(folder, file!), 'latin1'), 'the-job-id')
  })

  t.test(`simulated trainers learn with the ${definition.name} engine`, async t => {
    const workload = await realWorkload({ ...spec, engine: definition, data, dataset, lr: 0.1 })
    t.teardown(() => workload.close())
    const before = await workload.evaluate!(workload.open().arenas!.parameters)
    const strategy = strategyNamed('allreduce')
    const { final } = await simulate({ strategy, options: {}, trainers: 2, workload, batch: 8, budget: 1024, computeMs: 1, seed: 1 })
    t.ok(final!.loss < 0.9 * before.loss, `the loss fell from ${before.loss} to ${final!.loss}`)
  })
}

t.test('the adapter sees what a plug-in sets after it was opened, and calls its methods on it', async t => {
  const plugin = {
    ...(await softmax.open(context)),
    ownsLoop: true,
    script: { course: undefined } as PluginScript,
    start() {
      Object.assign(this, { copied: { toDevice: 4, fromDevice: 0 }, buckets: [8, 0], classifies: false })
      Object.assign(this.script, { course: { step: 3, hasStopped: true } })
    }
  }
  const { engine } = await started(t, adaptPlugin({ name: 'late', open: () => plugin }))
  t.same([engine.device.copied?.toDevice, engine.gradients.buckets, engine.classifies], [4, [8, 0], false])
  t.same([engine.loop.name, engine.script?.decisions], ['script', { step: 3, hasStopped: true, askedForMain: false }])
})

t.test('engine modules are found by name, and a bad one is named', async t => {
  const folder = t.testdir({
    'a.mjs': `export default { name: 'a', open() { throw Object.assign(new Error('wrong data'), { name: 'InvalidParametersError' }) } }`,
    'again.mjs': `export default { name: 'a', open() {} }`,
    'empty.mjs': 'export const a = 1'
  })
  const check = (...names: string[]) => checkEngineModules(names.map(name => join(folder, name)))
  const { urls, names } = await check('a.mjs')
  t.same(names, ['a'])
  t.equal(await engineNamed(undefined, urls), onnxEngine)
  const error = await Promise.resolve((await engineNamed('a', urls)).open(context)).catch(error => error)
  t.ok(error instanceof InvalidParametersError, "an error of another copy of gradmesh becomes this copy's")
  await t.rejects(engineNamed('b', urls), { name: 'NotFoundError', message: /no engine called 'b'.*--engine-module/ })
  await t.rejects(check('a.mjs', 'again.mjs'), { exitCode: 2, message: /again\.mjs: there already is an engine called 'a'/ })
  await t.rejects(check('empty.mjs'), { exitCode: 2, message: /empty\.mjs does not define an engine/ })
  await t.rejects(check('missing.mjs'), { exitCode: 2, message: /missing\.mjs cannot be loaded/ })
})
