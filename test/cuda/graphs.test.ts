// starts processes
// Budgets for one training step on CUDA. bench/README.md has the counts, and slow/graphs.test.ts the large models.
import t from 'tap'
import { StandInGpus, skip } from './stand-in.ts'
import type { StepCase, StepCounts } from './steps.ts'

t.setTimeout(600_000)

const optimizer = { name: 'adamw', weightDecay: 0.1, clipNorm: 1 } as const
const count = (folder: string, cases: StepCase[]) =>
  new StandInGpus(folder).call<StepCounts[]>(new URL('./steps.ts', import.meta.url), 'countSteps', cases)

t.test('a step waits for the device a few times, however many tensors the model has', { skip }, async t => {
  const [few, many, lars, half] = await count(t.testdir(), [
    { model: 'mlp', microBatches: [8], optimizer },
    { model: 'gpt-nano', microBatches: [8], optimizer },
    { model: 'gpt-nano', microBatches: [8], optimizer: { name: 'lars' } },
    { model: 'resnet20', microBatches: [8], optimizer, precision: 'fp16', checksOverflow: true }
  ])
  t.same([few.synchronizations, many.synchronizations], [6, 6], 'two each for the passes, the norm and the update')
  t.equal(lars.synchronizations, 8, 'LARS downloads the norms of all weights and of all gradients')
  t.equal(half.synchronizations, 10, 'running statistics and the check for overflows add a run each')
  t.ok(many.launches <= 560, `gpt-nano launches ${many.launches} kernels`)
  // Each of 19 convolutions has two gradients, except that the data needs none. Two shortcuts have a gradient too.
  t.equal(half.calls['cudnnBackendExecute'], 3 * 19 - 1 + 2, 'cuDNN computes the gradients of the weights')
  t.same([many.fallbacks, half.fallbacks], [{}, {}], 'no operator runs on the CPU')
})

t.test('micro-batches of two sizes do not make cuDNN plan again', { skip }, async t => {
  // This is how a trainer computes a share of 23 samples, if it may take 8 at once.
  const [step] = await count(t.testdir(), [{ model: 'lenet', microBatches: [7, 8, 8], optimizer }])
  t.same([step.cudnnPlans, step.calls['cudnnBackendExecute']], [0, 3 * 5])
})

t.test('dropout needs no constant per element, and draws its mask on the device', { skip }, async t => {
  const step = { microBatches: [2], optimizer, precision: 'bf16' as const }
  const [plain, dropping] = await count(
    t.testdir(),
    [0, 0.1].map(dropout => ({ ...step, model: { blocks: 1, vocabulary: 64, dropout } }))
  )
  t.ok(dropping.graphBytes - plain.graphBytes < 2 ** 14, `the graph grows by ${dropping.graphBytes - plain.graphBytes} bytes`)
  t.ok(dropping.bytesToDevice - plain.bytesToDevice < 64, 'a step uploads only the seeds')
  const perElement = (dropping.bytesWritten - plain.bytesWritten) / (2 * 12 * 1024 ** 2)
  t.ok(perElement < 20, `both passes write ${perElement} more bytes per element`)
  t.same(dropping.fallbacks, {})
})
