import t, { type Test } from 'tap'
import { openDataset } from '../../../datasets/index.ts'
import { engineError } from '../../../training/engines/engine-error.ts'
import type { JobRecord } from '../../../training/job/records.ts'
import { isOutOfMemory } from '../../../training/spec/failure-message.ts'
import { resolveSpec } from '../../../training/spec/spec.ts'
import { evaluateRun } from '../../../training/trainer/run/evaluator.ts'
import { TrainingRun } from '../../../training/trainer/run/run.ts'
import { defaults } from '../../processes/defaults.ts'

interface Device {
  /** The most samples that fit in training, and in evaluation. */
  fits?: number
  evaluates?: number
  /** Whether a bucket is ready before the memory runs out. */
  sendsFirst?: boolean
  provider?: string
  folder?: string
  slot?: string
}

/** Opens a run whose engine fails on large batches as ONNX Runtime does on a GPU, and uses up each batch. */
async function open(t: Test, device: Device, settings: Partial<JobRecord['spec']> = {}) {
  const { fits = Number.POSITIVE_INFINITY, evaluates = fits, provider = 'gpu', folder = t.testdirName, slot } = device
  const spec = resolveSpec({ ...defaults, engine: 'rounding', model: 'softmax', data: 'digits?train=64&test=40', batch: 20, ...settings })
  const { fingerprint } = await openDataset(spec.data)
  const job: JobRecord = { job: 'j', spec, submitted: 0, submitter: 'n', voters: ['n'], fingerprint }
  const engines = [new URL('./rounding-engine.ts', import.meta.url).href]
  const run = await TrainingRun.open({ job, provider, threads: 1, folder, engines, ...(slot && { slot }) })
  t.teardown(() => run.close())
  run.fromSeed()
  const [trained, evaluated, warnings]: [number[], number[], string[]] = [[], [], []]
  const full = (count: number) => engineError('Failed to allocate memory for requested buffer of size 9', `a batch of ${count}`, true)
  const inner = run.engine
  const engine: typeof inner = {
    ...inner,
    async forwardBackward(batch, options) {
      trained.push(batch.count)
      if (batch.count <= fits) return await inner.forwardBackward(batch, options)
      if (device.sendsFirst) options?.onReady?.(1)
      for (const { data } of Object.values(batch.inputs)) data.fill(0)
      throw full(batch.count)
    },
    async forward(batch, parameters, options) {
      evaluated.push(batch.count)
      if (batch.count > evaluates) throw full(batch.count)
      return await inner.forward(batch, parameters, options)
    }
  }
  for (const key of ['layout', 'statistics', 'classifies'] as const) Object.assign(engine, { [key]: inner[key] })
  Object.assign(run, { engine: Object.assign(engine, { close: () => inner.close() }) })
  run.memory.onWarning = message => warnings.push(message)
  const step = async (start = 0) => await run.compute(await run.batches.read({ epoch: 0, start, end: start + 20 }), { onReady() {} })
  return { run, step, trained, evaluated, warnings }
}

t.test('a step that does not fit is accumulated from smaller batches, with the same gradients, and that is reported once', async t => {
  const [small, large] = [await open(t, { fits: 6 }), await open(t, {})]
  for (const start of [0, 20]) {
    await Promise.all([small.step(start), large.step(start)])
    const expected = large.run.arenas.gradients
    t.ok(expected.some(value => Math.abs(value) > 1))
    t.ok(small.run.arenas.gradients.every((value, i) => Math.abs(value - expected[i]) < 1e-4))
    t.equal(small.run.tail().samples, 20)
  }
  t.same(small.trained, [20, 10, 5, 5, 5, 5, 5, 5, 5, 5])
  t.equal(small.warnings.length, 1)
  t.match(
    small.warnings[0],
    /to train on 20 samples at once, so it accumulates micro-batches of at most 5; the global batch stays the same/
  )
  t.same(large.warnings, [])
})

t.test('the boundaries of the planned micro-batches remain', async t => {
  const { run, step, trained } = await open(t, { fits: 4 }, { accumulate: 3 })
  await step()
  t.same(trained, [6, 3, 3, 4, 3, 3, 4])
  t.same([run.memory.piecesOf(0, 3), run.memory.piecesOf(2, 3), run.memory.piecesOf(12, 3)], [0, 2, 3])
})

t.test(
  'a step that has sent a bucket needs a new generation, and the next trainer on that device starts with the smaller size',
  async t => {
    const device = { fits: 10, sendsFirst: true, folder: t.testdir(), slot: 'node/gpu:0' }
    const first = await open(t, device)
    const error = await first.step().catch(error => error)
    t.match(error, { isCut: true, message: /node\/gpu:0 .* so it repeats the step and accumulates micro-batches of at most 10/ })
    t.notOk(isOutOfMemory(error), 'the device is not given up')
    t.same(first.trained, [20])

    const [again, other] = [await open(t, device), await open(t, { folder: device.folder, slot: 'node/gpu:1' })]
    await Promise.all([again.step(), other.step()])
    t.same([again.trained, again.warnings, other.trained], [[10, 10], [], [20]])
  }
)

t.test('a device on which one sample does not fit is given up', async t => {
  const { step, trained } = await open(t, { fits: 0 })
  const error = await step().catch(error => error)
  t.ok(isOutOfMemory(error))
  t.match(error.message, 'not even one sample fits')
  t.same(trained, [20, 10, 5, 2, 2, 1])
})

t.test('a GPU evaluates at the size of its micro-batches, or at a smaller one that fits, with the same result', async t => {
  const results = []
  for (const device of [{ provider: 'cpu' }, {}, { evaluates: 7 }]) {
    const { run, step, evaluated, warnings } = await open(t, device, { accumulate: 2 })
    await step()
    results.push({ ...(await evaluateRun(run)), sizes: [...new Set(evaluated)], warnings })
  }
  t.match(results, [{ sizes: [40] }, { sizes: [10] }, { sizes: [10, 5], warnings: [/to evaluate 10 samples at once/] }])
  for (const { loss, accuracy } of results) t.ok(Math.abs(loss - results[0].loss) < 1e-6 && accuracy === results[0].accuracy)
})

t.test("only a lack of a GPU's memory counts", async t => {
  const messages = [
    'Available memory of 12 is smaller than requested bytes of 4096',
    'CUDA failure 2: out of memory',
    'CUBLAS failure 3: CUBLAS_STATUS_ALLOC_FAILED',
    'CUDNN failure 4004: CUDNN_STATUS_INTERNAL_ERROR_DEVICE_ALLOCATION_FAILED'
  ]
  for (const message of messages) {
    t.ok(isOutOfMemory(engineError(message, 'a batch', true)), message)
    t.notOk(isOutOfMemory(engineError(message, 'a batch')), 'not on a CPU')
  }
  for (const message of ['std::bad_alloc', 'CUDA failure 700: an illegal memory access was encountered']) {
    t.notOk(isOutOfMemory(engineError(message, 'a batch', true)), message)
  }
})
