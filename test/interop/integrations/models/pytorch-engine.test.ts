// Starting Python with torch takes seconds, so each job here checks several things. The tests without a mesh are in python/tests.
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import t from 'tap'
import { sampleOrder } from '../../../../datasets/index.ts'
import { test, train } from '../../../../library/index.ts'
import { startEmbedded } from '../../../../node/index.ts'
import type { JobEvent } from '../../../../node/service-types.ts'
import { createOptimizer, type OptimizerSpec } from '../../../../training/optimizers/index.ts'
import { findPython, runPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch', 'safetensors')
const fixture = (name: string) => new URL(`../../fixtures/pytorch-engine/${name}`, import.meta.url)

/** Takes three steps with one of the trainer's own optimizers. The second of the two parameters is not used in the second step. */
function updatesOf(spec: OptimizerSpec) {
  const initial = [0.5, -1, 2]
  const usageAt = (i: number) => (i === 0 ? null : [0, 1].map(p => ({ unused: p === 1 && i === 1, missed: p * (i - 1) })))
  const steps = [0.1, 0.05, 0.2].map((rate, i) => [rate, [1 + i, -8, i === 1 ? 0 : 0.25 - i], usageAt(i)] as const)
  const layout = { total: 3, parameters: [0, 2].map(offset => ({ offset, size: offset === 0 ? 2 : 1, lrMult: 1, decayMult: 1 })) }
  const optimizer = createOptimizer(spec, layout)
  const [parameters, state] = [Float32Array.from(initial), new Float32Array(optimizer.stateFloats)]
  for (const [rate, gradients, usage] of steps) {
    optimizer.apply({ parameters, gradients: Float32Array.from(gradients), state, rate, scale: 0.25, usage: usage ?? undefined })
  }
  return { spec, initial, steps, parameters: [...parameters], state: [...state] }
}

t.test("the optimizers for a device give the results of the trainer's own", { skip }, async t => {
  const specs = (['pytorch', 'caffe'] as const).flatMap((form): OptimizerSpec[] => [
    { name: 'sgd', form, l1: 0.1, clipNorm: 1 },
    { name: 'sgd', form, momentum: 0.9, weightDecay: 0.1 },
    { name: 'sgd', form, momentum: 0.9, nesterov: true },
    { name: 'adam', form, weightDecay: 0.1, epsilon: 0.01 },
    { name: 'adamw', form, weightDecay: 0.1, l1: 0.1, beta1: 0.8, beta2: 0.9 }
  ])
  const updates = join(t.testdir(), 'updates.json')
  await writeFile(updates, JSON.stringify(specs.map(updatesOf)))
  t.equal((await runPython(python, fixture('updates.py'), [updates])).trim(), `${specs.length} optimizers agree`)
})

t.test("a job follows the file's scheduler, sampler and summed loss, and a resumed run keeps what forward changes", { skip }, async t => {
  const folder = t.testdir()
  const node = await startEmbedded({ trainers: 2, device: 'cpu', python })
  t.teardown(() => node.close())
  const rates: number[] = []
  let metrics: Record<string, number> | undefined
  const onProgress = (event: JobEvent): void => {
    if (event.type === 'metrics') rates[event.step - 1] = event.lr!
    if (event.type === 'evaluation') metrics = event.metrics
  }
  const model = fileURLToPath(fixture('teacher.py'))
  const settings = { trainers: 2, batch: 4, lr: 0.05, epochs: 2, logEvery: 1 }
  const run = await train({ node, model, ...settings, steps: 4, out: join(folder, 'run'), onProgress })
  const resumed = await train({ node, resume: run.out, epochs: 2, steps: 6, onProgress })

  const expected = JSON.parse(await runPython(python, fixture('teacher.py'), [resumed.model]))
  t.same(rates, expected.rates)
  t.ok(expected.difference < 1e-5, `the weights differ by ${expected.difference}`)
  t.same(metrics, { errors: expected.errors })
})

t.test('two trainers match DistributedDataParallel, also after resuming, until an exception fails the job', { skip }, async t => {
  const folder = t.testdir()
  const node = await startEmbedded({ trainers: 2, device: 'cpu', python })
  t.teardown(() => node.close())
  const losses: number[] = []
  const log: string[] = []
  const onProgress = (event: JobEvent): void => {
    if (event.type === 'metrics') losses[event.step - 1] = event.loss
    if (event.type === 'log') log.push(event.message)
  }
  const model = fileURLToPath(fixture('net.py'))
  const settings = { trainers: 2, batch: 8, lr: 0.1, weightDecay: 0.01, stages: 2, logEvery: 1 }
  const run = await train({ node, model, ...settings, steps: 10, out: join(folder, 'run'), onProgress })
  const report = await test(run.job, { node, trainers: 1, batch: 16 })
  await t.rejects(
    train({ node, resume: run.out, steps: 20, onProgress }),
    /failed: Python raised ValueError: the thirteenth step \(layers\.py:10 in forward\)/
  )
  t.match(log.join('\n'), /^\{"result": "the last words"\}$/m, 'printed lines reach the log')
  t.match(log.join('\n'), /^Traceback.*\n {2}File "layers\.py", line 10, in forward\n +raise ValueError/m)

  const order = JSON.stringify([...sampleOrder(256, 1, 0)])
  // Gloo prints lines of its own.
  const printed = await runPython(python, fixture('ddp.py'), [order, run.model, join(folder, 'rendezvous')])
  const expected = JSON.parse(/\{.*\}/.exec(printed)![0])
  t.equal(losses.length, 12)
  for (const [i, loss] of losses.entries())
    t.ok(Math.abs(loss - expected.losses[i]) < 1e-5, `step ${i + 1}: ${loss} and ${expected.losses[i]}`)
  for (const [name, { loss, accuracy }] of Object.entries({ run, report })) {
    t.ok(Math.abs(loss! - expected.loss) < 1e-5, `the ${name} has the loss of the exported weights`)
    t.equal(accuracy, expected.accuracy)
  }
})

t.test('two trainers with synchronized batch normalization compute what one does with both batches', { skip }, async t => {
  const folder = t.testdir()
  const node = await startEmbedded({ trainers: 2, device: 'cpu', python })
  t.teardown(() => node.close())
  const lossesOf = async (trainers: number): Promise<number[]> => {
    const losses: number[] = []
    const onProgress = (event: JobEvent): void => {
      if (event.type === 'metrics') losses[event.step - 1] = event.loss
    }
    const settings = { trainers, batch: 8 / trainers, syncBatchNorm: true, lr: 0.1, steps: 3, logEvery: 1 }
    await train({ node, model: fileURLToPath(fixture('normalized.py')), ...settings, out: join(folder, `run-${trainers}`), onProgress })
    return losses
  }
  const [one, two] = [await lossesOf(1), await lossesOf(2)]
  t.equal(two.length, 3)
  for (const [i, loss] of two.entries()) t.ok(Math.abs(loss - one[i]) < 1e-5, `step ${i + 1}: ${loss} and ${one[i]}`)
})
