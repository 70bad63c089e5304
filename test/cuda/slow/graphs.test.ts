// starts processes
// Budgets for one training step of large models on CUDA. bench/README.md has the counts.
import t from 'tap'
import { StandInGpus, skip } from '../stand-in.ts'
import type { StepCase, StepCounts } from '../steps.ts'

t.setTimeout(1_800_000)

const adamw = { name: 'adamw', weightDecay: 0.1, clipNorm: 1 } as const
const sgd = { name: 'sgd', momentum: 0.9, weightDecay: 1e-4 } as const
const count = (folder: string, ...cases: StepCase[]) =>
  new StandInGpus(folder).call<StepCounts[]>(new URL('../steps.ts', import.meta.url), 'countSteps', cases)
const describe = ({ calls: _, ...counts }: StepCounts) => JSON.stringify(counts)

t.test('ResNet-50 in fp16 at batch 64 stays within its budgets', { skip }, async t => {
  const [step] = await count(t.testdir(), { model: 'resnet50', microBatches: [64], optimizer: sgd, precision: 'fp16' })
  t.comment(describe(step))
  t.ok(step.passLaunches <= 1800, 'launches')
  t.ok(step.bytesWritten <= 24e9, 'bytes written')
  t.ok(step.peakBytes <= 5 * 2 ** 30, 'device memory')
  t.same([step.synchronizations, step.fallbacks], [6, {}])
})

t.test('GPT-2 in bf16 at batch 8 stays within its budgets', { skip }, async t => {
  const model = { blocks: 12, vocabulary: 50_257 }
  const [step] = await count(t.testdir(), { model, microBatches: [8], optimizer: adamw, precision: 'bf16' })
  t.comment(describe(step))
  t.ok(step.launches <= 2600, 'launches')
  t.ok(step.bytesWritten <= 45e9, 'bytes written')
  t.ok(step.peakBytes <= 20 * 2 ** 30, 'device memory')
  t.same([step.synchronizations, step.fallbacks], [6, {}])
})

t.test('models of several kinds run on the device in every precision', { skip }, async t => {
  const folder = t.testdir()
  for (const model of ['cifar10-full', 'alexnet', 'resnet20', 'gpt-nano']) {
    const precisions = [undefined, 'fp16', 'bf16'] as const
    const steps = await count(folder, ...precisions.map(precision => ({ model, microBatches: [2], optimizer: sgd, precision })))
    t.same(
      steps.map(({ fallbacks }) => fallbacks),
      [{}, {}, {}],
      model
    )
  }
})
