// starts processes
// Real trainers on ONNX Runtime's WebGPU provider with a software driver, compared with trainers on the CPU.
import t from 'tap'
import type { JobSpec } from '../../../../training/index.ts'
import { checkpointOf, train } from '../../../processes/embedded.ts'
import {
  checkCopies,
  checkLosses,
  closeTo,
  copiesOf,
  RESULT_BYTES,
  SMALL,
  startGpuNode,
  writeSmallModel
} from '../../support/device-runs.ts'
import { findSoftwareGpu } from '../../support/software-gpu.ts'

/** The largest difference from the CPU's loss, as a fraction of it. docs/train/gpu-check.md states these. */
const [TOLERANCE, HALF_TOLERANCE] = [1e-4, 1e-3]
const [STEPS, BATCH] = [6, 4]
const MODEL_BYTES = 4 * (SMALL.parameters + SMALL.statistics)
const BATCH_BYTES = 4 * BATCH * (28 * 28 + 1)

const gpu = findSoftwareGpu()

t.test('trainers keep their state on the GPU', { skip: gpu.skip, timeout: 600_000 }, async t => {
  const folder = t.testdir()
  const model = writeSmallModel(folder)
  // WebGPU takes one trainer per node, so two ranks need two nodes.
  const node = await startGpuNode(t, folder, 'first')
  await startGpuNode(t, folder, 'second', node)

  const base: Partial<JobSpec> = {
    ...{ model, data: 'digits?train=64&test=8', steps: STEPS, batch: BATCH, lr: 0.01, wait: true },
    optimizer: { name: 'adamw', weightDecay: 0.1, epsilon: 1e-4 }
  }
  const on = (device: 'cpu' | 'gpu', spec: Partial<JobSpec>) => train(node, { ...base, ...spec, where: { device } })

  await t.test('one trainer copies only its batches and some scalars, also with accumulation and clipping', async t => {
    const spec = { batch: BATCH / 2, accumulate: 2, optimizer: { ...base.optimizer!, clipNorm: 0.5 } }
    const [expected, run] = [await on('cpu', spec), await on('gpu', spec)]
    checkLosses(t, run.events, expected.events, TOLERANCE)
    t.same(copiesOf(expected.events), [], 'a trainer on a CPU reports no copies')
    checkCopies(t, run.events, 1, () => ({ up: BATCH_BYTES, down: 2 * RESULT_BYTES + 4 }))
    const [saved, reference] = [await checkpointOf(node, run, STEPS), await checkpointOf(node, expected, STEPS)]
    t.same([...saved.keys()], [...reference.keys()])
    for (const [name, values] of reference)
      if (values.length > 0) closeTo(t, saved.get(name)!, values, TOLERANCE, `the saved values of ${name}`)
  })

  await t.test('local SGD copies the state once per round', async t => {
    const spec = { trainers: 2, strategy: 'local-sgd', strategyOptions: { h: 3 } }
    const run = await on('gpu', spec)
    checkLosses(t, run.events, (await on('cpu', spec)).events, TOLERANCE)
    // The round that ends with step 3 saves Adam's two moments, so that the next round can be undone.
    const round = { up: BATCH_BYTES + MODEL_BYTES, down: RESULT_BYTES + MODEL_BYTES + 2 * 4 * SMALL.parameters }
    checkCopies(t, run.events, 2, step => (step === 4 ? round : { up: BATCH_BYTES, down: RESULT_BYTES }))
  })

  await t.test('allreduce copies the gradient down once and the sum up once, in 16 bits with a 16-bit codec', async t => {
    const expected = (await on('cpu', { trainers: 2 })).events
    const staged = await on('gpu', { trainers: 2, strategyOptions: { stages: 2 } })
    checkLosses(t, staged.events, expected, TOLERANCE)
    checkCopies(t, staged.events, 2, () => ({ up: BATCH_BYTES + MODEL_BYTES, down: RESULT_BYTES + MODEL_BYTES }))

    // One node has only one GPU, so the other rank is on its CPU.
    const half = await train(node, { ...base, trainers: 2, strategyOptions: { codec: 'fp16' }, where: { name: 'first' } })
    checkLosses(t, half.events, expected, HALF_TOLERANCE)
    // Each tensor has a unit of four bytes in both directions.
    const bytes = 2 * SMALL.parameters + 4 * SMALL.tensors + 4 * SMALL.statistics
    checkCopies(t, half.events, 1, () => ({ up: BATCH_BYTES + bytes, down: RESULT_BYTES + bytes }))
  })
})
