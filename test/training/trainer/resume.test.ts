// starts processes
// Tests resuming and gradient accumulation with one trainer on a real engine.
import { mkdtempSync, readFileSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import t from 'tap'
import { openDataset } from '../../../datasets/index.ts'
import type { JobSpec } from '../../../node/service-types.ts'
import type { OptimizerSpec } from '../../../training/spec/index.ts'
import { restoreCheckpoint, writeCheckpoint } from '../../../training/trainer/run/checkpoints.ts'
import { TrainingRun } from '../../../training/trainer/run/run.ts'
import { jobOf } from '../job/jobs.ts'

const folder = mkdtempSync(join(tmpdir(), 'gm-'))
t.teardown(() => rmSync(folder, { recursive: true }))

async function open(spec: Partial<JobSpec>): Promise<TrainingRun> {
  const data = 'digits?train=96&test=32'
  const { fingerprint } = await openDataset(data)
  const job = jobOf({ model: 'lenet', data, lr: 0.01, ...spec })
  const run = await TrainingRun.open({ job: { ...job, fingerprint }, provider: 'cpu', threads: 1, folder })
  t.teardown(() => run.close())
  run.fromSeed()
  return run
}

async function step(run: TrainingRun, from: number, to: number): Promise<void> {
  await run.compute(await run.batches.read({ epoch: 0, start: from, end: to }))
  run.apply(1)
}

t.test('a resumed run is bit-identical to an uninterrupted one', async t => {
  const optimizers: OptimizerSpec[] = [
    { name: 'adam', clipNorm: 1 },
    { name: 'lars', weightDecay: 0.001 }
  ]
  for (const optimizer of optimizers) {
    const run = await open({ optimizer, schedule: { policy: 'cosine', maxSteps: 6, warmUp: { steps: 2 } } })
    for (let k = 0; k < 3; k++) await step(run, 8 * k, 8 * k + 8)
    const { files } = await writeCheckpoint(run, {})
    const progress = { ...run.progress }
    for (let k = 3; k < 6; k++) await step(run, 8 * k, 8 * k + 8)
    const hash = await run.hash()
    const again = await open(run.job.spec)
    t.not(await again.hash(), hash)
    await restoreCheckpoint(again, join(folder, files[0]!), progress, true)
    for (let k = 3; k < 6; k++) await step(again, 8 * k, 8 * k + 8)
    t.equal(await again.hash(), hash, optimizer.name)
    const manifest = JSON.parse(readFileSync(join(folder, files[1]!), 'utf8'))
    t.same(manifest.optimizer, optimizer)
  }
})

t.test('a step with accumulated gradients equals a single step, up to rounding', async t => {
  const whole = await open({ batch: 24 })
  const pieces = await open({ batch: 8, accumulate: 3 })
  for (const [from, to] of [
    [0, 24],
    [24, 48],
    [48, 50]
  ] as const) {
    await step(whole, from, to)
    await step(pieces, from, to)
    t.equal(pieces.tail().denominator, to - from)
    t.equal(pieces.tail().correct, whole.tail().correct)
    t.ok(Math.abs(pieces.tail().lossSum - whole.tail().lossSum) < 1e-4 * whole.tail().lossSum)
  }
  const { parameters } = whole.arenas
  const worst = parameters.reduce((most, x, i) => Math.max(most, Math.abs(x - pieces.arenas.parameters[i]!)), 0)
  t.ok(worst < 1e-6, `the largest difference is ${worst}`)
  t.not(await pieces.hash(), await whole.hash(), 'the sums were taken in another order')
})
