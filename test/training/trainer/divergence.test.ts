// starts processes
import { existsSync, mkdirSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { openDataset } from '../../../datasets/index.ts'
import type { JobSpec } from '../../../node/service-types.ts'
import { writeSafetensors } from '../../../training/checkpoint/safetensors.ts'
import { checkCheckpoint } from '../../../training/job/prepare/check-checkpoint.ts'
import { writeCheckpoint } from '../../../training/trainer/run/checkpoints.ts'
import { DivergenceDetector } from '../../../training/trainer/run/divergence.ts'
import { evaluateRun, exportRun } from '../../../training/trainer/run/evaluator.ts'
import { TrainingRun } from '../../../training/trainer/run/run.ts'
import { jobOf } from '../job/jobs.ts'
import { type DataOptions, lineData, lineModel, NAN_INPUT } from '../model/faulty.ts'

/** A run of the line model after one step. */
async function started(t: Test, bad?: DataOptions['bad']): Promise<TrainingRun> {
  const folder = t.testdir()
  mkdirSync(join(folder, 'model'))
  lineModel(join(folder, 'model'))
  const data = lineData(folder, { train: 16, test: 4, bad })
  const spec: JobSpec = { ...jobOf().spec, model: 'line.onnx', loss: 'mse', data, optimizer: { name: 'sgd', momentum: 0.5 } }
  const { fingerprint } = await openDataset(data)
  const run = await TrainingRun.open({ job: { ...jobOf(), spec, fingerprint }, provider: 'cpu', threads: 1, folder })
  t.teardown(() => run.close())
  run.fromSeed()
  await run.compute(await run.batches.read({ epoch: 0, start: 0, end: 4 }))
  run.apply(1)
  return run
}

t.test('a step with a NaN loss is not applied, and nothing is computed or written after it', async t => {
  const run = await started(t)
  const before = run.arenas.parameters.slice()
  run.arenas.gradients.fill(Number.NaN, 0, before.length + 1)
  run.apply(1)
  t.same(run.arenas.parameters, before)
  const diverged = { message: /^training diverged at step 2: the loss is NaN/ }
  await t.rejects(run.compute(await run.batches.read({ epoch: 0, start: 4, end: 8 })), diverged)
  await t.rejects(writeCheckpoint(run, {}), diverged)
  await t.rejects(exportRun(run, before, { loss: 1 }), diverged)
})

t.test('no checkpoint is written of a state that a run could not resume from', async t => {
  const cases = [
    ['parameters', Number.NaN, /parameter 'w' holds NaN/],
    ['optimizer', Number.POSITIVE_INFINITY, /the optimizer state holds Infinity/],
    ['parameters', 1e30, /the loss is Infinity/],
    ['parameters', 1e4, /the loss has grown from 4\.00 to 1\.00e\+8/]
  ] as const
  for (const [arena, value, message] of cases) {
    await t.test(`${value} in the ${arena}`, async t => {
      const run = await started(t)
      run.arenas[arena][0] = value
      await t.rejects(writeCheckpoint(run, {}), { message })
      t.notOk(existsSync(join(run.folder, 'checkpoints')))
    })
  }
})

t.test('a NaN test loss fails the run after its checkpoint is written, and a checkpoint with NaN is refused', async t => {
  const run = await started(t, { split: 'test', id: 1, value: NAN_INPUT })
  const folder = join(run.folder, 'checkpoints', (await writeCheckpoint(run, {})).name)
  await t.rejects(evaluateRun(run), { message: /the test loss is NaN/ })
  await writeSafetensors(join(folder, 'state.safetensors'), [{ name: 'w', shape: [1, 1], data: Float32Array.of(Number.NaN) }])
  const { spec } = run.job
  await t.rejects(checkCheckpoint({ folder, optimizer: spec.optimizer }, run.engine), { exitCode: 2, message: /tensor 'w' holds NaN/ })
})

t.test('a value that the loss hides is found within 64 steps, wherever it is', async t => {
  const size = 1_000_003
  for (const arena of ['parameters', 'optimizer'] as const) {
    for (const at of [0, 500_000, size - 1]) {
      const arenas = { parameters: new Float32Array(size).fill(3e38), optimizer: new Float32Array(size), state: new Float32Array(0) }
      const detector = new DivergenceDetector([{ name: 'w', offset: 0, size }], false)
      for (let step = 1; step <= 70; step++) detector.checkSlice(step, arenas)
      t.equal(detector.error, undefined, 'large finite values pass')
      arenas[arena][at] = Number.NEGATIVE_INFINITY
      for (let step = 71; step <= 134; step++) detector.checkSlice(step, arenas)
      t.match(detector.error?.message, /holds -Infinity/)
    }
  }
})

t.test('with robust aggregation of local steps, a trainer skips its bad step and fails only if the round does', async t => {
  const roundWith = (parameters: number) => {
    const detector = new DivergenceDetector([], true)
    t.equal(detector.checkLoss(1, Number.NaN, 8), false)
    detector.checkRound(2, Float32Array.of(parameters), Float32Array.of(1))
    return detector.error !== undefined
  }
  t.same([2, 1, Number.NaN].map(roundWith), [false, true, true])
})
