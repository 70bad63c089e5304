// The code that keeps a trainer's state on a GPU, run with the CPU provider as its device. test/interop/integrations/models/device.test.ts runs it on WebGPU.
import t from 'tap'
import { layers, trainingGraph } from '../../../models/index.ts'
import { add, sessionsAvailable } from '../../../native/index.ts'
import { createArenas } from '../../../training/engines/arenas.ts'
import { DeviceRunner } from '../../../training/engines/device/runner.ts'
import type { ResidentState } from '../../../training/engines/engine.ts'
import { openRunner } from '../../../training/engines/onnx-runner.ts'
import { createOptimizer, type OptimizerSpec } from '../../../training/optimizers/index.ts'
import { DeviceSync } from '../../../training/trainer/run/device-sync.ts'
import { jobOf } from '../job/jobs.ts'
import { batchOf, initialValues, OPTIMIZERS, relativeError, smallNetwork } from './device-cases.ts'
import { engineWith } from './partial-engine.ts'

const skip = !sessionsAvailable() && 'the addon cannot create sessions here'
const graph = smallNetwork()
const { layout, state } = graph
const size = layout.total + state.total

function open(spec: OptimizerSpec | undefined, training = graph) {
  const optimizer = createOptimizer(spec ?? { name: 'sgd' }, layout)
  const arenas = createArenas({ parameters: layout.total, statistics: state.total, optimizer: optimizer.stateFloats })
  arenas.parameters.set(initialValues(graph))
  const init = { graph: training, provider: 'cpu', threads: 1, parameters: arenas.parameters, gradients: arenas.gradients }
  const runner = new DeviceRunner({ ...init, optimizer: spec && { spec, state: arenas.optimizer } })
  return { runner, resident: runner.resident!, arenas, optimizer, init }
}

t.test('every optimizer gives the same parameters and state as on the host', { skip }, async t => {
  for (const spec of OPTIMIZERS) {
    const { resident, arenas, optimizer } = open(spec)
    const expected = { parameters: arenas.parameters.slice(), state: arenas.optimizer.slice() }
    for (let step = 1; step <= 4; step++) {
      const [rate, denominator] = [0.02 * step, 3 + step]
      arenas.gradients.set(Float32Array.from({ length: layout.total }, (_, i) => step * Math.sin(i * step)))
      optimizer.apply({ ...expected, gradients: arenas.gradients, rate, scale: 1 / denominator })
      await resident.update({ rate, denominator, gradients: 'host', half: false })
      // The state makes a round trip through the host after the second step, as it does when a run is resumed.
      if (step % 2 === 1) continue
      for (const arena of ['parameters', 'optimizer'] as const) {
        await resident.download(arena)
        resident.invalidate(arena)
      }
    }
    // Norms are summed in float32 on the device and in float64 on the host. Everything else has the same bits.
    const tolerance = spec.clipNorm !== undefined || ['lars', 'lamb'].includes(spec.name) ? 1e-6 : 0
    const error = Math.max(relativeError(arenas.parameters, expected.parameters), relativeError(arenas.optimizer, expected.state))
    t.ok(error <= tolerance, `${JSON.stringify(spec)} differs by ${error}`)
  }
})

t.test('tensors of one size that are updated together keep their own values and rates', { skip }, async t => {
  // There are more weights and biases of each size than one group holds.
  const network = layers('deep', [3])
  for (let i = 0; i < 35; i++) network.innerProduct(`layer${i}`, { outputs: 3, weight: { lrMult: i === 5 ? 2 : 1 } })
  const deep = trainingGraph(network.build('logits'), { portable: true })
  const spec = { name: 'adamw', weightDecay: 0.1 } as const
  const optimizer = createOptimizer(spec, deep.layout)
  const arenas = createArenas({ parameters: deep.layout.total, statistics: 0, optimizer: optimizer.stateFloats })
  arenas.parameters.set(initialValues(deep))
  const expected = { parameters: arenas.parameters.slice(), state: arenas.optimizer.slice() }
  const init = { ...arenas, graph: deep, provider: 'cpu', threads: 1, optimizer: { spec, state: arenas.optimizer } }
  const resident = new DeviceRunner(init).resident!
  // With a rate of 0, all tensors have equal scalars, which must not stay shared afterwards.
  for (const [step, rate] of [0, 1e-9, 0.1, 0, 0.2].entries()) {
    arenas.gradients.set(arenas.parameters.map((_, i) => Math.sin(i + step)))
    optimizer.apply({ ...expected, gradients: arenas.gradients, rate, scale: 1 / 4 })
    await resident.update({ rate, denominator: 4, gradients: 'host', half: false })
  }
  for (const arena of ['parameters', 'optimizer'] as const) await resident.download(arena)
  t.same([arenas.parameters, arenas.optimizer], [expected.parameters, expected.state])
})

t.test('micro-batches and stages give the sums of the host, and only the last micro-batch copies them', { skip }, async t => {
  const { runner, arenas, init } = open({ name: 'sgd' }, smallNetwork({ stages: 3 }))
  const gradients = new Float32Array(arenas.gradients.length)
  const host = await openRunner({ ...init, graph, gradients })
  const expected = new Float32Array(gradients.length)
  for (const count of [3, 2]) {
    await host.forwardBackward(batchOf(count))
    add(expected, gradients)
  }
  // A step that was abandoned halfway must leave nothing behind.
  await runner.forwardBackward(batchOf(4), { microBatch: { index: 0, count: 2 } })
  await runner.forwardBackward(batchOf(3), { microBatch: { index: 0, count: 2 } })
  t.equal(runner.copied.fromDevice, 2 * 12, 'each micro-batch returns three scalars')
  const ready: number[] = []
  const onReady = (from: number) => ready.push(relativeError(arenas.gradients.subarray(from), expected.subarray(from)))
  await runner.forwardBackward(batchOf(2), { microBatch: { index: 1, count: 2 }, onReady })
  t.ok(ready.length > 0 && ready.every(error => error < 1e-6), 'a bucket is on the host when it is announced')
  t.ok(relativeError(arenas.gradients, expected) < 1e-6)
  t.equal(runner.copied.fromDevice, 3 * 12 + 4 * size)

  const before = arenas.parameters.slice(layout.total)
  await runner.resident!.update({ rate: 0, denominator: 5, gradients: 'device', half: false })
  await runner.resident!.download('parameters')
  const statistics = before.map((value, i) => value + expected[layout.total + i]! / 5)
  t.ok(relativeError(arenas.parameters.subarray(layout.total), statistics) < 1e-6, 'the update moves the running statistics')
})

t.test('16-bit copies keep large sums, and values that are not finite', { skip }, async t => {
  const { runner, resident, arenas, optimizer } = open({ name: 'sgd' })
  const huge = Float32Array.from({ length: layout.total }, (_, i) => 1e9 * Math.cos(i))
  const expected = arenas.parameters.slice()
  optimizer.apply({ parameters: expected, gradients: huge, state: arenas.optimizer, rate: 1, scale: 1e-9 })
  arenas.gradients.set(huge)
  await resident.update({ rate: 1, denominator: 1e9, gradients: 'host', half: true })
  await resident.download('parameters')
  t.ok(relativeError(arenas.parameters, expected) < 2 ** -11)

  await runner.forwardBackward(batchOf(3))
  const exact = arenas.gradients.slice()
  await runner.forwardBackward(batchOf(3), { half: true })
  t.ok(relativeError(arenas.gradients.subarray(0, layout.total), exact.subarray(0, layout.total)) < 2 ** -11)
  t.same(arenas.gradients.subarray(layout.total), exact.subarray(layout.total), 'statistics and counts keep their 32 bits')

  t.equal((await runner.forwardBackward(batchOf(3), { keepGradients: true, lossScale: 1 })).overflow, false)
  arenas.parameters.fill(Number.NaN)
  resident.invalidate('parameters')
  t.equal((await runner.forwardBackward(batchOf(3), { keepGradients: true, lossScale: 1 })).overflow, true)
  await runner.forwardBackward(batchOf(3), { half: true })
  t.ok(arenas.gradients.subarray(0, layout.total).some(Number.isNaN))
})

t.test('without an optimizer each step uses the parameters of the host, and an evaluation uploads its own once', { skip }, async t => {
  const { runner, arenas } = open(undefined)
  const evaluated = arenas.parameters.slice()
  const first = await runner.forwardBackward(batchOf(3))
  const { lossSum } = await runner.forward(batchOf(3), evaluated)
  arenas.parameters.fill(0, 0, layout.total)
  t.not((await runner.forwardBackward(batchOf(3))).lossSum, first.lossSum)
  const before = runner.copied.toDevice
  t.equal((await runner.forward(batchOf(3), evaluated, { unchanged: true })).lossSum, lossSum)
  t.equal(runner.copied.toDevice - before, 3 * (2 * 6 * 6 + 1) * 4, 'only the batch is copied')
  t.not((await runner.forward(batchOf(3), evaluated.fill(0, 0, layout.total))).lossSum, lossSum)
})

t.test('the trainer never sees state that is out of date, and a download cannot undo a rollback', async t => {
  const host = createArenas({ parameters: 1, statistics: 0, optimizer: 1 })
  const device = { value: 0, fails: false, queue: Promise.resolve() }
  const later = (work: () => void) => (device.queue = device.queue.then(() => new Promise<void>(setImmediate)).then(work))
  const resident: ResidentState = {
    update: () => (device.fails ? Promise.reject(new Error('device lost')) : later(() => device.value++)),
    download: arena => later(() => host[arena].fill(device.value)),
    invalidate: () => void later(() => (device.value = host.parameters[0]!))
  }
  const sync = new DeviceSync(engineWith({ resident }), jobOf().spec)
  const arenas = sync.guard(host)
  sync.update(1, 1)
  t.throws(() => arenas.parameters, /copied from the device/)
  const downloading = sync.toHost()
  sync.update(1, 1)
  await downloading
  t.equal(arenas.parameters[0], 2, 'an update during a download is included')

  sync.update(1, 1)
  const abandoned = sync.toHost()
  sync.overwrite(() => arenas.parameters.fill(10))
  await Promise.all([abandoned, sync.toHost()])
  t.equal(arenas.parameters[0], 10)
  sync.update(1, 1)
  await sync.toHost()
  t.equal(arenas.parameters[0], 11, 'the device continues from the restored state')

  device.fails = true
  sync.update(1, 1)
  await t.rejects(sync.toHost(), /device lost/)
  await t.rejects(sync.idle(), /device lost/)
})
